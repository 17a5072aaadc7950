"""A voter to which tests deliver messages that a correct cluster would not send."""

from dataclasses import dataclass

import msgspec

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import (
    NO_CONTENT,
    NO_STATE,
    EntryIndex,
    LineageId,
    MemberId,
)
from greedw_p2p.plan.view import View
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import (
    Accept,
    CatchUp,
    ControlMessage,
    Entries,
    Heartbeat,
)

SECOND_US = 1_000_000


@dataclass
class Voter:
    """A member that holds a round's result but has not received the round's ACCEPT."""

    node: Node
    me: MemberId
    leader: MemberId
    other: MemberId
    lineage: LineageId
    now_us: int
    accept: Accept

    def deliver(
        self, message: ControlMessage, sender: MemberId | None = None
    ) -> list[effects.Effect]:
        received = events.MessageReceived(sender or self.leader, self.lineage, message)
        return self.node.handle(received, self.now_us)

    @property
    def round(self) -> Entry:
        return self.accept.entry

    @property
    def job_before(self) -> JobState:
        job = self.round.job
        assert job is not None
        return msgspec.structs.replace(job, next_round=job.next_round - 1)

    @property
    def view(self) -> View:
        """The view from which the round is planned."""
        newest = answers(self.deliver(CatchUp(EntryIndex(0), newest_only=True)), Entries)[0]
        assert isinstance(newest, Entries)
        assert newest.from_view is not None
        return newest.from_view

    def deliver_accept(self, **changes: object) -> list[effects.Effect]:
        """Deliver the round's ACCEPT with the given entry fields changed."""
        entry = msgspec.structs.replace(self.round, **changes)
        return self.deliver(msgspec.structs.replace(self.accept, entry=entry))

    def config_entry(self) -> Entry:
        """Return an entry that removes the other member instead of training."""
        entry = self.round
        return msgspec.structs.replace(
            entry,
            kind=EntryKind.CONFIG,
            result=NO_CONTENT,
            outcome=None,
            contributions=(),
            job=self.job_before,
            leader=self.leader.node,
            config=entry.config.changed(removed=(self.other,)),
        )


def answers(emitted: list[effects.Effect], kind: type) -> list[object]:
    return [e.message for e in emitted if isinstance(e, Send) and isinstance(e.message, kind)]


def heartbeat(voter: Voter) -> Heartbeat:
    """Return the heartbeat of a member at the voter's log position that cannot compute."""
    return Heartbeat(
        committed=EntryIndex(voter.round.index - 1),
        entry_id=voter.round.previous,
        state=NO_STATE,
        capable=False,
        unreachable=(),
        newcomers=(),
        reaches_quorum=True,
        requests_admission=False,
        leaving=False,
        progress=0,
        reserved=0,
        sent_us=voter.now_us,
        echo_us=0,
        echo_delay_us=0,
    )


def waiting_voter() -> Voter:
    """Return a member that is about to be asked to accept a round."""
    cluster = SimCluster.formed(3, seed=12)
    kept: list[tuple[SimHost, Send]] = []

    def keep(host: SimHost, send: Send) -> bool:
        message = send.message
        if not kept and isinstance(message, Accept) and message.entry.kind is EntryKind.ROUND:
            kept.append((host, send))
        return bool(kept) and send.to == kept[0][1].to

    cluster.loses = keep
    cluster.submit(0)
    cluster.run_until(lambda: bool(kept), within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US // 10)
    leader, send = kept[0]
    target = next(host for host in cluster.hosts if host.member.id == send.to)
    other = next(host for host in cluster.hosts if host not in (leader, target))
    assert target.node is not None
    assert isinstance(send.message, Accept)
    ids = (target.member.id, leader.member.id, other.member.id)
    return Voter(target.node, *ids, target.node.lineage, cluster.agenda.now_us, send.message)
