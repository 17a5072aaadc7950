"""The heartbeat: what a node says of itself to every node it knows, and how often.

Each tick in a small cluster. In a larger one a node's heartbeats do not grow with the number of
its peers: each peer hears one every few ticks. Those who must know sooner still do:

1. Everybody, when the sender's condition has changed, or while it is catching up.
2. The leader, every tick: it plans the next round by what each node says.
"""

from typing import Annotated

import msgspec

from greedw_p2p.ids import (
    Counter,
    EntryIdField,
    EntryIndexField,
    MemberId,
    NodeId,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.limits import HEARTBEATS_PER_TICK, MEMBERS_MAX
from greedw_p2p.record import Record
from greedw_p2p.view import Percent


class Heartbeat(Record, frozen=True):
    """Sent to all known nodes: each tick, or every few ticks in a large cluster.

    ``committed`` and ``entry_id`` name the newest committed entry, ``state`` the digest of the job
    state after it (empty while it is not computed yet). ``capable`` says that the sender can take
    part in the next round of the running job: it has that state or is about to have it, and a
    worker. ``deaf`` lists nodes that the sender does not hear; ``hears_quorum`` whether it hears a
    quorum of its config both ways; ``newcomers`` who asks it to be let in. ``wants_in`` and
    ``leaving`` ask for admission and removal. ``progress`` grows while the sender's worker computes
    or its transfers move: it tells slow from stuck. ``pace_us`` is how fast rounds may follow each
    other for a sender that is catching up, 0 at any other. ``sent_us`` is the sender's clock;
    ``echo_us`` gives back the newest ``sent_us`` of the receiver and ``held_us`` how long ago that
    came in.

    While another node trains alone, no report says what the sender could do. So ``round_us`` is how
    long a round of the running job would take it, 0 if that is not known, and ``allowed_percent``
    how much of its speed its host gives. ``free_mib`` is how much memory a job could have there, 0
    if that is not known.
    """

    committed: EntryIndexField
    entry_id: EntryIdField
    state: StateDigestField
    capable: bool
    deaf: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    newcomers: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    hears_quorum: bool
    wants_in: bool
    leaving: bool
    progress: Counter
    pace_us: Counter
    sent_us: Counter
    echo_us: Counter
    held_us: Counter
    round_us: Counter = 0
    allowed_percent: Percent = 100
    free_mib: Counter = 0


def spacing_ticks(peers: int) -> int:
    """Return after how many ticks each of so many peers hears the next heartbeat."""
    return max(1, -(-peers // HEARTBEATS_PER_TICK))


class HeartbeatSchedule:
    """Whom a node's heartbeat goes to, tick by tick."""

    def __init__(self, me: NodeId) -> None:
        self._ticks = _turn_of(me)
        self._condition: tuple[bool, ...] = ()

    def due(
        self, heartbeat: Heartbeat, peers: tuple[MemberId, ...], leader: NodeId | None
    ) -> tuple[MemberId, ...]:
        """Return who of the connected peers hears this tick's heartbeat, in their order."""
        self._ticks += 1
        spacing = spacing_ticks(len(peers))
        condition = (heartbeat.capable, heartbeat.hears_quorum, heartbeat.leaving)
        is_news, self._condition = condition != self._condition, condition
        if spacing == 1 or is_news or heartbeat.wants_in or heartbeat.pace_us:
            return peers
        return tuple(
            peer
            for peer in peers
            if peer.node == leader or (self._ticks + _turn_of(peer.node)) % spacing == 0
        )


def _turn_of(node: NodeId) -> int:
    """Return a number that spreads the nodes over the ticks, the same wherever it is asked."""
    return int(node[-4:], 16)
