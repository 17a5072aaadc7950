"""A slow processor: after each piece of real work a thread waits, in proportion to what it takes.

Nothing is left out and nothing is computed twice: a computation that takes 10 ms here takes 40 ms
at a slowdown of 4.

The nodes of a lab share the host's cores and caches, and so the same samples take now more and now
less time. On slow machines of their own they would not, and slowed down twenty times, a few
milliseconds of that would look like a machine whose speed changes with every round. So samples are
slowed down by what they cost when the job was loaded, and each node timed them again and again: the
least that any node has found counts for all. So is applying a result. Other work is slowed down by
the processor time that it takes, not by time on the clock.
"""

import time
from typing import Final

from greedw_daemon.emulation.conditions import LabPlace, job_number
from greedw_p2p.jobs.cost import JobCost

SLEEP_NS_MIN: Final = 500_000
"""Shorter waits are put together: each ends some 60 us late."""

LATE_NS_MAX: Final = 100_000
"""No more than this is made up for by other work: after a wait that ended 3 ms late on a busy host,
a machine would seem three times as fast for a round, and get most of the next one."""


class EmulatedPace:
    """Keeps one thread at the pace of a slower machine."""

    def __init__(self, place: LabPlace) -> None:
        """Begin now, in this place of a lab."""
        self._place = place
        self._job = 0
        self._worked_ns = time.thread_time_ns()
        self._owed_ns = 0.0
        self._expected_ns = 0.0
        self._passed_ns = 0.0
        self._samples_ns = 0
        self._strain = 1.0
        """How many times longer than expected the last samples took."""

    def load(self, job: str, cost: JobCost | None) -> None:
        """Go on with a job, and let the other nodes of the lab know what it was found to cost.

        Where no node has found that, it is slowed down by what it takes.
        """
        self._job = job_number(job)
        if cost is not None:
            self._place.conditions.set_cost(self._place.node, self._job, cost)

    def _cost(self) -> JobCost:
        return self._place.conditions.cost_of(self._job)

    def begin(self) -> None:
        """Work begins: what this thread did before does not count."""
        self._owed_ns = max(self._owed_ns, -LATE_NS_MAX)
        self._worked_ns = time.thread_time_ns()

    def begin_samples(self, samples: int) -> None:
        """Begin computing so many samples; ``computed`` ends that unless it is called off."""
        cost = self._cost()
        self._expected_ns = cost.of(samples) if cost.sample_ns else 0
        self._passed_ns, self._samples_ns = 0.0, 0
        self.begin()

    def keep(self) -> None:
        """Wait for as long as the work since the last call would take longer elsewhere."""
        self._wait_for(self._since_ns())

    def keep_applying(self, part: float) -> None:
        """Do so after applying this part of a result, from 0 to 1."""
        worked_ns = self._since_ns()
        apply_ns = self._cost().apply_ns
        self._wait_for(part * apply_ns if apply_ns else worked_ns)

    def keep_computing(self) -> None:
        """Do so in the middle of a computation of samples."""
        self._samples_ns += self._since_ns()
        self._pass(self._samples_ns / self._strain)

    def computed(self) -> None:
        """Wait for the rest at the end of a computation of samples."""
        self._samples_ns += self._since_ns()
        if self._expected_ns:
            self._strain = max(self._samples_ns / self._expected_ns, 1.0)
        self._pass(self._expected_ns or self._samples_ns)

    def _pass(self, until_ns: float) -> None:
        """Wait for what of the samples' cost has not been waited for until now."""
        until_ns = min(until_ns, self._expected_ns or until_ns)
        passed_ns, self._passed_ns = self._passed_ns, max(until_ns, self._passed_ns)
        self._wait_for(self._passed_ns - passed_ns)

    def _since_ns(self) -> int:
        now_ns = time.thread_time_ns()
        worked_ns, self._worked_ns = now_ns - self._worked_ns, now_ns
        return worked_ns

    def _wait_for(self, work_ns: float) -> None:
        """Wait for as long as so much work would take longer elsewhere."""
        self._owed_ns += work_ns * (self._place.slowdown - 1)
        if self._owed_ns >= SLEEP_NS_MIN:
            began_ns = time.monotonic_ns()
            time.sleep(self._owed_ns / 1e9)
            # A wait that lasted too long is made up for by the next one.
            self._owed_ns -= time.monotonic_ns() - began_ns
        self._worked_ns = time.thread_time_ns()
