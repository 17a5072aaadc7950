"""The link table: all nodes' published measurements; the merge order does not matter."""

from collections.abc import Collection, Iterable
from typing import TypeAlias

from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import LinkCell

LinkKey: TypeAlias = tuple[NodeId, NodeId]
"""The (writer, peer) pair that identifies a cell."""


def _precedence(cell: LinkCell) -> tuple[int, ...]:
    """Return the sort key that orders the cells of one link.

    Two daemons that run on copies of one state directory can publish different cells with the same
    version. The measured values break that tie, so the order is total and the merge stays
    commutative.
    """
    values = (
        cell.latency,
        cell.cost,
        cell.sent_cost,
        cell.source,
        cell.sent_source,
        cell.is_unreachable,
    )
    return cell.incarnation, cell.version, *values


def _is_newer(cell: LinkCell, known: LinkCell | None) -> bool:
    # Usually the same object, because views take their cells from the table.
    return known is not cell and (known is None or _precedence(cell) > _precedence(known))


class LinkTable:
    """The newest cell of each directed link. A join semilattice: merge keeps the greater cell."""

    def __init__(self, cells: Iterable[LinkCell] = ()) -> None:
        self._cells_by_writer: dict[NodeId, dict[NodeId, LinkCell]] = {}
        """The cells, by writer and then by peer."""

        self._sorted: tuple[LinkCell, ...] | None = None
        self.merge(cells)

    def merge(self, cells: Iterable[LinkCell]) -> tuple[LinkCell, ...]:
        """Merge cells into the table and return those that changed it, sorted.

        Merging is commutative, associative and idempotent.
        """
        changed: dict[LinkKey, LinkCell] = {}
        writer, cells_by_peer = None, dict[NodeId, LinkCell]()
        for cell in cells:
            if cell.writer != writer:  # usually sorted by writer
                writer = cell.writer
                cells_by_peer = self._cells_by_writer.setdefault(writer, {})
            existing = cells_by_peer.get(cell.peer)
            if existing is not None and (
                existing is cell or _precedence(cell) <= _precedence(existing)
            ):
                continue
            cells_by_peer[cell.peer] = changed[cell.writer, cell.peer] = cell
        if changed:
            self._sorted = None
        return tuple(changed[key] for key in sorted(changed))

    def get(self, *, writer: NodeId, peer: NodeId) -> LinkCell | None:
        """Return ``writer``'s measurement of the link from ``peer``, or None."""
        return self._cells_by_writer.get(writer, {}).get(peer)

    def cells(self) -> tuple[LinkCell, ...]:
        """Return all cells, sorted by writer and peer."""
        if self._sorted is None:
            self._sorted = tuple(
                cell for writer in sorted(self._cells_by_writer) for cell in self.written_by(writer)
            )
        return self._sorted

    def written_by(self, writer: NodeId) -> tuple[LinkCell, ...]:
        """Return the cells that one node published, sorted by peer."""
        cells_by_peer = self._cells_by_writer.get(writer, {})
        return tuple(map(cells_by_peer.__getitem__, sorted(cells_by_peer)))

    def nodes(self) -> frozenset[NodeId]:
        """Return all nodes at either end of a measured link."""
        return frozenset(self._cells_by_writer).union(*self._cells_by_writer.values())

    def newer_than(
        self,
        links: Iterable[LinkCell],
        members: Collection[NodeId] | None = None,
        *,
        writer: NodeId | None = None,
    ) -> tuple[LinkCell, ...]:
        """Return the cells that are missing or older in ``links`` (a view's or a peer's cells).

        Args:
            links: the cells to compare with.
            members: if given, only cells between these nodes are considered.
            writer: if given, only this node's cells are considered.
        """
        cells = self.cells() if writer is None else self.written_by(writer)
        if cells == links:  # the case in nearly every round
            return ()
        if members is not None:
            member_set = frozenset(members)
            cells = tuple(
                [cell for cell in cells if cell.writer in member_set and cell.peer in member_set]
            )
        known = {(cell.writer, cell.peer): cell for cell in links}
        if not known:
            return cells
        return tuple(
            [cell for cell in cells if _is_newer(cell, known.get((cell.writer, cell.peer)))]
        )

    def discard(self, nodes: Collection[NodeId]) -> None:
        """Discard all cells of links to or from ``nodes``, which have left the cluster."""
        for writer, cells_by_peer in list(self._cells_by_writer.items()):
            kept = {peer: cell for peer, cell in cells_by_peer.items() if peer not in nodes}
            if writer in nodes or not kept:
                del self._cells_by_writer[writer]
            else:
                self._cells_by_writer[writer] = kept
        self._sorted = None
