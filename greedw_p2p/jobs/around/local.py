"""Local SGD for any training job: nodes take many optimizer steps between all-reduces.

Each node starts a round at the agreed parameters and takes one optimizer step per ``JobSpec.grain``
samples of its share. These steps form its *trajectory*. In place of gradients, nodes all-reduce
their parameter deltas (agreed minus local parameters), weighted by sample count. Every node
subtracts the weighted mean, which averages the nodes' parameters.

Rules:

1. A share is one trajectory, even if it is computed in several calls (blocks, or samples taken over
   from a slow or failed node). Each call writes the increment that makes the sum equal the weighted
   delta of the whole trajectory. A worker that lost its trajectory starts a new one at the agreed
   parameters, which is equally valid.
2. Optimizer state is local: it is neither sent nor agreed on. A node that lost it restarts from
   zeros and counts its own steps.
3. A non-finite step is skipped, because its NaN would stay in the optimizer state. The tally counts
   its samples as skipped.
4. With Adam, steps are scaled by the square root of the number of nodes. Adam divides a gradient by
   its standard deviation, which is larger by that factor than for the global batch of a
   data-parallel round, so the mean delta would otherwise be too short by the same factor. The other
   optimizers move as far as in data-parallel rounds without scaling.
5. The outer step applies the mean delta without extrapolating it. Statistics such as those of batch
   normalization match the averaged parameters, and outer momentum (published for runs of hundreds
   of rounds) gave a higher loss.
6. The learning rate schedule advances with the samples, not with the rounds. Rounds are few and
   would turn the schedule into a coarse staircase.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.job import Gradient, Job, JobLayout, StateBytes
from greedw_p2p.jobs.kinds import TEXT_CNN
from greedw_p2p.jobs.programs.program import ProgramJob
from greedw_p2p.jobs.spec import JobSpec, LocalSettings, Reduction
from greedw_p2p.kernels import finite
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.models.model import is_there
from greedw_p2p.optim.schedule import rate_factor
from greedw_p2p.optim.settings import ADAPTIVE, OptimizerKind, ScheduleSettings
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import Tally

if TYPE_CHECKING:
    from greedw_p2p.jobs.job import Family

_kept: Final[dict[JobSpec, Job]] = {}
"""The job that was loaded to time its steps. ``open_local`` reuses it, as loading is slow."""


def lone_spec(spec: JobSpec) -> JobSpec:
    """Return the spec of the inner single-node job, in which each round is one local step.

    The result does not depend on the number of local steps per round. Its learning rate is
    constant. AdamW's weight decay is divided by the step scale, so that scaled steps decay the
    parameters no more than unscaled ones.
    """
    local = spec.local
    assert local is not None, "the job does not use local SGD"
    optimizer = local.optimizer
    if optimizer.kind is OptimizerKind.ADAMW:
        decay = optimizer.weight_decay / _length_of(local)
        optimizer = msgspec.structs.replace(optimizer, weight_decay=decay)
    return msgspec.structs.replace(
        spec,
        batch=min(spec.grain, spec.samples),
        grain=local.together,
        optimizer=optimizer,
        momentum=local.momentum,
        schedule=ScheduleSettings(),
        reduction=Reduction.FLOAT32,
        first_round=0,
        local=None,
    )


def _length_of(local: LocalSettings) -> float:
    """Return the factor by which a local step is scaled relative to a single-node step."""
    return math.sqrt(local.members) if local.optimizer.kind in ADAPTIVE else 1.0


def open_local(spec: JobSpec, family: "Family") -> "LocalJob":
    """Load a job's data and wrap the job for local SGD.

    Raises:
        JobError: the job kind does not support local SGD, or the job uses exact sums.
        DataSetError: the data cannot be read, or is not the data set that the spec names.
    """
    if spec.kind == TEXT_CNN or spec.reduction is Reduction.EXACT:
        what = spec.kind if spec.kind == TEXT_CNN else "exact sums"
        raise JobError(f"local steps are not supported with {what}")
    alone = lone_spec(spec)
    kept = _kept.pop(alone, None)
    return LocalJob(spec, family.open_job(alone) if kept is None else kept)


def keep_for_opening(spec: JobSpec, job: Job) -> None:
    """Cache a local SGD job's inner job, for a later job that differs only in step count."""
    if isinstance(job, LocalJob):
        _kept[lone_spec(spec)] = job.alone


def forget_kept() -> None:
    """Discard the job cached by ``keep_for_opening``, if local SGD is not used after all."""
    _kept.clear()


@dataclass(slots=True)
class _Walk:
    """Progress through a share: ``done`` of an estimated ``samples``."""

    samples: int = 0
    done: int = 0


class LocalJob:
    """Local SGD wrapper. Implements :class:`greedw_p2p.jobs.job.WalkingJob`.

    The inner job is the one that ``lone_spec`` describes. The replicated state holds only the
    parameters.
    """

    def __init__(self, spec: JobSpec, job: Job) -> None:
        """Wrap the inner single-node job, whose data and model are already loaded."""
        assert spec.local is not None, "the job does not use local SGD"
        self._spec, self._length = spec, _length_of(spec.local)
        self.alone: Final = job
        self._lone_rounds = lone_spec(spec).rounds
        buckets = job.layout.gradient.buckets
        self._elements = sum(buckets)
        rows = job.layout.state_bytes // (ELEMENT_BYTES * self._elements)
        self._here, self._next = (aligned_floats(rows, self._elements) for _ in range(2))
        self._mean = aligned_floats(self._elements)
        self._buffers = job.buffer_elements if isinstance(job, ProgramJob) else 0
        # Touch the pages now, so that the later measurement of per-sample memory excludes them.
        self._here[...] = self._next[...] = self._mean[...] = 0
        self._layout = JobLayout(BucketLayout(buckets), ELEMENT_BYTES * self._elements)
        self._walk = _Walk()
        self._steps = 0
        """Number of steps accumulated in the optimizer state."""

        self._is_timed = True
        """Whether samples have been computed only for timing so far."""

        self._step_done: Callable[[], None] = _go_on

    @property
    def layout(self) -> JobLayout:
        """The sizes of the reduced vector and the state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self.alone.warm()
        finite.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the initial state."""
        self.alone.initial_state(_bytes_of(self._next))
        state.view(np.float32)[...] = self._next[0]

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Start a new trajectory at the agreed parameters."""
        self._walk, self._step_done = _Walk(samples), step_done
        if self._is_timed or not finite.is_finite(self._here[1:].reshape(-1)):
            self._here[1:], self._steps, self._is_timed = 0, 0, False

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> Tally:
        """Extend the trajectory by ``count`` samples and write the increment to the sum."""
        agreed, walk = state.view(np.float32), self._walk
        if not walk.done:
            self._here[0] = agreed
        np.subtract(self._here[0], agreed, out=gradient)
        gradient *= np.float32(walk.done)
        total = Tally(0, 0.0, 0)
        for first in range(start, start + count, self._spec.grain):
            size = min(self._spec.grain, start + count - first)
            total = total.plus(self._take_step(round_number, first, size))
            walk.done += size
            self._step_done()
        np.subtract(agreed, self._here[0], out=self._mean)
        self._mean *= np.float32(walk.done)
        gradient += self._mean
        for bucket in self._layout.gradient.sequence:
            ready(bucket)
        return total

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Subtract the mean parameter delta ``result`` from the state."""
        np.subtract(state.view(np.float32), result, out=new_state.view(np.float32))

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Evaluate held-out samples with the agreed parameters."""
        self._next[0] = state.view(np.float32)
        return self.alone.evaluate(_bytes_of(self._next), start, count)

    def _take_step(self, round_number: int, first: int, size: int) -> Tally:
        """Take one step with the mean gradient of ``size`` samples; skip it if non-finite."""
        spec, mean = self._spec, self._mean
        per_epoch = -(-spec.samples // spec.grain)
        step = spec.epoch_of(round_number) * per_epoch + first // spec.grain
        here, there = _bytes_of(self._here), _bytes_of(self._next)
        tally = self.alone.compute(here, step, first, size, gradient=mean, ready=is_there)
        mean /= np.float32(size)
        # The optimizer's step number is the number of steps in its local state.
        self.alone.apply(here, min(self._steps, self._lone_rounds - 1), mean, there)
        if not math.isfinite(tally.loss_sum) or not finite.is_finite(self._next[0]):
            return Tally(size, 0.0, 0, skipped=size, fault=tally.fault)
        self._stretch(self._length * self._rate_factor(round_number))
        self._here, self._next = self._next, self._here
        self._steps += 1
        return tally

    def _stretch(self, factor: float) -> None:
        """Scale the last step by ``factor``, which is equivalent to scaling the learning rate."""
        if factor == 1:
            return
        here, there = self._here[0, self._buffers :], self._next[0, self._buffers :]
        there -= here
        there *= np.float32(factor)
        there += here

    def _rate_factor(self, round_number: int) -> float:
        """Return the schedule's learning rate factor at the current position in the share."""
        spec, walk = self._spec, self._walk
        schedule, steps = spec.schedule, max(-(-walk.samples // spec.grain), 1)
        by_steps = msgspec.structs.replace(
            schedule,
            warmup_rounds=schedule.warmup_rounds * steps,
            step_rounds=schedule.step_rounds * steps,
        )
        step = min(walk.done // spec.grain, steps - 1)
        return rate_factor(by_steps, round_number * steps + step, spec.rounds * steps)


def _bytes_of(rows: Floats) -> StateBytes:
    return rows.reshape(-1).view(np.uint8)


def _go_on() -> None:
    """Do nothing. This is the default ``step_done`` callback."""
