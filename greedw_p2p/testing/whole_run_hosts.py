"""The placement rules that the simulator of whole runs checks, from its own account of events."""

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from greedw_p2p.cluster.whole_runs.failing_hosts import FAILURES_MIN, MEMORY_S
from greedw_p2p.cluster.whole_runs.placement import KnownHosts
from greedw_p2p.cluster.whole_runs.records import AttemptOutcome, Goal
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase, SentRun
from greedw_p2p.ids import NodeId

SOUND_SCRIPT: Final = b"sound"
"""Fails at once only on a defective host, or on an occupied GPU."""

BROKEN_SCRIPT: Final = b"broken"
"""Fails at once on every host."""


class HostOracle:
    """One origin's experience with the sound script.

    It states only the clear cases: the failures that must make the origin avoid a host, and those
    that may do so.
    """

    def __init__(self) -> None:
        self._certain = defaultdict[NodeId, list[int]](list)
        self._possible = defaultdict[NodeId, list[int]](list)

    def note_end(
        self, node: NodeId, outcome: AttemptOutcome, now_s: int, hosts: KnownHosts
    ) -> None:
        """Count an outcome that the origin has stored."""
        if not outcome.is_quick_failure:
            self.doubt_failures(node)
            self._possible[node].clear()
            return
        self._possible[node].append(now_s)
        if not hosts[node].report.device.other_bytes:
            self._certain[node].append(now_s)

    def doubt_failures(self, node: NodeId) -> None:
        """Note that a run has worked on a host, even if the origin could not store that."""
        if self._possible[node]:
            self._certain.clear()

    def may_avoid(self, run: SentRun, node: NodeId) -> bool:
        """Return whether failures can explain that a run does not go to a host."""
        return run.script == BROKEN_SCRIPT or _are_recent(self._possible[node], run)

    def groundless_skip(self, run: SentRun, hosts: KnownHosts, doubtful: Collection[NodeId]) -> str:
        """Describe a free GPU that a new offer has skipped without recent failures."""
        avoidable = [
            node
            for node, host in hosts.items()
            if host.report.device.other_bytes or self.may_avoid(run, node) or node in doubtful
        ]
        has_no_ground = len(run.placement.notes) > len(avoidable)  # each skipped host has a note
        return f"{run.id} skips a host whose failures are over" * has_no_ground

    def misplacement(self, run: SentRun, hosts: KnownHosts, doubtful: Collection[NodeId]) -> str:
        """Describe a run that waits on a bad host beside a good one that is not ``doubtful``."""
        is_waiting = SentPhase.OFFERED <= run.phase <= SentPhase.QUEUED
        can_move = run.order.goal is Goal.RUN and not (run.choice.named or run.home)
        if not (is_waiting and can_move) or run.host not in hosts or run.script != SOUND_SCRIPT:
            return ""
        assert run.host is not None, "a waiting run has a host"
        free = [node for node, host in hosts.items() if not host.report.device.other_bytes]
        if all(node in doubtful or self._possible[node] for node in free):
            return ""
        if run.host not in free:
            return f"{run.id} waits for an occupied GPU beside a free one"
        if _are_recent(self._certain[run.host], run):
            return f"{run.id} waits on a failing host beside one without failures"
        return ""


def _are_recent(failures_s: list[int], run: SentRun) -> bool:
    if len(failures_s) < FAILURES_MIN:
        return False
    return run.order.submission.started_s <= failures_s[-1] + MEMORY_S
