"""Backpressure: a job waits until its final checkpoint and next kept state fit on the disks.

A *kept state* is the state after a step at which the script evaluates or saves. Its *writers* are
the participants of the round, or the solo trainer and its followers. Rules:

1. No attempt that can reach a kept step starts unless at least half of the writers report disk
   space for that state. A member that has not reported for the job has no space.
2. Followers may skip a state that the next segment has replaced, so a solo trainer must have space
   itself.
3. The wait has no time limit, and config entries continue during it.
4. The leader announces the wait in its heartbeats, so that all members report the same reason, and
   none replaces a leader that seems stalled.
5. No job trains while more than half of the writers report no space for its final checkpoint.
6. Only voters count towards these halves, because a machine's secondary nodes share its disk.
"""

from functools import lru_cache
from typing import Final

from greedw_p2p.cluster.log.entry import SEGMENT_ROUNDS_MAX
from greedw_p2p.cluster.membership.heartbeat import StorageReport
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.stats.plan_changes import NAMED_MAX
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.sizes import format_shortage
from greedw_p2p.wire.messages import Participants

REPORTED_AFTER_US: Final = 4 * TICK_US
"""Delay before the status shows the start or the end of a wait. It hides the wait for a job's first
storage reports, and the gap between the announcements of two leaders."""


class Backpressure:
    """Decides whether the next attempt waits for disk space, and describes the wait."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._position: tuple[JobId, int] | None = None
        self._was_waiting = False
        self._changed_us = context.now_us

    def applies_to(self, job: JobState) -> bool:
        """Return whether the job may have to wait; a cheap check before selecting the writers."""
        config = self._context.config
        members = () if config is None else config.ids
        return job.spec.script is not None or any(self._is_full(m, job.spec.id) for m in members)

    def shortage(
        self, job: JobState, writers: Participants, *, is_solo: bool
    ) -> tuple[NodeId, ...]:
        """Return the writers whose disks the next attempt waits for; empty if it may start."""
        spec, done, me = job.spec, job.next_round, self._context.id
        if job.evaluation_due:
            return ()
        kept = _next_kept_round(spec, done, SEGMENT_ROUNDS_MAX if is_solo else 1)
        if kept is None:
            full = [m.node for m in writers if self._is_full(m, spec.id)]
        else:
            full = [m.node for m in writers if not self._has_space(m, spec.id, kept)]
        config = self._context.config
        voters = [m.node for m in writers if config is None or m in config.voter_ids]
        is_blocked = 2 * sum(node in full for node in voters) > len(voters) or (
            is_solo and kept and me.node in full
        )
        return tuple(full) if is_blocked else ()

    def update_status(self) -> None:
        """Update ``Context.job_waits_for``. Called on every tick and after every commit."""
        context = self._context
        job = None if context.ledger is None else context.ledger.running_job
        position = None if job is None else (job.spec.id, job.next_round)
        nodes = context.announced_disk_shortage
        if position != self._position:
            context.job_waits_for = ""
        if (position, bool(nodes)) != (self._position, self._was_waiting):
            self._position, self._was_waiting = position, bool(nodes)
            self._changed_us = context.now_us
        if context.now_us - self._changed_us >= REPORTED_AFTER_US:
            names = sorted(map(self._describe, nodes))
            context.job_waits_for = f"disk space on {_join_names(names)}" if names else ""

    def _describe(self, node: NodeId) -> str:
        config, name = self._context.config, self._context.name_of(node)
        member = None if config is None else config.find(node)
        report = None if member is None else self._report_of(member.id)
        if report is None or not report.missing_bytes:
            return name
        return f"{name} ({format_shortage(report.missing_bytes)} more)"

    def _report_of(self, member: MemberId) -> StorageReport | None:
        if member == self._context.id:
            return self._context.storage
        peer = self._context.peers.get(member)
        return None if peer is None or peer.heartbeat is None else peer.heartbeat.storage

    def _is_full(self, member: MemberId, job: JobId) -> bool:
        report = self._report_of(member)
        return report is not None and (report.job, report.rounds_max) == (job, 0)

    def _has_space(self, member: MemberId, job: JobId, rounds_done: int) -> bool:
        report = self._report_of(member)
        if report is None or report.job != job:
            return False
        return report.rounds_max is None or rounds_done <= report.rounds_max


@lru_cache(4)  # called after every event during a wait
def _next_kept_round(spec: JobSpec, rounds_done: int, within: int) -> int | None:
    """Return the rounds done at the next kept step; None if it is over ``within`` rounds away."""
    if spec.script is None:
        return None
    rounds = range(rounds_done + 1, min(rounds_done + within, spec.rounds) + 1)
    return next(filter(spec.keeps_state_after, rounds), None)


def _join_names(names: list[str]) -> str:
    if len(names) > NAMED_MAX:
        names = [*names[:NAMED_MAX], f"{len(names) - NAMED_MAX} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
