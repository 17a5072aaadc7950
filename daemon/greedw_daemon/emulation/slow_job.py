"""Job wrappers that emulate a slower machine: the results are the same but take longer.

A lab's worker wraps its job when it opens the job, and needs no other knowledge of the lab.
"""

from collections.abc import Callable, Iterator
from typing import Final

from greedw_daemon.emulation.conditions import LabNodeContext
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.jobs.job import Gradient, Job, JobLayout, SpeculativeJob, StateBytes, TrajectoryJob
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.reduction.parts import MetricSums

EVALUATION_BATCH_SIZE: Final = 64
"""Number of held-out samples evaluated between two sleeps.

Evaluating all in one call would occupy a core for a long time and distort the other nodes'
measurements. The time per sample is the same for a few dozen as for hundreds.
"""


def with_slowdown(job: Job, spec: JobSpec, lab_node: LabNodeContext, cost: JobCost | None) -> Job:
    """Wrap a job so that it follows the lab node's slowdown, including later changes.

    ``cost`` is the job's cost as measured on this node, or None if it was not measured.
    """
    slowdown = CpuSlowdown(lab_node)
    slowdown.load(spec.id, cost)
    if isinstance(job, SpeculativeJob):
        return SlowSpeculativeJob(job, slowdown, spec.micro_batch_size)
    if isinstance(job, TrajectoryJob):
        return SlowLocalSgdJob(job, slowdown, spec.micro_batch_size)
    return SlowJob(job, slowdown, spec.micro_batch_size)


class SlowJob:
    """A slowed-down wrapper that implements :class:`greedw_p2p.jobs.job.Job`."""

    def __init__(self, job: Job, slowdown: CpuSlowdown, micro_batch_size: int) -> None:
        """Throttle ``job`` with ``slowdown``; evaluate in multiples of ``micro_batch_size``."""
        self._job = job
        self._slowdown = slowdown
        self._evaluation_batch_size = (
            -(-EVALUATION_BATCH_SIZE // micro_batch_size) * micro_batch_size
        )

    @property
    def layout(self) -> JobLayout:
        """The sizes of the gradient and the state."""
        return self._job.layout

    def warm(self) -> None:
        """Compile at full speed, so that a lab starts quickly."""
        self._job.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the initial state at full speed."""
        self._job.initial_state(state)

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
        """Compute a share; report each bucket as ready when the slower machine would."""
        self._slowdown.begin_samples(count)
        metrics = self._job.compute(
            state, round_number, start, count, gradient=gradient, ready=self._delayed(ready)
        )
        self._slowdown.end_samples()
        return metrics

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Apply a round's result and write the new state."""
        self._slowdown.begin()
        self._job.apply(state, round_number, result, new_state)
        self._slowdown.delay_apply(1.0)

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples in small batches."""
        self._slowdown.begin()
        metrics = MetricSums(0, 0.0, 0)
        for first, size in self._evaluation_batches(start, count):
            metrics = metrics.plus(self._job.evaluate(state, first, size))
            self._slowdown.delay()
        return metrics

    def _evaluation_batches(self, start: int, count: int) -> Iterator[tuple[int, int]]:
        stop = start + count
        for first in range(start, stop, self._evaluation_batch_size):
            yield first, min(self._evaluation_batch_size, stop - first)

    def _delayed(self, callback: Callable[[int], None]) -> Callable[[int], None]:
        """Wrap a bucket callback so that it first sleeps for the work done so far."""

        def delayed_callback(bucket: int) -> None:
            self._slowdown.delay_compute()
            callback(bucket)

        return delayed_callback


def _no_wait(bucket: int) -> None:
    """Do nothing: the default ``needs`` callback, for a state that is already complete."""


class SlowSpeculativeJob(SlowJob):
    """A slowed-down wrapper that implements :class:`greedw_p2p.jobs.job.SpeculativeJob`."""

    def __init__(self, job: SpeculativeJob, slowdown: CpuSlowdown, micro_batch_size: int) -> None:
        """Throttle ``job`` with ``slowdown``."""
        super().__init__(job, slowdown, micro_batch_size)
        self._speculative_job = job

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Write one bucket of the new state; this may be called during ``compute``."""
        self._slowdown.begin()
        self._speculative_job.apply_bucket(state, round_number, result, new_state, bucket)
        layout = self.layout.gradient
        self._slowdown.delay_apply(layout.buckets[bucket] / layout.elements)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] = _no_wait,
    ) -> MetricSums:
        """Compute a share; request each state bucket only when the slower machine would."""
        self._slowdown.begin_samples(count)
        metrics = self._speculative_job.compute(
            state,
            round_number,
            start,
            count,
            gradient=gradient,
            ready=self._delayed(ready),
            needs=self._delayed(needs),
        )
        self._slowdown.end_samples()
        return metrics


class SlowLocalSgdJob(SlowJob):
    """A slowed-down wrapper that implements :class:`greedw_p2p.jobs.job.TrajectoryJob`."""

    def __init__(self, job: TrajectoryJob, slowdown: CpuSlowdown, micro_batch_size: int) -> None:
        """Throttle ``job`` with ``slowdown``."""
        super().__init__(job, slowdown, micro_batch_size)
        self._local_sgd_job = job

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Start a share in which each local step takes as long as on the slower machine."""

        def done() -> None:
            self._slowdown.delay_compute()
            step_done()

        self._local_sgd_job.begin_share(samples, done)
