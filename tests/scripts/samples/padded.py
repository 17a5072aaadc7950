"""padded.py DIRECTORY KIND [OPTION...]: trains on padded texts of log-normal lengths.

KIND is ``lm``, ``classifier`` or ``sft`` for a trainer, ``lightning``, or ``loop``. Each pass sends
its machine, its rows, its length and its tokens to the abstract socket EVENTS. The result is
``log.json`` and ``final.pt``. ``pretrained`` downloads a model, which needs no imitated delay.
"""

# ruff: noqa: PLC0415, S106, S311

import json
import os
import random
import socket
import sys
from pathlib import Path

import torch
from fixed_measurements import fix_reading, fix_speeds, work
from torch import nn
from torch.nn.utils.rnn import pad_sequence

import greedw

OUT, KIND, OPTIONS = Path(sys.argv[1]), sys.argv[2], sys.argv[3:]
BATCH, ACCUMULATE = (1, 12) if "single" in OPTIONS else (4, 3)
STEPS = 16
IS_PRETRAINED = "pretrained" in OPTIONS
EVENTS = os.environ.get("EVENTS")

if EVENTS and not IS_PRETRAINED:
    fix_speeds()
    fix_reading()
torch.manual_seed(0)
draw = random.Random(1)
# The last batch of an epoch is short.
lengths = [min(2 + int(draw.lognormvariate(2.3, 0.8)), 60) for _ in range(12 * 11 + 6)]
texts = [[1 + (n * at + draw.randrange(2)) % 29 for at in range(n)] for n in lengths]
if (
    IS_PRETRAINED
):  # rows of special tokens amplify rounding errors a thousandfold, also under python
    texts = [[2000 + 37 * token for token in text] for text in texts]
labels = [text[0] % 2 for text in texts]


def report(ids, mask):
    if EVENTS:
        event = [os.environ.get("MACHINE"), *ids.shape, sum(map(sum, mask.tolist()))]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(json.dumps(event).encode(), f"\0{EVENTS}")
        if not IS_PRETRAINED:
            work(0.001 * (10 + ids.numel()))


def collate(samples):
    ids = pad_sequence([torch.tensor(one["input_ids"]) for one in samples], batch_first=True)
    if "fixed" in OPTIONS:
        ids = nn.functional.pad(ids, (0, 60 - ids.shape[1]))
    batch = {"input_ids": ids, "attention_mask": (ids > 0).long()}
    if KIND == "lm":
        return batch | {"labels": ids.masked_fill(ids == 0, -100)}
    return batch | {"labels": torch.tensor([one["labels"] for one in samples])}


class Pooled(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(30, 8), nn.Linear(8, 2)

    def forward(self, input_ids, attention_mask, labels):
        report(input_ids, attention_mask)
        mask = attention_mask[..., None]
        if "leak" in OPTIONS:
            mask = torch.ones_like(mask)
        pooled = (self.embedding(input_ids) * mask).sum(1) / mask.sum(1)
        if "window" in OPTIONS:
            input_ids.unfold(1, 2, 1)  # fails on a pass of texts with one token
        weight = 1 + 4 * (input_ids[0, 0] == 7) if "first-row" in OPTIONS else 1
        return weight * nn.functional.cross_entropy(self.head(pooled.tanh()), labels)


def hub_model():
    import transformers as hf

    if KIND == "classifier":
        options = {"dropout": 0, "attention_dropout": 0, "seq_classif_dropout": 0}
        if IS_PRETRAINED:
            name = "distilbert/distilbert-base-uncased"
            model = hf.AutoModelForSequenceClassification.from_pretrained(name, **options)
            for layer in (model.distilbert.embeddings, *model.distilbert.transformer.layer[:5]):
                layer.requires_grad_(requires_grad=False)
            return model
        sizes = {"dim": 16, "hidden_dim": 16, "n_heads": 2, "n_layers": 1}
        config = hf.DistilBertConfig(vocab_size=30, **sizes, **options)
        return hf.DistilBertForSequenceClassification(config)
    if IS_PRETRAINED:
        import peft

        name = "HuggingFaceTB/SmolLM2-135M-Instruct"
        model = hf.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    return hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=30, num_hidden_layers=1, **sizes))


def with_trainer(data):
    import transformers as hf

    model = hub_model()
    model.get_input_embeddings().register_forward_pre_hook(
        lambda _module, inputs: report(inputs[0], inputs[0] > 0)
    )
    options = {
        "max_steps": STEPS,
        "per_device_train_batch_size": BATCH,
        "gradient_accumulation_steps": ACCUMULATE,
        "optim": "sgd",
        "learning_rate": 0.05 if IS_PRETRAINED else 0.5,
        "logging_steps": 1,
        "save_strategy": "no",
        "disable_tqdm": True,
        "use_cpu": True,
    }
    if KIND == "sft":
        import datasets
        import tokenizers
        import trl

        words = tokenizers.models.WordLevel({str(n): n for n in range(30)}, "0")
        tokenizer = hf.PreTrainedTokenizerFast(
            tokenizer_object=tokenizers.Tokenizer(words), pad_token="0", eos_token="1"
        )
        arguments = trl.SFTConfig(str(OUT), bf16=False, gradient_checkpointing=False, **options)
        rows = datasets.Dataset.from_dict({"input_ids": texts})
        trainer = trl.SFTTrainer(model, arguments, train_dataset=rows, processing_class=tokenizer)
    else:
        trainer = hf.Trainer(model, hf.TrainingArguments(str(OUT), **options), collate, data)
    trainer.remove_callback(hf.PrinterCallback)
    trainer.train()
    return model, trainer.state.log_history[:-1]


def with_lightning(model, loader):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch, batch_idx):
            loss = self.model(**batch) * (1 + batch_idx % 2)
            self.log("loss", loss, on_step=False, on_epoch=True, batch_size=len(batch["labels"]))
            if "length" in OPTIONS:
                self.log("length", batch["input_ids"].shape[1], on_epoch=True, batch_size=1)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    trainer = lightning.Trainer(
        max_epochs=2, accumulate_grad_batches=ACCUMULATE, accelerator="cpu", logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(Module(), loader)
    return [{name: float(value) for name, value in trainer.callback_metrics.items()}]


def with_loop(model, loader):
    compute = torch.compile(model, backend="eager") if "compiled" in OPTIONS else model

    def loss(_model, batch):
        return compute(**batch)

    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    steps = greedw.train(model, loader, optimizer, loss, steps=STEPS, accumulate=ACCUMULATE)
    return [{"loss": step.loss} for step in steps]


if "unlabeled" in OPTIONS:
    labels[100] = labels[113] = -100
if "window" in OPTIONS:  # later than the examined samples, and in two batches of one step
    from greedw_p2p.compute.analysis import sample_scan

    sample_scan._FIRST_SAMPLES = sample_scan._POSITIONS_MAX = 64
    texts[108] = texts[112] = texts[116] = [3]
samples = [{"input_ids": text, "labels": label} for text, label in zip(texts, labels, strict=True)]
if KIND in {"lightning", "loop"}:
    trained, batches = Pooled(), torch.utils.data.DataLoader(samples, BATCH, collate_fn=collate)
    log = (with_loop if KIND == "loop" else with_lightning)(trained, batches)
else:
    trained, log = with_trainer(samples)
OUT.mkdir(exist_ok=True)
(OUT / "log.json").write_text(json.dumps(log))
weights = {name: one.detach() for name, one in trained.named_parameters() if one.requires_grad}
torch.save(weights, OUT / "final.pt")
