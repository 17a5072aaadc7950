"""Emulation of a slow CPU: a thread sleeps after each piece of work, in proportion to its cost.

No work is repeated to add time. At a slowdown of 4, a computation that takes 10 ms on the host gets
30 ms of sleep and so takes 40 ms.

The nodes of a lab share the host's cores and caches, so the time for the same samples varies, which
it would not on separate slow machines. At a slowdown of 20, a few milliseconds of jitter would look
like a machine whose speed changes every round. The delays for computing samples and for applying a
result are therefore based on the cost measured when the job was loaded: each node times the work
repeatedly, and the minimum over all nodes is used. Other work is delayed in proportion to its CPU
time, not its wall-clock time.
"""

import time
from typing import Final

from greedw_daemon.emulation.conditions import LabNodeContext, job_hash
from greedw_p2p.compute.jobs.cost import JobCost

SLEEP_NS_MIN: Final = 500_000
"""Shorter sleeps are accumulated, because each sleep overshoots by about 60 us."""

OVERSLEEP_NS_MAX: Final = 100_000
"""Maximum oversleep that is subtracted from the sleep for the next piece of work.

Without this limit, after a sleep that ended 3 ms late on a busy host, a machine would appear three
times as fast for one round and get most of the next round's samples.
"""


class CpuSlowdown:
    """Throttles one thread to the speed of a slower machine."""

    def __init__(self, lab_node: LabNodeContext) -> None:
        """Start throttling the calling thread for the given lab node."""
        self._lab_node = lab_node
        self._job = 0
        self._round_units = 0
        self._straggler_slowdown = 1
        self._last_cpu_ns = time.thread_time_ns()
        self._sleep_debt_ns = 0.0
        self._expected_ns = 0.0
        self._delayed_work_ns = 0.0
        self._samples_cpu_ns = 0
        self._overrun_ratio = 1.0
        """The ratio of actual to expected CPU time of the last samples, at least 1."""

    def load(self, job: str, cost: JobCost | None, round_units: int = 0) -> None:
        """Switch to a job and share its measured cost with the other nodes of the lab.

        If no node has measured the cost, delays are based on the actual CPU time.
        """
        self._job = job_hash(job)
        self._round_units = round_units
        if cost is not None:
            self._lab_node.conditions.set_cost(self._lab_node.node, self._job, cost)

    def _cost(self) -> JobCost:
        return self._lab_node.conditions.cost_of(self._job)

    def _factor(self) -> float:
        """Return the time of the current work on the emulated machine, relative to the host."""
        factor = self._lab_node.slowdown * self._straggler_slowdown
        paced_ns = self._lab_node.conditions.pace_ns * self._round_units
        if not paced_ns:
            return factor
        cost = self._cost()
        host_ns = cost.duration_ns(self._round_units) + cost.apply_ns
        return max(factor * paced_ns / host_ns, 1.0) if host_ns else factor

    def begin(self) -> None:
        """Start a piece of work; the thread's earlier CPU time is not counted."""
        self._straggler_slowdown = 1
        self._sleep_debt_ns = max(self._sleep_debt_ns, -OVERSLEEP_NS_MAX)
        self._last_cpu_ns = time.thread_time_ns()

    def begin_samples(self, samples: int, round_number: int = 0) -> None:
        """Start computing ``samples`` samples; call ``end_samples`` at the end unless canceled."""
        cost = self._cost()
        self._expected_ns = cost.duration_ns(samples) if cost.sample_ns else 0
        self._delayed_work_ns, self._samples_cpu_ns = 0.0, 0
        self.begin()
        self._straggler_slowdown = self._lab_node.straggler_slowdown(round_number)

    def delay(self) -> None:
        """Sleep for the extra time that the slower machine needs for the latest work."""
        self._sleep_for_work(self._take_cpu_ns())

    def delay_apply(self) -> None:
        """Sleep after applying a result."""
        worked_ns = self._take_cpu_ns()
        self._sleep_for_work(self._cost().apply_ns or worked_ns)

    def delay_compute(self) -> None:
        """Sleep for the work done so far in the current computation of samples."""
        self._samples_cpu_ns += self._take_cpu_ns()
        self._apply_slowdown(self._samples_cpu_ns / self._overrun_ratio)

    def end_samples(self) -> None:
        """End a computation of samples, sleeping for the part of its delay not yet slept."""
        self._samples_cpu_ns += self._take_cpu_ns()
        if self._expected_ns:
            self._overrun_ratio = max(self._samples_cpu_ns / self._expected_ns, 1.0)
        self._apply_slowdown(self._expected_ns or self._samples_cpu_ns)

    def _apply_slowdown(self, total_work_ns: float) -> None:
        """Sleep so that the slowdown covers ``total_work_ns`` of work, counting earlier sleeps."""
        total_work_ns = min(total_work_ns, self._expected_ns or total_work_ns)
        previously_delayed_ns, self._delayed_work_ns = (
            self._delayed_work_ns,
            max(total_work_ns, self._delayed_work_ns),
        )
        self._sleep_for_work(self._delayed_work_ns - previously_delayed_ns)

    def _take_cpu_ns(self) -> int:
        now_ns = time.thread_time_ns()
        worked_ns, self._last_cpu_ns = now_ns - self._last_cpu_ns, now_ns
        return worked_ns

    def _sleep_for_work(self, work_ns: float) -> None:
        """Sleep for the extra time that ``work_ns`` of work takes on the slower machine."""
        self._sleep_debt_ns += work_ns * (self._factor() - 1)
        if self._sleep_debt_ns >= SLEEP_NS_MIN:
            started_ns = time.monotonic_ns()
            time.sleep(self._sleep_debt_ns / 1e9)
            # Oversleep is subtracted from the next sleep.
            self._sleep_debt_ns -= time.monotonic_ns() - started_ns
        self._last_cpu_ns = time.thread_time_ns()
