"""Graceful leave: the conditions under which a leaving node may stop.

A leaving member keeps voting and serving until its removal is committed and a quorum of the
remaining members knows that entry, so that the entry is not lost when the member stops. A cluster's
only machine stays while a reachable node is waiting for admission, because no other could admit
it. A restarted node whose previous incarnation is still a member stays until the others can
continue without it: if they are not a quorum, they need its proof that the previous incarnation is
dead.
"""

from collections.abc import Callable

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.peers import Peer
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply, Severity, Stopped
from greedw_p2p.cluster.node.lineage_state import is_quorum_visible, known_record
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.config import config_for_job
from greedw_p2p.ids import EntryIndex
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.costs.snapshots import transfer_allowance_us
from greedw_p2p.wire.messages import RequestFault

LEAVE_TIMEOUT_US = 15_000_000
"""Time that a user's leave request waits for a working leader before it is aborted."""

NON_MEMBER_LEAVE_TICKS = 4
"""Number of ticks for which a non-member announces its leave before it stops."""


class Departure:
    """State machine of this node's leave."""

    def __init__(self, context: Context, is_saving: Callable[[], bool]) -> None:
        self._context = context
        self._is_saving = is_saving
        self._request: int | None = None
        self._started_us = 0
        self._deadline_us = 0
        self._round_ended_us: int | None = None
        self._removal_index: EntryIndex | None = None
        self._stopped = False

    def begin(self, request: int | None) -> None:
        """Start leaving. ``tick`` stops the node as soon as that is safe."""
        context = self._context
        if self._request is not None and request is not None:
            context.out.emit(Reply(request, "this node is already leaving"))
            return
        self._request = request if self._request is None else self._request
        if not context.leaving:
            self._started_us, self._round_ended_us = context.now_us, None
        self._deadline_us = context.now_us + LEAVE_TIMEOUT_US
        context.leaving = True
        context.out.log(Severity.INFO, "leaving")

    def stuck_us(self, now_us: int) -> int:
        """Return the time that the leave has waited, excluding the wait for the current round.

        The time to apply the round to a large state, and to transfer that state, is excluded too,
        while the remaining members are reachable.
        """
        ledger = self._context.ledger
        allowance_us = transfer_allowance_us(self._context.state_bytes)
        if ledger is None or (ledger.running_job is None and not allowance_us):
            return now_us - self._started_us
        last_progress_us = self._deadline_us - LEAVE_TIMEOUT_US
        expected_us = (self._round_ended_us or last_progress_us) + allowance_us
        return now_us - min(last_progress_us, expected_us)

    def tick(self) -> None:
        """Stop the node if that is safe, or abort a leave request that has timed out."""
        context = self._context
        if not context.leaving or self._stopped:
            return
        if self._may_stop():
            self._stop()
        elif self._removal_index is not None:
            # Keep serving the removal entry to the remaining members. If they stay unreachable
            # until the deadline, they must get it from another node.
            if self._reaches_remaining_members():
                self._deadline_us = context.now_us + LEAVE_TIMEOUT_US
            elif context.now_us >= self._deadline_us:
                self._stop()
        elif context.can_serve_requests and self._reaches_remaining_members():
            # The removal follows once the current round has ended and the others have the job's
            # state.
            self._deadline_us = context.now_us + LEAVE_TIMEOUT_US
        elif self._request is not None and context.now_us >= self._deadline_us:
            self._abort(self._request)

    def committed(self, entry: Entry) -> None:
        """Record the end of the current round, and the entry that removes this node."""
        context = self._context
        if context.leaving and self._round_ended_us is None:
            self._round_ended_us = context.now_us
        if context.id in entry.config:
            # A new lineage may continue from before the removal.
            self._removal_index = None
        elif context.leaving and self._removal_index is None:
            self._removal_index = entry.index
            self._deadline_us = context.now_us + LEAVE_TIMEOUT_US

    def _may_stop(self) -> bool:
        context = self._context
        ledger = context.ledger
        if ledger is None:
            return not self._is_needed_for_recovery()
        if self._removal_index is None:
            if context.is_member:
                # The cluster stops with its only machine, so that member's state must be saved
                # first.
                is_last = ledger.config.has_only(context.id)
                is_awaited = bool(self._newcomers()) or self._is_needed_by_leaving_peer(ledger)
                return is_last and not self._is_saving() and not is_awaited
            # An entry that admits this node may be in flight. Stopping now would leave a dead
            # member in the config.
            has_waited = context.now_us >= self._started_us + NON_MEMBER_LEAVE_TICKS * TICK_US
            return has_waited and not self._is_needed_for_recovery()
        if ledger.index > self._removal_index:
            return True
        # All members may leave together, so the final heartbeat of a stopped peer counts too. Its
        # commit index must still be checked: a node that is admitted while partitioned, and never
        # learns of its admission, stops without knowing the entry.
        heartbeats = [
            (peer.member.id, peer.heartbeat or peer.leave_heartbeat) for peer in context.peers.all()
        ]
        return ledger.config.is_quorum(
            member for member, last in heartbeats if last and last.committed >= self._removal_index
        )

    def _is_needed_by_leaving_peer(self, ledger: Ledger) -> bool:
        """Return whether another leaving node still needs its removal entry from this node.

        No other node has that entry. The wait is limited to the timeout of a user's request.
        """
        return self._context.now_us < self._started_us + LEAVE_TIMEOUT_US and any(
            peer.heartbeat is not None
            and peer.heartbeat.leaving
            and peer.committed < ledger.index
            and self._context.peers.is_reachable(peer.member.id)
            for peer in self._context.peers.all()
        )

    def _newcomers(self) -> list[Peer]:
        """Return the future voters that request admission and are not suspected.

        This includes peers that do not receive this node's heartbeats and peers that are being
        pinged, because this node may have been suspended.
        """
        config = self._context.config
        return [
            peer
            for peer in self._context.peers.all()
            if (
                peer.heartbeat is not None
                and peer.heartbeat.requests_admission
                and not peer.is_suspected
                and not peer.member.is_secondary
            )
            and (config is None or peer.member.id not in config)
        ]

    def _is_needed_for_recovery(self) -> bool:
        """Return whether the others may need proof that this node's old incarnation is dead."""
        context = self._context
        record = known_record(context)
        is_in_config = record.config is not None and record.config.find(context.me.node) is not None
        return is_in_config and not is_quorum_visible(context)

    def _reaches_remaining_members(self) -> bool:
        """Return whether enough other nodes are reachable to continue without this node."""
        context = self._context
        config = context.config
        if config is None:
            return False
        if config.has_only(context.id):
            # The only machine waits for itself, or for a joining node that is admitted after the
            # current round. The time that other joining nodes need to fetch the job's state is
            # unknown.
            newcomers = self._newcomers()
            return not newcomers or any(
                peer.heartbeat is not None
                and peer.heartbeat.capable
                and context.peers.is_reachable(peer.member.id)
                for peer in newcomers
            )
        remaining = config.changed(removed=(context.id,))
        for_job = config_for_job(remaining, tuple(filter(context.job_excludes, remaining.nodes)))
        reachable = tuple(filter(context.peers.is_reachable, remaining.ids))
        return remaining.is_quorum(reachable) and for_job.is_quorum(reachable)

    def _abort(self, request: int) -> None:
        """Abort the leave, because no leader can remove this node or the others need it."""
        context = self._context
        leader = "unknown" if context.leader is None else context.name_of(context.leader.node)
        seconds = LEAVE_TIMEOUT_US // 1_000_000
        if not context.is_member:
            error = (
                "this node has restarted, and the other members are not a quorum without it. "
                f"They did not recover within {seconds} s, so it keeps running; greedw status "
                "lists the missing members"
            )
        else:
            error = self._abort_reason(leader, seconds)
        context.leaving = False
        context.out.log(Severity.WARNING, "leave given up", reason=error)
        context.out.emit(Reply(request, error, fault=RequestFault.UNREACHABLE))
        self._request = None

    def _abort_reason(self, leader: str, seconds: int) -> str:
        context = self._context
        if context.config is not None and context.config.has_only(context.id):
            names = ", ".join(context.name_of(peer.member.node) for peer in self._newcomers())
            return (
                f"only this node can admit the joining nodes ({names}), and they were not ready "
                f"within {seconds} s; leave after they have joined, or stop them first. This node "
                "stays a member"
            )
        return (
            (
                "the remaining members could not continue: too few of them were reachable for "
                f"{seconds} s; remove lost members with greedw evict first. This node stays a "
                "member"
            )
            if context.leader_has_quorum
            else (
                f"the leader ({leader}) has been unreachable or without a quorum for {seconds} s; "
                "this node stays a member"
            )
        )

    def _stop(self) -> None:
        self._stopped = True
        if self._request is not None:
            self._context.out.emit(Reply(self._request))
        self._context.out.emit(Stopped("left the cluster"))


def phase_of(entry: OpenEntry | None, ledger: Ledger | None) -> str:
    """Return a human-readable description of the node's current phase."""
    if ledger is None or entry is None:
        return "joining"
    job = ledger.running_job
    if job is None:
        return "idle"
    step = f"round {job.next_round + 1} of {job.spec.rounds}"
    if entry.attempt is None:
        return f"{step}, waiting to start"
    if not entry.attempt.finished:
        return f"{step}, compute and all-reduce"
    return f"{step}, consensus"
