"""Link cells: a node's published measurement of an incoming link or of its own capacity."""

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter, IncarnationField, NodeIdField
from greedw_p2p.record import Record

CODE_UNKNOWN: Final = -1
"""The code of a value that is not measured yet. The planner assumes an optimistic default."""

COST_CODE_MAX: Final = 800
LATENCY_CODE_MAX: Final = 200

CostCode = Annotated[int, msgspec.Meta(ge=CODE_UNKNOWN, le=COST_CODE_MAX)]
"""A cost on the logarithmic scale of ``links.scale``: 32 steps per doubling, about 2.2 % each."""

LatencyCode = Annotated[int, msgspec.Meta(ge=CODE_UNKNOWN, le=LATENCY_CODE_MAX)]
"""A latency on the logarithmic scale of ``links.scale``: 8 steps per doubling, about 9 % each."""


class Source(IntEnum):
    """The source of a published cost."""

    NONE = 0
    """Nothing was measured."""
    PROBE = 1
    """Dedicated probes."""
    TRAFFIC = 2
    """A link check after slow traffic: the bottleneck was this link, or this node's capacity."""
    AT_LEAST = 3
    """Transfers with another bottleneck: a lower bound of the bandwidth."""


class LinkCell(Record, frozen=True, order=True):
    """A measurement by ``writer`` of the directed link ``peer`` -> ``writer``, or of itself.

    Only ``writer`` changes its cells, and it increments ``version`` within its ``incarnation`` each
    time. Of two cells for one link, the one with the higher (incarnation, version) wins. The
    receiver is the writer because only the receiving end sees when bytes arrive. ``latency``
    encodes half the minimum round-trip time in microseconds, and ``cost`` encodes nanoseconds per
    MiB.

    If ``peer`` equals ``writer``, the cell describes the node: ``cost`` is its total download
    capacity, ``sent_cost`` is its total upload capacity, and there is no latency. Cells of links
    have no ``sent_cost``. ``source`` and ``sent_source`` give the source of each cost.

    ``is_unreachable`` marks an unreachable pair: both nodes are up, but they cannot connect. The
    costs then date from when they last could. In a node's own cell, the flag means that the node
    can dial out but cannot be dialed.
    """

    writer: NodeIdField
    peer: NodeIdField
    incarnation: IncarnationField
    version: Counter
    latency: LatencyCode
    cost: CostCode
    sent_cost: CostCode = CODE_UNKNOWN
    source: Source = Source.NONE
    sent_source: Source = Source.NONE
    is_unreachable: bool = False

    @property
    def is_node_cell(self) -> bool:
        """Whether the cell describes the writer's own capacity rather than a link."""
        return self.writer == self.peer
