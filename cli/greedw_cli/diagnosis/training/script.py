"""An ordinary training script, of which ``greedw doctor --training`` runs a copy.

It writes ``result.json`` and ``update.npy``, the change of its weights, to the working directory.
Only dropout draws random numbers during the training, so other runs differ only by rounding.
"""

# Some of PyTorch's functions have no annotations.
# pyright: reportUnknownMemberType=false

import argparse
import importlib
import json
import os
import statistics
import time
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Self, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import DataLoader, Dataset

import greedw

Samples = list[dict[str, Tensor]]

STEPS: Final = 12
BATCH: Final = 8
ACCUMULATE: Final = 3
"""An odd number, so that two equal machines must split a batch."""

TOKENS: Final = 32
CLIP_NORM: Final = 10.0
LEARNING_RATE: Final = 1e-3
EPSILON: Final = 1e-2
"""With its default, Adam would hide a gradient's wrong scale, and amplify rounding errors."""

_LONG_STEPS: Final = 6000
_SAMPLE_S: Final = 0.06
"""With these, a training is worth a hand-over on any cluster."""

_PIECE_BYTES: Final = 32 * 2**20
"""A later small tensor could split one large block, which would then not fit a second time."""

_QUANTIZER: Final = "bitsandbytes"
"""With a literal in the import, members would need this package for all cases."""


class _Attention(torch.nn.Module):
    def __init__(self, width: int, dropout: float) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(TOKENS, width)
        self.head = torch.nn.Linear(width, TOKENS)
        options: dict[str, Any] = {"activation": "gelu", "batch_first": True, "norm_first": True}
        self.layers = torch.nn.Sequential(
            *(
                torch.nn.TransformerEncoderLayer(width, 4, 4 * width, dropout, **options)
                for _ in range(2)
            )
        )
        self.norm = torch.nn.LayerNorm(width)

    def forward(self, tokens: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.head(self.norm(self.layers(self.embedding(tokens))))
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), labels.flatten())
        return {"loss": loss}


class _Demanding(_Attention):
    """Takes a large model's time and device memory for each sample."""

    def __init__(self, width: int, sample_bytes: int, sample_s: float) -> None:
        super().__init__(width, 0.0)
        self.sample_bytes = sample_bytes
        self.sample_s = sample_s

    def forward(self, tokens: Tensor, labels: Tensor) -> dict[str, Tensor]:
        nbytes = 0 if tokens.is_cpu else self.sample_bytes * len(tokens)
        sizes = (min(_PIECE_BYTES, left) for left in range(nbytes, 0, -_PIECE_BYTES))
        activations = [tokens.new_empty(size, dtype=torch.uint8) for size in sizes]
        time.sleep(self.sample_s * len(tokens))
        output = super().forward(tokens, labels)
        del activations
        return output


class _Recurrent(torch.nn.Module):
    """An LSTM whose outputs are summed in bfloat16. CUDA adds them in a varying order."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(TOKENS, width)
        self.head = torch.nn.Linear(width, TOKENS)
        self.lstm = torch.nn.LSTM(width, width, batch_first=True)

    def forward(self, tokens: Tensor, labels: Tensor) -> dict[str, Tensor]:
        states = self.lstm(self.embedding(tokens))[0].flatten(0, 1).bfloat16()
        rows = torch.arange(len(states), device=states.device) // TOKENS
        sums = states.new_zeros(len(tokens), states.shape[1]).index_add_(0, rows, states)
        return {"loss": torch.nn.functional.cross_entropy(self.head(sums.float()), labels[:, 0])}


class _Quantized(torch.nn.Module):
    """Frozen layers of 8 and 4 bits between trained ones. The move to a device quantizes them."""

    def __init__(self, width: int) -> None:
        super().__init__()
        layers: Any = importlib.import_module(_QUANTIZER).nn
        self.embedding = torch.nn.Embedding(TOKENS, width)
        self.head = torch.nn.Linear(width, TOKENS)
        self.base = torch.nn.Sequential(
            layers.Linear8bitLt(width, 2 * width, bias=False, has_fp16_weights=False),
            torch.nn.GELU(),
            layers.LinearNF4(2 * width, width, bias=False, compute_dtype=torch.float32),
        )
        self.base.requires_grad_(requires_grad=False)
        self.norm = torch.nn.LayerNorm(width)

    def train(self, mode: bool = True) -> Self:
        torch.nn.Module.train(self, mode)
        self.base.train()  # on some CPUs, an evaluation would repack the weights for inference
        return self

    def forward(self, tokens: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.head(self.norm(self.base(self.embedding(tokens))))
        return {"loss": torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())}


class _Log:
    def __init__(self) -> None:
        self.losses: list[float] = []
        self.evaluations: list[float] = []
        self.times: list[float] = []
        self.method = ""

    def add_step(self, loss: float) -> None:
        self.losses.append(loss)
        self.times.append(time.perf_counter())


def _samples(count: int) -> Samples:
    rows = torch.randint(TOKENS, (count, TOKENS))
    return [{"tokens": row, "labels": (row + row[0] % 4) % (TOKENS // 2)} for row in rows]


def _must_end(step: int, options: argparse.Namespace) -> bool:
    """Return whether a long training ends after this step's evaluation."""
    if os.path.exists(options.last_step_file):
        return step >= int(Path(options.last_step_file).read_bytes())
    return bool(step == options.last_step)


def _train_with_trainer(model: Module, options: argparse.Namespace) -> _Log:
    transformers: Any = importlib.import_module("transformers")
    log = _Log()

    class Recorder(transformers.TrainerCallback):  # type: ignore[misc]
        def on_log(self, *_: object, logs: dict[str, float], **__: object) -> None:
            if "loss" in logs:
                log.add_step(logs["loss"])
            if "eval_loss" in logs:
                log.evaluations.append(logs["eval_loss"])

        def on_evaluate(self, _: object, state: Any, control: Any, **__: object) -> None:  # noqa: ANN401
            if _must_end(state.global_step, options):
                control.should_training_stop = True

    arguments = transformers.TrainingArguments(
        "output",
        max_steps=_LONG_STEPS if options.long else STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        learning_rate=LEARNING_RATE,
        adam_epsilon=EPSILON,
        max_grad_norm=CLIP_NORM,
        bf16=options.precision == "bfloat16",
        fp16=options.precision == "float16",
        torch_compile=options.compile,
        use_cpu=not torch.accelerator.is_available(),
        eval_strategy="steps",
        eval_steps=STEPS // 2,
        logging_steps=1,
        logging_nan_inf_filter=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    data = _samples(STEPS * ACCUMULATE * BATCH), _samples(BATCH)
    trainer = transformers.Trainer(model, arguments, None, *data, callbacks=[Recorder()])
    trainer.train()
    log.method = "Trainer" if trainer.accelerator.scaler is None else "Trainer with loss scaling"
    if options.precision != "float32" and not trainer.accelerator.native_amp:
        log.method += ", which uses float32 on this machine"
    return log


def _device() -> str:
    gpu = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return "cpu" if gpu is None else gpu.type


def _train_with_loop(model: Module, options: argparse.Namespace) -> _Log:
    device = _device()
    dtype = None if options.precision == "float32" else getattr(torch, options.precision)

    def loss_fn(module: Module, batch: dict[str, Tensor]) -> Tensor:
        with torch.autocast(batch["tokens"].device.type, dtype, enabled=dtype is not None):
            loss: Tensor = module(**batch)["loss"]
        return loss

    model.to(device)
    model = cast("Module", torch.compile(model)) if options.compile else model
    samples = cast("Dataset[dict[str, Tensor]]", _samples(STEPS * ACCUMULATE * BATCH))
    loader = DataLoader(samples, BATCH)
    held_out = torch.utils.data.default_collate(_samples(BATCH))
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, eps=EPSILON)
    log = _Log()
    for step in greedw.train(
        model,
        loader,
        optimizer,
        loss_fn,
        steps=_LONG_STEPS if options.long else STEPS,
        accumulate=ACCUMULATE,
        clip_norm=CLIP_NORM,
        keep_every=STEPS // 2,
    ):
        log.add_step(step.loss)
        if step.number % (STEPS // 2) == 0:
            with torch.no_grad():
                batch = {name: tensor.to(device) for name, tensor in held_out.items()}
                log.evaluations.append(loss_fn(model.eval(), batch).item())
            if _must_end(step.number, options):
                break
    log.method = "greedw.train"
    return log


def _train_with_ranks(model: Module, options: argparse.Namespace) -> _Log:
    """Divide each batch among the ranks, so that their number does not change the result."""
    distributed = torch.distributed
    kind = _device()
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    device = kind if kind == "cpu" else f"{kind}:{local_rank}"
    if kind != "cpu":
        torch.get_device_module(kind).set_device(local_rank)
    model.to(device)
    rank, ranks = 0, 1
    if "TORCHELASTIC_RUN_ID" in os.environ:
        distributed.init_process_group("nccl" if kind == "cuda" else "gloo")
        rank, ranks = distributed.get_rank(), distributed.get_world_size()
        device_ids = None if kind == "cpu" else [local_rank]
        model = torch.nn.parallel.DistributedDataParallel(model, device_ids)
    model = cast("Module", torch.compile(model)) if options.compile else model
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, eps=EPSILON)
    log = _Log()
    for _ in range(STEPS):
        samples = _samples(ACCUMULATE * BATCH)
        share = samples[rank::ranks]
        batch = torch.utils.data.default_collate(share or samples)
        output = model(batch["tokens"].to(device), batch["labels"].to(device))
        loss = output["loss"] * len(share) / len(samples)
        optimizer.zero_grad()
        (loss * ranks).backward()  # DDP averages the gradients
        optimizer.step()
        total = torch.zeros((), device=device) + loss.detach()
        if ranks > 1:
            distributed.all_reduce(total)
        log.add_step(total.item())
    log.method = f"DistributedDataParallel, world size {ranks}"
    if kind != "cpu":
        log.method += f", {kind}:LOCAL_RANK"
    return log


def _model(options: argparse.Namespace) -> Module:
    if options.long:
        sample_s = _SAMPLE_S if options.slow else 0.0
        return _Demanding(options.width, options.batch_bytes // BATCH, sample_s)
    if options.lstm:
        return _Recurrent(options.width)
    if options.quantized:
        return _Quantized(options.width)
    return _Attention(options.width, options.dropout)


def _weights(model: Module) -> Tensor:
    trained = (tensor for tensor in model.parameters() if tensor.requires_grad)
    return torch.cat([tensor.detach().cpu().flatten() for tensor in trained])


def _other_bytes(model: Module) -> int:
    """Return the device's used memory outside this process's allocator; 0 if it is unknown."""
    module = torch.get_device_module(next(model.parameters()).device)
    try:
        free, total = module.mem_get_info()
    except (AttributeError, RuntimeError):
        return 0
    return int(total - free - module.memory_reserved())


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--precision", default="float32")
    parser.add_argument("--width", type=int, default=32)
    parser.add_argument("--dropout", type=float, default=0.0)
    parser.add_argument("--batch-bytes", type=int, default=0)
    parser.add_argument("--last-step", type=int)
    parser.add_argument("--last-step-file", default="")
    for flag in ("--long", "--slow", "--lstm", "--quantized", "--ddp", "--compile", "--trainer"):
        parser.add_argument(flag, action="store_true")
    options = parser.parse_args()
    torch.manual_seed(0)
    torch.backends.mha.set_fastpath_enabled(False)  # that kernel detects only CUDA's autocast
    model = _model(options)
    initial = _weights(model)
    if options.ddp:
        log = _train_with_ranks(model, options)
        if torch.distributed.is_initialized() and torch.distributed.get_rank():
            return
    else:
        log = (_train_with_trainer if options.trainer else _train_with_loop)(model, options)
    np.save("update.npy", (_weights(model) - initial).numpy())
    result = {
        "method": log.method,
        "losses": log.losses,
        "evaluations": log.evaluations,
        "step_s": statistics.median(end - start for start, end in pairwise(log.times)),
        "other_bytes": _other_bytes(model),
    }
    Path("result.json").write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    _main()
