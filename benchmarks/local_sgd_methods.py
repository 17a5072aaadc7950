"""Compare variants of local SGD by their final held-out loss, in one process.

    python benchmarks/local_sgd_methods.py --workloads lm,lora --methods split:16,linear:48

Three equal machines train on the samples that one machine would, with its AdamW learning rate,
warm-up and linear decay. A method is RULE:N, and averages the parameters after every N of the one
machine's steps. The rules are:

    sqrt         each machine takes a third of the steps, at 1.73 times the rate (--local-steps)
    linear       the same, at 3 times the rate
    split        each machine takes every step on a third of the batch, at 1.73 times the rate
    split-plain  the same, at the unchanged rate

``alone:N`` is one machine with N % of the steps. Each cell is the change of the loss relative to
``alone:100``, for each seed. Nothing is quantized, which favors local SGD.
``finetune`` and ``lora`` need transformers and peft, and download a model of 18 MB.
"""

import argparse
import copy
import importlib
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from types import ModuleType
from typing import Any, Final

import torch
from torch import nn

from report import table

MACHINES: Final = 3
WARMUP_FRACTION: Final = 0.06
WEIGHT_DECAY: Final = 0.01
RATE_FACTORS: Final = {
    "alone": 1.0,
    "sqrt": MACHINES**0.5,
    "linear": MACHINES,
    "split": MACHINES**0.5,
    "split-plain": 1.0,
}
METHODS: Final = "alone:50,sqrt:12,sqrt:48,linear:12,linear:48,split:4,split:16,split:48"


@dataclass(frozen=True, slots=True)
class Workload:
    """A program in ``models/`` with the hyperparameters of one machine."""

    program: str
    batch: int
    rate: float
    steps: int
    lora_rank: int = 0


WORKLOADS: Final = {
    "lm": Workload("byte_lm", 12, 4e-3, 576),
    "finetune": Workload("tiny_bert", 12, 3e-4, 384),
    "lora": Workload("tiny_bert", 12, 2e-3, 384, lora_rank=8),
    "cnn": Workload("strided_cnn", 48, 2e-3, 384),
}


@cache
def _loaded(name: str) -> tuple[ModuleType, Any, Any]:
    program = importlib.import_module(f"models.{name}")
    return program, *program.data()


@cache
def _initial_model(workload: Workload, seed: int) -> nn.Module:
    program = _loaded(workload.program)[0]
    torch.manual_seed(seed)
    model: nn.Module = program.model()
    if workload.lora_rank:
        peft = importlib.import_module("peft")
        model = peft.get_peft_model(
            model, peft.LoraConfig(task_type="SEQ_CLS", r=workload.lora_rank)
        )
    return model


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def _average(models: Sequence[nn.Module]) -> None:
    with torch.no_grad():
        for copies in zip(*([*_trained(one), *one.buffers()] for one in models), strict=True):
            if copies[0].is_floating_point():
                mean = torch.stack(copies).mean(0)
                for tensor in copies:
                    tensor.copy_(mean)


def final_loss(workload: Workload, rule: str, number: int, seed: int) -> float:
    """Train with the method ``rule:number``, and return the held-out loss."""
    program, samples, held_out = _loaded(workload.program)
    machines, factor = 1 if rule == "alone" else MACHINES, RATE_FACTORS[rule]
    steps = workload.steps * number // 100 if rule == "alone" else workload.steps
    models = [copy.deepcopy(_initial_model(workload, seed)) for _ in range(machines)]
    optimizers = [
        torch.optim.AdamW(_trained(model), weight_decay=WEIGHT_DECAY / factor, fused=True)
        for model in models
    ]
    generator = torch.Generator().manual_seed(seed)
    epochs = -(-steps * workload.batch // len(samples))
    order = torch.cat([torch.randperm(len(samples), generator=generator) for _ in range(epochs)])
    for step, batch in enumerate(order.split(workload.batch)[:steps]):
        schedule = min((step + 1) / WARMUP_FRACTION, (steps - step) / (1 - WARMUP_FRACTION)) / steps
        is_split = rule.startswith("split")
        parts = enumerate(batch.tensor_split(machines)) if is_split else [(step % machines, batch)]
        for machine, part in parts:
            optimizer = optimizers[machine]
            optimizer.param_groups[0]["lr"] = workload.rate * factor * schedule
            program.loss(models[machine], samples[part]).backward()
            optimizer.step()
            optimizer.zero_grad()
        if (step + 1) % number == 0 or step + 1 == steps:
            _average(models)
    with torch.no_grad():
        loss = float(program.loss(models[0].eval(), held_out[:]))
    sys.stderr.write(f"{workload}, {rule}:{number}, seed {seed}: {loss:.4f}\n")
    return loss


def _column(workload: Workload, methods: list[tuple[str, int]], seeds: list[int]) -> list[str]:
    alone = {seed: final_loss(workload, "alone", 100, seed) for seed in seeds}
    cells = [", ".join(f"{loss:.3f}" for loss in alone.values())]
    for method in methods:
        changes = (final_loss(workload, *method, seed) / alone[seed] - 1 for seed in seeds)
        cells.append(", ".join(f"{100 * change:+.1f}" for change in changes) + " %")
    return cells


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the comparison and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--workloads", default=",".join(WORKLOADS))
    parser.add_argument("--methods", default=METHODS)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    options = parser.parse_args(arguments)
    names, methods = options.workloads.split(","), list[tuple[str, int]]()
    if not set(names) <= set(WORKLOADS):
        parser.error(f"the workloads are {', '.join(WORKLOADS)}")
    for text in options.methods.split(","):
        rule, _, number = text.partition(":")
        if rule not in RATE_FACTORS or not number.isdecimal() or not int(number):
            parser.error(f"{text} is not a method, such as split:16")
        methods.append((rule, int(number)))
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    columns = [_column(WORKLOADS[name], methods, options.seeds) for name in names]
    labels = ["one machine's loss", *options.methods.split(",")]
    rows = [list(row) for row in zip(labels, *columns, strict=True)]
    sys.stdout.write(table(["method", *names], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
