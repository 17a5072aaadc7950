"""Job wrappers that emulate a slower machine: the results are the same but take longer.

A lab's worker wraps its job when it opens the job, and needs no other knowledge of the lab.
"""

from collections.abc import Callable, Iterator
from typing import Final

from greedw_daemon.emulation.conditions import LabPlace
from greedw_daemon.emulation.pace import EmulatedPace
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.jobs.job import EarlyJob, Gradient, Job, JobLayout, StateBytes, WalkingJob
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.reduction.parts import Tally

SCORED_AT_ONCE: Final = 64
"""Number of held-out samples evaluated between two sleeps.

Evaluating all in one call would occupy a core for a long time and distort the other nodes'
measurements. The time per sample is the same for a few dozen as for hundreds.
"""


def slowed(job: Job, spec: JobSpec, place: LabPlace, cost: JobCost | None) -> Job:
    """Wrap a job so that it follows the lab node's slowdown, including later changes.

    ``cost`` is the job's cost as measured on this node, or None if it was not measured.
    """
    pace = EmulatedPace(place)
    pace.load(spec.id, cost)
    if isinstance(job, EarlyJob):
        return SlowEarlyJob(job, pace, spec.grain)
    if isinstance(job, WalkingJob):
        return SlowWalkingJob(job, pace, spec.grain)
    return SlowJob(job, pace, spec.grain)


class SlowJob:
    """A slowed-down wrapper that implements :class:`greedw_p2p.jobs.job.Job`."""

    def __init__(self, job: Job, pace: EmulatedPace, grain: int) -> None:
        """Throttle ``job`` with ``pace``; evaluate samples in multiples of ``grain``."""
        self._job = job
        self._pace = pace
        self._scored = -(-SCORED_AT_ONCE // grain) * grain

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
    ) -> Tally:
        """Compute a share; report each bucket as ready when the slower machine would."""
        self._pace.begin_samples(count)
        found = self._job.compute(
            state, round_number, start, count, gradient=gradient, ready=self._in_time(ready)
        )
        self._pace.computed()
        return found

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Apply a round's result and write the new state."""
        self._pace.begin()
        self._job.apply(state, round_number, result, new_state)
        self._pace.keep_applying(1.0)

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Evaluate held-out samples in small batches."""
        self._pace.begin()
        found = Tally(0, 0.0, 0)
        for first, size in self._scored_at_once(start, count):
            found = found.plus(self._job.evaluate(state, first, size))
            self._pace.keep()
        return found

    def _scored_at_once(self, start: int, count: int) -> Iterator[tuple[int, int]]:
        stop = start + count
        for first in range(start, stop, self._scored):
            yield first, min(self._scored, stop - first)

    def _in_time(self, tell: Callable[[int], None]) -> Callable[[int], None]:
        """Wrap a bucket callback so that it first sleeps for the work done so far."""

        def told(bucket: int) -> None:
            self._pace.keep_computing()
            tell(bucket)

        return told


def _is_there(bucket: int) -> None:
    """Do nothing: the default ``needs`` callback, for a state that is already complete."""


class SlowEarlyJob(SlowJob):
    """A slowed-down wrapper that implements :class:`greedw_p2p.jobs.job.EarlyJob`."""

    def __init__(self, job: EarlyJob, pace: EmulatedPace, grain: int) -> None:
        """Throttle ``job`` with ``pace``."""
        super().__init__(job, pace, grain)
        self._early_job = job

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Write one bucket of the new state; this may be called during ``compute``."""
        self._pace.begin()
        self._early_job.apply_bucket(state, round_number, result, new_state, bucket)
        layout = self.layout.gradient
        self._pace.keep_applying(layout.buckets[bucket] / layout.elements)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] = _is_there,
    ) -> Tally:
        """Compute a share; request each state bucket only when the slower machine would."""
        self._pace.begin_samples(count)
        found = self._early_job.compute(
            state,
            round_number,
            start,
            count,
            gradient=gradient,
            ready=self._in_time(ready),
            needs=self._in_time(needs),
        )
        self._pace.computed()
        return found


class SlowWalkingJob(SlowJob):
    """A slowed-down wrapper that implements :class:`greedw_p2p.jobs.job.WalkingJob`."""

    def __init__(self, job: WalkingJob, pace: EmulatedPace, grain: int) -> None:
        """Throttle ``job`` with ``pace``."""
        super().__init__(job, pace, grain)
        self._walking_job = job

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Start a share in which each local step takes as long as on the slower machine."""

        def done() -> None:
            self._pace.keep_computing()
            step_done()

        self._walking_job.begin_share(samples, done)
