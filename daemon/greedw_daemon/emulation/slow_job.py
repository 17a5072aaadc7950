"""A job as a slower machine would compute it: the same results, later.

A worker of a lab puts this around its job when it opens it, and needs to know no more of the lab.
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
"""Held-out samples between two waits. All at once would take a core from the other nodes for long,
and what is measured with that would be the host. A few dozen take no longer each than hundreds."""


def slowed(job: Job, spec: JobSpec, place: LabPlace, cost: JobCost | None) -> Job:
    """Return the job as slow as this place of a lab is, from now on and whenever that changes.

    ``cost`` is what the job was found to cost here, None where it was not timed.
    """
    pace = EmulatedPace(place)
    pace.load(spec.id, cost)
    if isinstance(job, EarlyJob):
        return SlowEarlyJob(job, pace, spec.grain)
    if isinstance(job, WalkingJob):
        return SlowWalkingJob(job, pace, spec.grain)
    return SlowJob(job, pace, spec.grain)


class SlowJob:
    """Implements :class:`greedw_p2p.jobs.job.Job` around another one."""

    def __init__(self, job: Job, pace: EmulatedPace, grain: int) -> None:
        """Keep ``job`` at ``pace``; its held-out samples are scored in multiples of ``grain``."""
        self._job = job
        self._pace = pace
        self._scored = -(-SCORED_AT_ONCE // grain) * grain

    @property
    def layout(self) -> JobLayout:
        """The sizes of sums and state."""
        return self._job.layout

    def warm(self) -> None:
        """Compile as fast as this machine can: a lab is to be there soon."""
        self._job.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the state before the first round, as fast as this machine can."""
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
        """Compute a share, each bucket of which is ready when the slower machine would have it."""
        self._pace.begin_samples(count)
        found = self._job.compute(
            state, round_number, start, count, gradient=gradient, ready=self._in_time(ready)
        )
        self._pace.computed()
        return found

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the state after a round."""
        self._pace.begin()
        self._job.apply(state, round_number, result, new_state)
        self._pace.keep_applying(1.0)

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Score held-out samples, a few at a time."""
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
        """Return what tells of a bucket once the samples' work so far has taken its time."""

        def told(bucket: int) -> None:
            self._pace.keep_computing()
            tell(bucket)

        return told


def _is_there(bucket: int) -> None:
    """Let a bucket of the state be read: nobody said that it may be missing."""


class SlowEarlyJob(SlowJob):
    """Implements :class:`greedw_p2p.jobs.job.EarlyJob` around another one."""

    def __init__(self, job: EarlyJob, pace: EmulatedPace, grain: int) -> None:
        """Keep ``job`` at ``pace``."""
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
        """Write one bucket of the state after a round, perhaps in the middle of ``compute``."""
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
        """Compute a share that also needs each bucket only when the slower machine would."""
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
    """Implements :class:`greedw_p2p.jobs.job.WalkingJob` around another one."""

    def __init__(self, job: WalkingJob, pace: EmulatedPace, grain: int) -> None:
        """Keep ``job`` at ``pace``."""
        super().__init__(job, pace, grain)
        self._walking_job = job

    def begin_share(self, samples: int, step_done: Callable[[], None]) -> None:
        """Begin a share each step of which takes as long as on the slower machine."""

        def done() -> None:
            self._pace.keep_computing()
            step_done()

        self._walking_job.begin_share(samples, done)
