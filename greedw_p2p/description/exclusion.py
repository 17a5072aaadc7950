"""The nodes that a run's user keeps out of it."""

from collections.abc import Iterable

from greedw_p2p.ids import NodeId
from greedw_p2p.record import Record


class Exclusion(Record, frozen=True):
    """Contains the ``listed`` nodes. If any are ``named``, it also contains all others.

    A list of the others would lack the machines that join the cluster later.
    """

    listed: tuple[NodeId, ...] = ()
    named: tuple[NodeId, ...] = ()

    def __contains__(self, node: object) -> bool:
        return node in self.listed or (bool(self.named) and node not in self.named)

    def among(self, nodes: Iterable[NodeId]) -> tuple[NodeId, ...]:
        """Return the listed nodes, and those of ``nodes`` that are excluded as not named."""
        return tuple(dict.fromkeys((*self.listed, *filter(self.__contains__, nodes))))
