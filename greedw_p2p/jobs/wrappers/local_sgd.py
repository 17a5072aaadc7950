"""Local SGD for any training job: nodes take many optimizer steps between all-reduces.

Each node starts a round at the agreed parameters and takes one optimizer step per
``JobSpec.batch`` samples of its share. These steps form its *trajectory*. In place of
gradients, nodes all-reduce their parameter deltas (agreed minus local parameters), weighted by
sample count. Every node subtracts the weighted mean, which averages the nodes' parameters.

Rules:

1. A share is one trajectory, even if it is computed in several calls (blocks, or samples taken over
   from a slow or failed node). Each call writes the increment that makes the sum equal the weighted
   delta of the whole trajectory. A worker that lost its trajectory starts a new one at the agreed
   parameters, which is equally valid.
2. Optimizer state is local: it is neither sent nor agreed on. A node that lost it restarts from
   zeros and counts its own steps.
3. A non-finite step is skipped, because its NaN would stay in the optimizer state. The metrics
   count its samples as skipped.
4. With Adam, steps are scaled by the square root of the number of nodes. Adam divides a gradient by
   its standard deviation, which is larger by that factor than for the global batch of a
   data-parallel round, so the mean delta would otherwise be too short by the same factor. The other
   optimizers move as far as in data-parallel rounds without scaling. In a fallback, one node takes
   all steps, and they are not scaled; the weight decay of ``inner_spec`` stays divided.
5. The outer step applies the mean delta without extrapolating it. Statistics such as those of batch
   normalization match the averaged parameters, and outer momentum (published for runs of hundreds
   of rounds) gave a higher loss.
6. The learning rate schedule advances with the samples, not with the rounds. Rounds are few and
   would turn the schedule into a coarse staircase.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec
import numpy as np

from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import ADAPTIVE, OptimizerKind, ScheduleSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.jobs.job import Gradient, Job, JobLayout, StateBytes
from greedw_p2p.jobs.wrappers.noise_probe import is_probed_round, noise_between, probe_stride
from greedw_p2p.kernels import finite
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.models.model import no_wait
from greedw_p2p.optim.schedule import rate_factor
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import MetricSums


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


def _step_scale_of(spec: JobSpec) -> float:
    """Return the factor by which a local step is scaled relative to a single-node step."""
    local = spec.mode.local
    assert local is not None, "the job does not use local SGD"
    is_scaled = (
        spec.rule.optimizer.kind in ADAPTIVE if spec.has_rule else local.scales_own_optimizer
    )
    return math.sqrt(local.members) if is_scaled else 1.0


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

    def step_factor(self, round_number: int) -> float:
        """Return the multiplier of the next step's learning rate (rules 4 and 6)."""
        spec, (step, steps) = self.spec, self._progress
        assert spec.mode.local is not None, "the job does not use local SGD"
        by_steps = msgspec.structs.replace(
            spec.schedule,
            warmup_rounds=spec.schedule.warmup_rounds * steps,
            step_rounds=spec.schedule.step_rounds * steps,
        )
        factor = rate_factor(by_steps, round_number * steps + step, spec.rounds * steps)
        is_alone = self.samples >= spec.samples_between(round_number, round_number + 1)
        is_fallen_back = is_alone and spec.mode.local.fallback_noise > 0
        return factor if is_fallen_back else _step_scale_of(spec) * factor

    def job_step(self, round_number: int) -> int:
        """Estimate the total steps of all nodes, assuming that all are equally far in a round."""
        first, (step, steps) = self.spec.steps_before(round_number), self._progress
        return first + step * (self.spec.steps_before(round_number + 1) - first) // steps

    def is_probed(self, round_number: int, first: int) -> bool:
        """Return whether the next step, at position ``first``, is compared with the next batch.

        The probe is in the middle of the trajectory, because the averaged parameters at its start
        are not typical of its steps.
        """
        size, steps = self.spec.batch, self._progress[1]
        is_due = is_probed_round(round_number, steps) and self.samples_done // size == steps // 2
        return is_due and first + 2 * size <= self.spec.samples

    @property
    def _progress(self) -> tuple[int, int]:
        """The number of the next step in the share, and the expected number of steps."""
        steps = max(-(-self.samples // self.spec.batch), 1)
        return min(self.samples_done // self.spec.batch, steps - 1), steps


class LocalSgdJob:
    """Local SGD wrapper. Implements :class:`greedw_p2p.jobs.job.TrajectoryJob`.

    The inner job is the one that ``inner_spec`` describes. The replicated state holds only the
    parameters.
    """

    def __init__(self, spec: JobSpec, job: Job) -> None:
        """Wrap the inner single-node job, whose data and model are already loaded."""
        assert spec.mode.local is not None, "the job does not use local SGD"
        self._spec = spec
        self.inner: Final = job
        self._inner_rounds = inner_spec(spec).rounds
        buckets = job.layout.gradient.buckets
        self._elements = sum(buckets)
        rows = job.layout.state_bytes // (ELEMENT_BYTES * self._elements)
        self._local_state, self._next_state = (
            aligned_floats(rows, self._elements) for _ in range(2)
        )
        self._mean = aligned_floats(self._elements)
        # Touch the pages now, so that the later measurement of per-sample memory excludes them.
        self._local_state[...] = self._next_state[...] = self._mean[...] = 0
        self._layout = JobLayout(BucketLayout(buckets), ELEMENT_BYTES * self._elements)
        self._trajectory = Trajectory(spec)
        self._steps = 0
        """Number of steps accumulated in the optimizer state."""

        self._is_timing_only = True
        """Whether all steps so far were only taken to measure their duration."""

        self._step_done: Callable[[], None] = _no_op

    @property
    def layout(self) -> JobLayout:
        """The sizes of the reduced vector and the state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self.inner.warm()
        finite.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the initial state."""
        self._is_timing_only = True
        self.inner.initial_state(_bytes_of(self._next_state))
        state.view(np.float32)[...] = self._next_state[0]

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Start a new trajectory at the agreed parameters."""
        self._trajectory, self._step_done = Trajectory(self._spec, samples), step_done
        if self._is_timing_only or not finite.is_finite(self._local_state[1:].reshape(-1)):
            self._local_state[1:], self._steps, self._is_timing_only = 0, 0, False

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Extend the trajectory by ``count`` samples and write the increment to the sum."""
        agreed, trajectory = state.view(np.float32), self._trajectory
        if not trajectory.samples_done:
            self._local_state[0] = agreed
        np.subtract(self._local_state[0], agreed, out=gradient)
        gradient *= np.float32(trajectory.samples_done)
        total = MetricSums(0, 0.0, 0)
        for first in range(start, start + count, self._spec.batch):
            size = min(self._spec.batch, start + count - first)
            total = total.plus(self._take_step(round_number, first, size))
            trajectory.samples_done += size
            self._step_done()
        np.subtract(agreed, self._local_state[0], out=self._mean)
        self._mean *= np.float32(trajectory.samples_done)
        gradient += self._mean
        for bucket in self._layout.gradient.send_order:
            ready(bucket)
        return total

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Subtract the mean parameter delta ``result`` from the state."""
        np.subtract(state.view(np.float32), result, out=new_state.view(np.float32))

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples with the agreed parameters."""
        self._next_state[0] = state.view(np.float32)
        return self.inner.evaluate(_bytes_of(self._next_state), start, count)

    def _take_step(self, round_number: int, first: int, size: int) -> MetricSums:
        """Take one step with the mean gradient of ``size`` samples; skip it if non-finite."""
        spec, mean = self._spec, self._mean
        step = inner_round(spec, round_number, first)
        before, after = _bytes_of(self._local_state), _bytes_of(self._next_state)
        probe, stride = None, probe_stride(self._elements)
        # A numpy program is not probed, because an additional call may have side effects.
        if spec.program is None and self._trajectory.is_probed(round_number, first):
            self.inner.compute(before, step + 1, first + size, size, gradient=mean, ready=no_wait)
            probe = mean[::stride].copy()
        metric_sums = self.inner.compute(before, step, first, size, gradient=mean, ready=no_wait)
        if probe is not None:
            noise = noise_between(probe, mean[::stride])
            metric_sums = msgspec.structs.replace(metric_sums, noise=noise)
        mean /= np.float32(size)
        # The optimizer's step number is the number of steps in its local state.
        self.inner.apply(before, min(self._steps, self._inner_rounds - 1), mean, after)
        if not math.isfinite(metric_sums.loss_sum) or not finite.is_finite(self._next_state[0]):
            return MetricSums(size, 0.0, 0, skipped=size, fault=metric_sums.fault)
        self._scale_step(self._trajectory.step_factor(round_number))
        self._local_state, self._next_state = self._next_state, self._local_state
        self._steps += 1
        return metric_sums

    def _scale_step(self, factor: float) -> None:
        """Scale the last step by ``factor``, which is equivalent to scaling the learning rate."""
        if factor == 1:
            return
        before, after = self._local_state[0], self._next_state[0]
        after -= before
        after *= np.float32(factor)
        after += before


def _bytes_of(rows: Floats) -> StateBytes:
    return rows.reshape(-1).view(np.uint8)


def _no_op() -> None:
    """Do nothing. This is the default ``step_done`` callback."""
