"""The rules of local SGD: nodes take many optimizer steps between all-reduces.

Each node starts a round at the agreed parameters and takes one optimizer step per
``JobSpec.batch`` samples of its share. These steps form its *trajectory*. In place of
gradients, nodes all-reduce their parameter deltas (agreed minus local parameters), weighted by
sample count. Every node subtracts the weighted mean, which averages the nodes' parameters.

Rules:

1. A share is one trajectory, even if it is computed in several calls (blocks, or samples taken over
   from a slow or failed node). An extension writes the increment that makes the sum equal the
   weighted delta of the whole trajectory. A worker that lost its trajectory starts a new one at the
   agreed parameters, which is equally valid.
2. Optimizer state is local: it is neither sent nor agreed on. A node that lost it restarts from
   zeros and counts its own steps.
3. A non-finite step is not applied, because its NaN would stay in the optimizer state. It makes the
   round's result unusable.
4. With Adam, steps are scaled by the square root of the number of nodes. Adam divides a gradient by
   its standard deviation, which is larger by that factor than for the global batch of a
   data-parallel round, so the mean delta would otherwise be too short by the same factor. The other
   optimizers move as far as in data-parallel rounds without scaling.
5. The outer step applies the mean delta without extrapolating it. Statistics such as those of batch
   normalization match the averaged parameters, and outer momentum (published for runs of hundreds
   of rounds) gave a higher loss.
6. The learning rate schedule advances with the samples, not with the rounds. Rounds are few and
   would turn the schedule into a coarse staircase.
7. With ``LocalSgd.splits_batches``, a node that has 1/k of a round divides each of its batches into
   about k steps, so that it takes as many steps as one machine would. Its own k replaces the number
   of nodes in rule 4. A node with the whole round therefore trains as one machine does, until it
   loads a snapshot, which has no optimizer state. Only the weight decay of greedw's own AdamW stays
   divided as in ``inner_spec``.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from greedw_p2p.compute.optim.schedule import rate_factor
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import ADAPTIVE, OptimizerKind, ScheduleSettings
from greedw_p2p.description.spec import JobSpec

_PARTS_SLACK: Final = 0.25
"""The parts of a batch are rounded up from this fraction: too few steps raise the loss."""


def inner_spec(spec: JobSpec) -> JobSpec:
    """Return the spec of the inner single-node job, in which each round is one local step.

    The result does not depend on the number of local steps per round. Its learning rate is
    constant. AdamW's weight decay is divided by the step scale, so that scaled steps decay the
    parameters no more than unscaled ones.
    """
    steps = spec.steps and spec.optimizer_steps
    inner = msgspec.structs.replace(spec, first_round=0, steps=steps).with_mode(
        local=None, intervals=None, reduction=Reduction.FLOAT32
    )
    if not spec.has_rule:
        return inner
    optimizer = spec.rule.optimizer
    if optimizer.kind is OptimizerKind.ADAMW:
        decay = optimizer.weight_decay / _step_scale_of(spec)
        optimizer = msgspec.structs.replace(optimizer, weight_decay=decay)
    rule = msgspec.structs.replace(spec.rule, optimizer=optimizer, schedule=ScheduleSettings())
    return inner.with_task(updates=rule)


def _scales_steps(spec: JobSpec) -> bool:
    """Return whether the step scaling for Adam (rule 4) applies to the job's optimizer."""
    if spec.has_rule:
        return spec.rule.optimizer.kind in ADAPTIVE
    local = spec.mode.local
    return local is not None and (local.scales_own_optimizer or local.splits_batches)


def _step_scale_of(spec: JobSpec) -> float:
    """Return the factor by which a local step is scaled relative to a single-node step."""
    assert spec.mode.local is not None, "the job does not use local SGD"
    return math.sqrt(spec.mode.local.members) if _scales_steps(spec) else 1.0


def inner_round(spec: JobSpec, round_number: int, position: int) -> int:
    """Return the round of the inner job that starts at a position of a round's epoch."""
    per_epoch = -(-spec.samples // spec.batch)
    return spec.epoch_of(round_number) * per_epoch + position // spec.batch


@dataclass(slots=True)
class Trajectory:
    """Progress through a share. ``samples`` is an estimate of the share's size."""

    spec: JobSpec
    samples: int = 0
    samples_done: int = 0

    def steps_of(self, round_number: int, positions: range) -> Iterator[range]:
        """Divide a piece of the share into the samples of its steps."""
        spec, size, parts = self.spec, self.spec.part_samples, self._division(round_number)[1]
        for first in range(0, len(positions), spec.batch):
            batch = positions[first : first + spec.batch]
            cuts = (-(-len(batch) // size) * part // parts * size for part in range(parts + 1))
            yield from (batch[start:stop] for start, stop in pairwise(cuts) if start < stop)

    def step_factor(self, round_number: int) -> float:
        """Return the multiplier of the next step's learning rate (rules 4, 6 and 7)."""
        spec, (step, steps) = self.spec, self._progress
        scale = _step_scale_of(spec)
        if spec.splits_local_batches:
            ratio, parts = self._division(round_number)
            scale = ratio / (math.sqrt(parts) if _scales_steps(spec) else parts)
        by_steps = msgspec.structs.replace(
            spec.schedule,
            warmup_rounds=spec.schedule.warmup_rounds * steps,
            step_rounds=spec.schedule.step_rounds * steps,
        )
        return scale * rate_factor(by_steps, round_number * steps + step, spec.rounds * steps)

    def job_step(self, round_number: int) -> int:
        """Estimate the total steps of all nodes, assuming that all are equally far in a round."""
        first, (step, steps) = self.spec.steps_before(round_number), self._progress
        if self.spec.splits_local_batches and self.samples:
            step, steps = min(self.samples_done, self.samples - 1), self.samples
        return first + step * (self.spec.steps_before(round_number + 1) - first) // steps

    def _division(self, round_number: int) -> tuple[float, int]:
        """Return k of rule 7, and the steps per batch.

        The limit on k keeps the learning rate of a node with a very small share in a stable range.
        """
        spec, local = self.spec, self.spec.mode.local
        if local is None or not local.splits_batches:
            return 1.0, 1
        ratio = spec.samples_between(round_number, round_number + 1) / max(self.samples, 1)
        ratio = max(min(ratio, 2 * local.members, spec.batch_parts_max), 1)
        return ratio, math.ceil(ratio - _PARTS_SLACK)

    @property
    def _progress(self) -> tuple[int, int]:
        """The number of the next step in the share, and the expected number of steps."""
        steps = max(-(-self.samples // self.spec.batch), 1)
        return min(self.samples_done // self.spec.batch, steps - 1), steps
