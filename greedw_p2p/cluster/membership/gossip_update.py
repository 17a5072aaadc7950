"""The gossip update: the liveness of one incarnation of a node."""

from enum import IntEnum

from greedw_p2p.config import Member
from greedw_p2p.ids import Counter
from greedw_p2p.record import Record


class Liveness(IntEnum):
    """The gossiped state of an incarnation, in order of increasing precedence."""

    ALIVE = 0
    SUSPECT = 1
    LEFT = 2


class GossipUpdate(Record, frozen=True):
    """The liveness of one incarnation; ``version`` counts the suspicions that it has refuted."""

    member: Member
    version: Counter
    liveness: Liveness
