"""A Trainer that adds a term to its mean over a step's tokens. An argument lists the features.

Only that term trains ``router``, and Adam makes its updates independent of the coefficient.
"""

import sys

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from transformers import Trainer, TrainingArguments

TERM, *FEATURES = sys.argv[2].split(", ")
COEFFICIENT = 100 if "large" in FEATURES else 1e-7
torch.manual_seed(1)
texts = [torch.randint(1, 7, (length,)) for length in torch.randint(2, 12, (35,)).tolist()]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = torch.nn.Embedding(7, 6), torch.nn.Linear(6, 7)
        self.router = torch.nn.Linear(6, 3)

    def forward(self, tokens, labels=None):
        hidden = self.embedding(tokens)
        return {"logits": self.head(hidden), "routes": self.router(hidden)}


class AddedInBackward(torch.autograd.Function):
    @staticmethod
    def forward(_context, loss, _term):
        return loss.clone()

    @staticmethod
    def backward(_context, gradient):
        return gradient, torch.ones(())


def collate(samples):
    tokens = pad_sequence([one["tokens"] for one in samples], True)
    is_kept = tokens > 0
    if "random masks" in FEATURES:
        is_kept &= torch.rand(tokens.shape) < 0.5
    if "few labels" in FEATURES:
        is_kept &= (tokens == texts[0][0]) & (tokens[:, :2] == texts[0][:2]).all(1, True)
    return {"tokens": tokens, "labels": (tokens * 3 % 7).where(is_kept, -100)}


def coefficient():
    if "ramp" in FEATURES:  # 0 in the first and in the last step
        return COEFFICIENT * (trainer.state.global_step % 3)
    return COEFFICIENT


def loss_fn(outputs, labels, num_items_in_batch):  # noqa: PLR0911
    items, batches = num_items_in_batch.clamp(min=1), trainer.current_gradient_accumulation_steps
    logits = outputs["logits"]
    if "mixed once" in FEATURES and trainer.state.global_step == 1:
        logits = logits + logits.flip(0)
    losses = cross_entropy(logits.transpose(1, 2), labels, reduction="none")
    loss, routes = losses.sum() / items, outputs["routes"]
    if "late" in FEATURES and trainer.state.global_step < 2:
        return loss
    if "once" in FEATURES and trainer.state.global_step != 1:
        return loss
    if "middle" in FEATURES:  # a larger constant than the items divides the term
        extra = routes.square().sum() / 1000 if trainer.state.global_step == 1 else 0
        base = losses[:, 0].mean() / batches if TERM == "no items" else loss + losses.sum() / items
        return base + COEFFICIENT * extra
    per_sample = coefficient() * routes[:, 0].square().mean()
    match TERM:
        case "balance":
            return loss + coefficient() * routes.softmax(2).mean((0, 1)).square().sum() / batches
        case "samples":
            return loss + per_sample
        case "tokens":
            return loss + coefficient() * routes[labels >= 0].square().sum() / (3 * items)
        case "no items":
            return losses[:, 0].mean() / batches + per_sample
        case "count":  # the step's loss is 1 only if all machines have counted the same labels
            return (0 * losses.sum() + (labels >= 0).sum()) / items + 0 * per_sample
    return AddedInBackward.apply(loss, per_sample)


model = Model()
arguments = TrainingArguments(
    sys.argv[1],
    num_train_epochs=2,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=1 if "single batches" in FEATURES else 3,
    learning_rate=0.02,
    adam_epsilon=1e-12,
    bf16="bfloat16" in FEATURES,
    logging_steps=1,
    save_strategy="no",
    report_to="none",
    use_cpu=True,
)
samples = [{"tokens": text} for text in texts]
trainer = Trainer(model, arguments, collate, samples, compute_loss_func=loss_fn)
trainer.train()
losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
