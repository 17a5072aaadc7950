"""Identifiers of nodes, incarnations, log entries and ballots.

Node, cluster and lineage ids are lower-case hexadecimal strings, so string comparison gives the
same total order on every node. Plain types such as ``NodeId`` are for function signatures; the
``...Field`` variants add the constraints that a value received from a peer must satisfy.
"""

import re
from typing import Annotated, Final, NewType

import msgspec

from greedw_p2p.record import Record

NodeId = NewType("NodeId", str)
"""A node's id, stored in its state directory: 32 hexadecimal digits."""

Incarnation = NewType("Incarnation", int)
"""The number of one run of a node's process, starting at 1.

It is incremented and synced to disk before the process sends its first message.
"""

ClusterId = NewType("ClusterId", str)
LineageId = NewType("LineageId", str)
"""The id of one history of the log. Recovery from the loss of a quorum starts a new lineage."""

JobId = NewType("JobId", str)
EntryIndex = NewType("EntryIndex", int)
EntryId = NewType("EntryId", bytes)
"""Digest of a whole entry, 16 bytes; ``NO_ENTRY`` before the first entry."""

StateDigest = NewType("StateDigest", bytes)
"""Digest of a job's whole replicated state, 16 bytes; empty if there is no job state."""

ContentDigest = NewType("ContentDigest", bytes)
"""Digest of a result's bytes, 16 bytes; empty if the entry has no result."""

NO_ENTRY: Final = EntryId(b"")
NO_STATE: Final = StateDigest(b"")
NO_CONTENT: Final = ContentDigest(b"")

_HEX_PATTERN: Final = r"^[0-9a-f]{32}\Z"
_HEX_ID = msgspec.Meta(pattern=_HEX_PATTERN)
_COUNTER = msgspec.Meta(ge=0, lt=2**62)

NodeIdField = Annotated[NodeId, _HEX_ID]
ClusterIdField = Annotated[ClusterId, _HEX_ID]
LineageIdField = Annotated[LineageId, _HEX_ID]
IncarnationField = Annotated[Incarnation, msgspec.Meta(ge=1, lt=2**62)]
JobIdField = Annotated[JobId, msgspec.Meta(pattern=r"^[0-9a-z-]{1,40}\Z")]
EntryIndexField = Annotated[EntryIndex, _COUNTER]
EntryIdField = Annotated[EntryId, msgspec.Meta(max_length=16)]
StateDigestField = Annotated[StateDigest, msgspec.Meta(max_length=16)]
ContentDigestField = Annotated[ContentDigest, msgspec.Meta(max_length=16)]
Counter = Annotated[int, _COUNTER]
"""A non-negative integer below 2**62, so that the sum of a few fits in 64 bits."""


def is_node_id(text: str) -> bool:
    """Return whether ``text`` has the format of a node id."""
    return re.match(_HEX_PATTERN, text) is not None


class MemberId(Record, frozen=True, order=True):
    """One incarnation of one node. Votes and attempts always refer to members, not nodes."""

    node: NodeIdField
    incarnation: IncarnationField


class Ballot(Record, frozen=True, order=True):
    """A Paxos ballot for one entry, ordered by number and then by owner.

    Number 0 belongs to the leader named by the previous entry and skips the prepare phase.
    """

    number: Counter
    owner: NodeIdField


def short(identifier: str | bytes) -> str:
    """Return the first eight hexadecimal digits, for display."""
    return identifier.hex()[:8] if isinstance(identifier, bytes) else identifier[:8]
