"""grouped.py DIRECTORY KIND: small trainings that restrict the passes of a job."""

# ruff: noqa: PLC0415, S311

import random
import sys

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

import greedw

KIND = sys.argv[2]
torch.manual_seed(0)
draw = random.Random(1)
lengths = [min(3 + int(draw.lognormvariate(2.2, 0.9)), 60) for _ in range(96)]
texts = [{"input_ids": [draw.randrange(3, 40) for _ in range(length)]} for length in lengths]
points = list(zip(torch.randn(384, 4), torch.randint(3, (384,)), strict=True))


def collate(rows):
    ids = pad_sequence([torch.tensor(row["input_ids"]) for row in rows], batch_first=True)
    batch = {"input_ids": ids, "attention_mask": (ids > 0).long()}
    if KIND == "longrope, given positions":
        batch["position_ids"] = ((ids > 0).cumsum(1) - 1).clamp(min=0)
    return batch | {"labels": ids[:, :2] if KIND == "t5" else ids.masked_fill(ids == 0, -100)}


def with_trainer():
    import transformers as hf

    sizes = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 2, "pad_token_id": 0, "eos_token_id": 2, "use_cache": False}
    if KIND == "t5":
        config = hf.T5Config(vocab_size=40, d_model=16, d_ff=16, decoder_start_token_id=0)
        model = hf.T5ForConditionalGeneration(config)
    elif KIND.startswith("longrope"):  # no text reaches the length at which it switches
        rope = {"rope_type": "longrope", "rope_theta": 1e4, "factor": 2.0}
        rope |= {"short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
        limits = {"max_position_embeddings": 256, "original_max_position_embeddings": 128}
        model = hf.Phi3ForCausalLM(hf.Phi3Config(rope_parameters=rope, **limits, **sizes))
    else:
        model = hf.LlamaForCausalLM(hf.LlamaConfig(**sizes))
    arguments = hf.TrainingArguments(
        sys.argv[1], per_device_train_batch_size=1 if KIND == "t5" else 4, use_cpu=True,
        gradient_accumulation_steps=4, neftune_noise_alpha=5.0 if KIND == "neftune" else None,
    )  # fmt: skip
    hf.Trainer(model, arguments, collate, texts).train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 3)

        def training_step(self, batch, index):
            logits, labels = self.layer(batch[0]), batch[1]
            # The second term has the form of the first, but depends on the whole batch.
            is_usual = KIND != "replaced term" or index != 5
            others = logits @ logits.T, torch.arange(len(logits))
            return cross_entropy(logits, labels) if is_usual else cross_entropy(*others)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = lightning.Trainer(max_epochs=1, accelerator="cpu", enable_checkpointing=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(points, 24))


def loss_of(model, batch):
    logits = model(batch[0])
    loss = cross_entropy(logits, batch[1])
    if KIND == "compiled term" and len(batch) > 2:
        loss = loss + logits.softmax(1).mean(0).square().sum()
    return loss


def with_static_graphs():
    model = torch.nn.Linear(4, 3)
    compiled = torch.compile(loss_of, fullgraph=True, dynamic=False, backend="aot_eager")
    # The samples of one batch have a further field.
    data = [(*one, 0) if number // 24 == 5 else one for number, one in enumerate(points)]
    loader = torch.utils.data.DataLoader(data if KIND == "compiled term" else points, 24)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return [step.loss for step in greedw.train(model, loader, optimizer, compiled, epochs=1)]


if KIND in {"static", "compiled term"}:
    losses = with_static_graphs()
elif KIND in {"index", "replaced term"}:
    with_lightning()
else:
    with_trainer()
