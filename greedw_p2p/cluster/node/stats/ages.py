"""The ages of published link measurements. Diagnostic only, and not part of the view."""

from collections.abc import Collection, Iterable

from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.table import LinkKey


class MeasurementAges:
    """The times at which this node first received, or last sampled, each link measurement.

    A measurement is republished only when it changes, so the time since receipt shows how long the
    value has been unchanged. Only the measuring node knows when it was last confirmed.
    """

    def __init__(self) -> None:
        self._received: dict[LinkKey, tuple[LinkCell, int]] = {}
        self._sampled_us: dict[LinkKey, int] = {}

    def record_received(self, cells: Iterable[LinkCell], now_us: int) -> None:
        """Record the receipt time of each cell that is newer than the known version."""
        for cell in cells:
            key = (cell.writer, cell.peer)
            known = self._received.get(key)
            if known is None or _version(known[0]) < _version(cell):
                self._received[key] = (cell, now_us)

    def record_sample(self, writer: NodeId, peer: NodeId, now_us: int) -> None:
        """Record that this node has just sampled one of its own links."""
        self._sampled_us[writer, peer] = now_us

    def age_us(self, cell: LinkCell, now_us: int) -> int | None:
        """Return the time since a cell was sampled or received, or None if it is unknown."""
        key = (cell.writer, cell.peer)
        known = self._received.get(key)
        if known is None:
            return None
        return now_us - max(known[1], self._sampled_us.get(key, 0))

    def discard(self, nodes: Collection[NodeId]) -> None:
        """Discard the records that involve the given former members."""
        for key in [key for key in self._received if key[0] in nodes or key[1] in nodes]:
            del self._received[key]
            self._sampled_us.pop(key, None)


def _version(cell: LinkCell) -> tuple[int, int]:
    return cell.incarnation, cell.version
