"""Workloads with a held-out target loss, for the time-to-loss benchmarks.

    python benchmarks/loss_workloads.py lm
    greedw run benchmarks/loss_workloads.py finetune
    greedw train benchmarks/loss_program.py --batch 32 --lr 0.008 --warmup-rounds 20 -- lm

As a script, this file trains one workload until it reaches its target, and prints each evaluation
as a line of JSON. All workloads use AdamW at a constant learning rate after a linear warm-up.
``finetune`` needs transformers and downloads a model of 18 MB.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

import torch
from torch.utils.data import DataLoader

import greedw

WARMUP_STEPS: Final = 20
EVALUATION_BATCH: Final = 128
EVALUATIONS: Final = 25
"""Number of evaluations in the steps that one machine needs."""

SLOWDOWN_VARIABLE: Final = "BENCHMARK_SLOWDOWN"
"""Environment variable with the factor by which a machine's training passes are slowed down."""

PASS_MS: Final = {"byte_lm": (1.7, 0.515), "strided_cnn": (1.3, 0.11), "tiny_bert": (3.7, 0.72)}
"""CPU time of each program's forward and backward pass on one core: fixed, and per sample."""


@dataclass(frozen=True, slots=True)
class Workload:
    """A program in ``models/`` with its hyperparameters and its held-out target loss."""

    program: str
    batch: int
    learning_rate: float
    """The center of the learning rate search for one machine."""

    target: float
    steps: int
    """Approximate number of steps in which one machine reaches the target."""

    step_ms: float
    """Approximate CPU time of a step on one core, for modeled times."""

    def pass_s(self, samples: int) -> float:
        """Return the nominal time of a forward and backward pass without a slowdown."""
        fixed_ms, sample_ms = PASS_MS[self.program]
        return (fixed_ms + sample_ms * samples) / 1000

    def slowed_loss(self) -> Callable[[torch.nn.Module, Any], torch.Tensor]:
        """Return the program's loss function, which sleeps to emulate a slower machine.

        All contenders call this function, so they are slowed down alike. The sleep depends only on
        the number of samples, and not on the host's load. Evaluations are not slowed down.
        """
        program, slowdown = self.load(), float(os.environ.get(SLOWDOWN_VARIABLE, "1"))

        def loss(model: torch.nn.Module, batch: Any) -> torch.Tensor:  # noqa: ANN401
            if torch.is_grad_enabled():
                samples = len(batch if isinstance(batch, torch.Tensor) else batch[0])
                time.sleep((slowdown - 1) * self.pass_s(samples))
            return program.loss(model, batch)

        return loss

    def load(self) -> ModuleType:
        """Import the program. The imports are literal, so that ``greedw run`` sends the files."""
        if self.program == "byte_lm":
            from models import byte_lm as program  # noqa: PLC0415
        elif self.program == "strided_cnn":
            from models import strided_cnn as program  # noqa: PLC0415
        else:
            from models import tiny_bert as program  # noqa: PLC0415 - needs transformers
        return program


WORKLOADS: Final = {
    "lm": Workload("byte_lm", 32, 0.008, target=2.12, steps=300, step_ms=20),
    "lm-small-batch": Workload("byte_lm", 4, 0.004, target=2.30, steps=700, step_ms=6),
    "lm-long": Workload("byte_lm", 16, 0.004, target=1.87, steps=2000, step_ms=12),
    "cnn": Workload("strided_cnn", 32, 0.002, target=0.14, steps=450, step_ms=5.5),
    "finetune": Workload("tiny_bert", 16, 0.0005, target=0.70, steps=300, step_ms=18),
}


def warmup_factor(step: int) -> float:
    """Return the multiplier of the learning rate for a step, counted from 0."""
    return min(1.0, (step + 1) / WARMUP_STEPS)


def held_out_loss(program: ModuleType, model: torch.nn.Module, held_out: Any) -> float:  # noqa: ANN401
    """Return the mean loss on a held-out set that supports slices."""
    model.eval()
    with torch.no_grad():
        total = sum(
            float(program.loss(model, held_out[first : first + EVALUATION_BATCH]))
            * min(EVALUATION_BATCH, len(held_out) - first)
            for first in range(0, len(held_out), EVALUATION_BATCH)
        )
    model.train()
    return total / len(held_out)


def main() -> None:
    """Train one workload until its target or its last step."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("--lr", type=float)
    parser.add_argument("--steps", type=int, help="maximum number of steps")
    parser.add_argument("--evaluate-steps", type=int, help="steps between evaluations")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    workload = WORKLOADS[options.workload]
    program = workload.load()
    train, held_out = program.data()
    torch.manual_seed(options.seed)
    model = program.model()
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trainable, options.lr or workload.learning_rate)
    order = torch.Generator().manual_seed(options.seed)
    interval = options.evaluate_steps or workload.steps // EVALUATIONS
    for step in greedw.train(
        model,
        DataLoader(train, workload.batch, shuffle=True, generator=order, drop_last=True),
        optimizer,
        workload.slowed_loss(),
        steps=options.steps or 4 * workload.steps,
        scheduler=torch.optim.lr_scheduler.LambdaLR(optimizer, warmup_factor),
        keep_every=interval,
    ):
        if step.number % interval == 0:
            now_s, loss = time.time(), held_out_loss(program, model, held_out)
            sys.stdout.write(json.dumps({"step": step.number, "time": now_s, "loss": loss}) + "\n")
            sys.stdout.flush()
            if loss <= workload.target:
                return


if __name__ == "__main__":
    main()
