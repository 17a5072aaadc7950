"""Departure: how a node leaves, and when it may stop.

A member that leaves keeps voting and serving until its removal is committed and a quorum of those
who stay know it; only then does it stop, so that nobody is left without the entry that removed it.
The only member stays while others that it hears wait to be admitted: nobody else could let them in.
A node that has restarted, and whose former life is a member still, stays until the others can go on
without it: where they are no quorum, they need its word that the former life is over.
"""

from collections.abc import Callable

from greedw_p2p.ids import EntryIndex
from greedw_p2p.limits import TICK_US
from greedw_p2p.log.entry import Entry
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.membership.peers import Peer
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Reply, Severity, Stopped
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.node.standing import known_record, quorum_is_in_sight
from greedw_p2p.wire.messages import RequestFault

LEAVE_WITHIN_US = 15_000_000
"""How long a user's wish to leave waits for a leader that can act, before it is given up."""

OUTSIDE_TICKS = 4
"""How long a node that is no member says that it leaves before it stops."""


class Departure:
    """This node's way out."""

    def __init__(self, context: Context, is_saving: Callable[[], bool]) -> None:
        self._context = context
        self._is_saving = is_saving
        self._request: int | None = None
        self._begun_us = 0
        self._deadline_us = 0
        self._round_over_us: int | None = None
        self._removed_at: EntryIndex | None = None
        self._stopped = False

    def begin(self, request: int | None) -> None:
        """Start to leave; ``tick`` stops the node when it may go."""
        context = self._context
        if self._request is not None and request is not None:
            context.out.emit(Reply(request, "this node is leaving already"))
            return
        self._request = request if self._request is None else self._request
        if not context.leaving:
            self._begun_us, self._round_over_us = context.now_us, None
        self._deadline_us = context.now_us + LEAVE_WITHIN_US
        context.leaving = True
        context.out.note(Severity.INFO, "leaving")

    def stuck_us(self, now_us: int) -> int:
        """Return for how long this node's leave has waited for more than the round in progress."""
        ledger = self._context.ledger
        if ledger is None or ledger.running_job is None:
            return now_us - self._begun_us
        could_us = self._deadline_us - LEAVE_WITHIN_US
        return now_us - min(could_us, self._round_over_us or could_us)

    def tick(self) -> None:
        """Stop when it is time; give up a request that nobody answers."""
        context = self._context
        if not context.leaving or self._stopped:
            return
        if self._may_stop():
            self._stop()
        elif self._removed_at is not None:
            # Those who stay should learn of it from here; whoever is not heard for so long will
            # have to learn it elsewhere.
            if self._hears_who_stays():
                self._deadline_us = context.now_us + LEAVE_WITHIN_US
            elif context.now_us >= self._deadline_us:
                self._stop()
        elif context.leader_will_act and self._hears_who_stays():
            # It comes when the round in progress has ended, and the others have the job's state.
            self._deadline_us = context.now_us + LEAVE_WITHIN_US
        elif self._request is not None and context.now_us >= self._deadline_us:
            self._give_up(self._request)

    def committed(self, entry: Entry) -> None:
        """Note the entry that removed this node."""
        context = self._context
        if context.leaving and self._round_over_us is None:
            self._round_over_us = context.now_us
        if context.id in entry.config:
            # Of a lineage that goes on from before the removal.
            self._removed_at = None
        elif context.leaving and self._removed_at is None:
            self._removed_at = entry.index
            self._deadline_us = context.now_us + LEAVE_WITHIN_US

    def _may_stop(self) -> bool:
        context = self._context
        ledger = context.ledger
        if ledger is None:
            return not self._is_needed()
        if self._removed_at is None:
            if context.is_member:
                # Nobody goes on without the only member: what it has computed is not to be lost.
                is_last = len(ledger.config.members) == 1
                is_awaited = bool(self._newcomers()) or self._is_awaited(ledger)
                return is_last and not self._is_saving() and not is_awaited
            # The entry that admits it may be on its way: as a dead member it would be missed.
            waited = context.now_us >= self._begun_us + OUTSIDE_TICKS * TICK_US
            return waited and not self._is_needed()
        if ledger.index > self._removed_at:
            return True
        # All may leave together: what one that has gone itself said in the end holds. It need not
        # have known: who is admitted while it is away, and does not learn it, just goes.
        told = [(peer.member.id, peer.heartbeat or peer.farewell) for peer in context.peers.all()]
        return ledger.config.is_quorum(
            member for member, last in told if last and last.committed >= self._removed_at
        )

    def _is_awaited(self, ledger: Ledger) -> bool:
        """Tell whether somebody who leaves too does not know yet that it is out: nobody else does.

        Not for longer than a user waits.
        """
        return self._context.now_us < self._begun_us + LEAVE_WITHIN_US and any(
            peer.heartbeat is not None
            and peer.heartbeat.leaving
            and peer.committed < ledger.index
            and self._context.peers.is_reachable(peer.member.id)
            for peer in self._context.peers.all()
        )

    def _newcomers(self) -> list[Peer]:
        """Return who waits to be admitted, as far as it is heard.

        Also those that do not hear this node, or are asked whether they live: it may have slept.
        """
        config = self._context.config
        return [
            peer
            for peer in self._context.peers.all()
            if (peer.heartbeat is not None and peer.heartbeat.wants_in and not peer.silent)
            and (config is None or peer.member.id not in config)
        ]

    def _is_needed(self) -> bool:
        """Tell whether the others may need the word of this life that a former one is over."""
        context = self._context
        record = known_record(context)
        named = record.config is not None and record.config.find(context.me.node) is not None
        return named and not quorum_is_in_sight(context)

    def _hears_who_stays(self) -> bool:
        """Tell whether enough of the others are heard to go on without this node."""
        context = self._context
        config = context.config
        if config is None:
            return False
        if config.ids == (context.id,):
            # It waits for nobody but itself, or for who gets in when the round in progress has
            # ended. How long the others need for the job's state nobody knows.
            newcomers = self._newcomers()
            return not newcomers or any(
                peer.heartbeat is not None
                and peer.heartbeat.capable
                and context.peers.is_reachable(peer.member.id)
                for peer in newcomers
            )
        stays = config.changed(removed=(context.id,))
        return stays.is_quorum(m for m in stays.ids if context.peers.is_reachable(m))

    def _give_up(self, request: int) -> None:
        """Stay: nobody is there to take this node out, or they need it."""
        context = self._context
        leader = "unknown" if context.leader is None else context.name_of(context.leader.node)
        seconds = LEAVE_WITHIN_US // 1_000_000
        if not context.is_member:
            error = (
                "this node has restarted, and the others are no quorum: they need it to go on, and "
                f"did not within {seconds} s. It stays; greedw status says who is missing"
            )
        else:
            error = self._why_member_stays(leader, seconds)
        context.leaving = False
        context.out.note(Severity.WARNING, "leave given up", reason=error)
        context.out.emit(Reply(request, error, fault=RequestFault.UNREACHABLE))
        self._request = None

    def _why_member_stays(self, leader: str, seconds: int) -> str:
        context = self._context
        if context.config is not None and context.config.ids == (context.id,):
            names = ", ".join(context.name_of(peer.member.node) for peer in self._newcomers())
            return (
                f"only this node can admit who waits for it ({names}), and they were not ready "
                f"within {seconds} s; leave when they are members, or stop them first. This node "
                "stays a member"
            )
        return (
            f"those who would stay could not go on: too few of them were reachable for {seconds} "
            "s; remove who is gone with greedw evict first. This node stays a member"
            if context.leader_acts
            else f"the leader ({leader}) is not reachable, or reaches no quorum, for {seconds} s; "
            "this node stays a member"
        )

    def _stop(self) -> None:
        self._stopped = True
        if self._request is not None:
            self._context.out.emit(Reply(self._request))
        self._context.out.emit(Stopped("left the cluster"))


def phase_of(entry: OpenEntry | None, ledger: Ledger | None) -> str:
    """Return what a node is doing, for the log and for people."""
    if ledger is None or entry is None:
        return "joining"
    job = ledger.running_job
    if job is None:
        return "idle"
    step = f"round {job.next_round + 1} of {job.spec.rounds}"
    if entry.attempt is None:
        return f"{step}, waiting for its start"
    if not entry.attempt.finished:
        return f"{step}, compute and all-reduce"
    return f"{step}, agreement"
