"""Local steps: any training whose nodes take many steps each before anything is sent.

Each node begins a round at the agreed parameters and *walks*: a step of the job's optimizer for
every ``JobSpec.grain`` samples of its share. What is summed is the way back, times the samples, as
if it were a gradient. What is applied is its mean: all go on from the middle of where they are.

Rules:

1. A share is one walk, in however many computations it comes: blocks, samples taken over from a
   slow node or a dead one. Each writes what makes the sum that of the whole walk. A worker that has
   lost its walk begins another one at the agreed parameters, which is as right.
2. The optimizer's vectors are the node's own: they are neither sent nor agreed on, and who has lost
   them begins with none, and counts its own steps.
3. A step that is not finite is skipped, since its NaN would stay in those vectors. The tally counts
   its samples as skipped.
4. With Adam, steps are longer by the square root of the number of nodes. It divides a gradient by
   how much that scatters, and that is so much more than with a plain round's batch of all: the mean
   way would be shorter by as much. The other optimizers go as far as in plain rounds.
5. Nothing prolongs the mean way. Statistics, such as those of batch normalisation, fit where it has
   led; and with a momentum of its own, as published for hundreds of rounds, the loss is higher.
6. The learning rate follows the samples: rounds are few, and would make stairs of it.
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
"""A job whose steps were timed, for ``open_local`` of the same process: to load it takes long."""


def lone_spec(spec: JobSpec) -> JobSpec:
    """Return the job that a node would have alone: each of its rounds is a step.

    It does not depend on how many steps a round has. Its learning rate stays as it is, and longer
    steps are to pull parameters towards 0 no more than those do.
    """
    local = spec.local
    assert local is not None, "its nodes take no steps of their own"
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
    """Return how many times as long a step is as that of a lone node."""
    return math.sqrt(local.members) if local.optimizer.kind in ADAPTIVE else 1.0


def open_local(spec: JobSpec, family: "Family") -> "LocalJob":
    """Load a job's data, and make what walks.

    Raises:
        JobError: nodes cannot take steps of their own with this kind of job, or with exact sums.
        DataSetError: if the data cannot be read, or is not the set that the spec names.
    """
    if spec.kind == TEXT_CNN or spec.reduction is Reduction.EXACT:
        what = spec.kind if spec.kind == TEXT_CNN else "exact sums"
        raise JobError(f"there are no local steps with {what}")
    alone = lone_spec(spec)
    kept = _kept.pop(alone, None)
    return LocalJob(spec, family.open_job(alone) if kept is None else kept)


def keep_for_opening(spec: JobSpec, job: Job) -> None:
    """Keep what a job with local steps has loaded, until one is opened that only walks further."""
    if isinstance(job, LocalJob):
        _kept[lone_spec(spec)] = job.alone


def forget_kept() -> None:
    """Drop what was loaded to time a step, where the job has plain rounds after all."""
    _kept.clear()


@dataclass(slots=True)
class _Walk:
    """How far a node is with its share of about ``samples``."""

    samples: int = 0
    done: int = 0


class LocalJob:
    """Implements :class:`greedw_p2p.jobs.job.WalkingJob` around the job of ``lone_spec``.

    The state is the parameters alone.
    """

    def __init__(self, spec: JobSpec, job: Job) -> None:
        """Take the job that a node would have alone, with data and model."""
        assert spec.local is not None, "its nodes take no steps of their own"
        self._spec, self._length = spec, _length_of(spec.local)
        self.alone: Final = job
        self._lone_rounds = lone_spec(spec).rounds
        buckets = job.layout.gradient.buckets
        self._elements = sum(buckets)
        rows = job.layout.state_bytes // (ELEMENT_BYTES * self._elements)
        self._here, self._next = (aligned_floats(rows, self._elements) for _ in range(2))
        self._mean = aligned_floats(self._elements)
        self._buffers = job.buffer_elements if isinstance(job, ProgramJob) else 0
        # Take the memory now: what samples need is measured later.
        self._here[...] = self._next[...] = self._mean[...] = 0
        self._layout = JobLayout(BucketLayout(buckets), ELEMENT_BYTES * self._elements)
        self._walk = _Walk()
        self._steps = 0
        """Those that the optimizer's vectors remember."""

        self._is_timed = True
        """Samples were computed only to see how long they take."""

        self._step_done: Callable[[], None] = _go_on

    @property
    def layout(self) -> JobLayout:
        """The sizes of sums and state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self.alone.warm()
        finite.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the state before the first round."""
        self.alone.initial_state(_bytes_of(self._next))
        state.view(np.float32)[...] = self._next[0]

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Begin the next walk at the agreed parameters."""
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
        """Walk on over ``count`` samples, and write what that adds to the sum."""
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
        """Write the state after a round with this mean of all ways back."""
        np.subtract(state.view(np.float32), result, out=new_state.view(np.float32))

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Score held-out samples with the agreed parameters."""
        self._next[0] = state.view(np.float32)
        return self.alone.evaluate(_bytes_of(self._next), start, count)

    def _take_step(self, round_number: int, first: int, size: int) -> Tally:
        """Take a step with the mean gradient of some samples, or skip it if it is not finite."""
        spec, mean = self._spec, self._mean
        per_epoch = -(-spec.samples // spec.grain)
        step = spec.epoch_of(round_number) * per_epoch + first // spec.grain
        here, there = _bytes_of(self._here), _bytes_of(self._next)
        tally = self.alone.compute(here, step, first, size, gradient=mean, ready=is_there)
        mean /= np.float32(size)
        # The optimizer's number of the step is that of its own memory.
        self.alone.apply(here, min(self._steps, self._lone_rounds - 1), mean, there)
        if not math.isfinite(tally.loss_sum) or not finite.is_finite(self._next[0]):
            return Tally(size, 0.0, 0, skipped=size, fault=tally.fault)
        self._stretch(self._length * self._rate_factor(round_number))
        self._here, self._next = self._next, self._here
        self._steps += 1
        return tally

    def _stretch(self, factor: float) -> None:
        """Take a step with so many times the learning rate: its length is in proportion to that."""
        if factor == 1:
            return
        here, there = self._here[0, self._buffers :], self._next[0, self._buffers :]
        there -= here
        there *= np.float32(factor)
        there += here

    def _rate_factor(self, round_number: int) -> float:
        """Return what the schedule says after the part of the own share that is done."""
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
    """Take note of a step that nobody waits for."""
