"""Finds the hosts on which a script fails at once, from the origin's own runs.

Rules:

1. Only runs with the same ``script`` are compared, so an edit of the source begins a new count.
2. A host is failing after ``FAILURES_MIN`` quick failures in a row. Placement avoids it only for
   a host that is not failing, so a script that fails everywhere excludes no host.
3. A run that succeeds, or fails only after a longer time, clears its host. If that host was
   failing or had only failures, the command was the likely cause, and all hosts are cleared.
4. Failures on an occupied GPU count only while it is occupied.
5. Failures do not count for a run that is submitted over ``MEMORY_S`` after the last one. They do
   count for the waiting runs of their own sweep, which would otherwise fail there one by one.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from greedw_p2p.cluster.whole_runs.records import HostDevice
from greedw_p2p.cluster.whole_runs.sent_run import HostTrial, SentPhase, SentRun
from greedw_p2p.ids import NodeId

FAILURES_MIN: Final = 2
"""One failure is often due to the run's own arguments."""

MEMORY_S: Final = 15 * 60


class FailingHosts:
    """The quick failures in a row of each script on each host."""

    def __init__(self, runs: Iterable[SentRun]) -> None:
        self._failures = defaultdict[bytes, dict[NodeId, list[HostTrial]]](dict)
        self._worked = defaultdict[bytes, set[NodeId]](set)
        self._running = defaultdict[bytes, set[NodeId | None]](set)
        trials: list[tuple[int, int, bytes, HostTrial]] = []
        for run in (run for run in runs if run.script):
            trials += ((one.ended_s, run.position, run.script, one) for one in run.trials)
            if run.phase is SentPhase.RUNNING:
                self._running[run.script].add(run.host)
        for _, _, script, trial in sorted(trials, key=lambda entry: entry[:2]):
            self._add(script, trial)

    def is_failing(self, run: SentRun, node: NodeId, device: HostDevice) -> bool:
        """Return whether a run is likely to fail at once on a host."""
        failures = self._failures[run.script].get(node, [])
        failures = [one for one in failures if device.other_bytes or not one.was_occupied]
        if len(failures) < FAILURES_MIN:
            return False
        return run.order.submission.started_s <= failures[-1].ended_s + MEMORY_S

    def works_elsewhere(self, run: SentRun, node: NodeId) -> bool:
        """Return whether the script has worked or runs on another host, without a failure since."""
        others = {*self._worked[run.script], *self._running[run.script]} - {node}
        return any(other not in self._failures[run.script] for other in others)

    def _add(self, script: bytes, trial: HostTrial) -> None:
        failures = self._failures[script]
        if trial.is_quick_failure:
            failures.setdefault(trial.host, []).append(trial)
            return
        count = len(failures.pop(trial.host, ()))
        if count >= FAILURES_MIN or (count and trial.host not in self._worked[script]):
            failures.clear()
        self._worked[script].add(trial.host)
