"""The plan of an attempt: reduction trees, work assignment, and chunk and buffer sizes."""

from functools import cached_property

from greedw_p2p.ids import Counter, EntryIndexField, NodeId, NodeIdField
from greedw_p2p.plan.view import Stripe, Tree
from greedw_p2p.record import Record, digest
from greedw_p2p.reduction.parts import UnitRun


class Quota(Record, frozen=True, order=True):
    """A node's share of a round, in work units."""

    node: NodeIdField
    units: Counter


class NodeUnits(UnitRun, frozen=True):
    """A contiguous range of a round's work units, assigned to one node."""

    node: NodeIdField


class Plan(Record, frozen=True, dict=True):
    """The plan of one attempt of an entry.

    ``nodes`` are the participants, sorted. Stripe 0 is rooted at the leader and also carries the
    round's metrics. ``spans`` are sorted by start and cover the round's units exactly; in a first
    attempt each node has one. ``send_buffers`` gives, in the order of ``nodes``, the kernel send
    buffer in bytes of each of a node's bulk connections. ``predicted_ns`` is the time of one
    all-reduce under the view's costs, and ``bound_ns`` is the lower bound for any plan.
    """

    entry: EntryIndexField
    view_digest: bytes
    nodes: tuple[NodeIdField, ...]
    stripes: tuple[Stripe, ...]
    spans: tuple[NodeUnits, ...]
    chunk_bytes: Counter
    window_chunks: Counter
    send_buffers: tuple[Counter, ...]
    predicted_ns: Counter
    bound_ns: Counter

    @property
    def tree(self) -> Tree:
        """The reduce tree of the first stripe."""
        return self.stripes[0].up

    @property
    def root(self) -> NodeId:
        """The root of the first stripe's trees: the leader."""
        return self.tree.root_of(self.nodes)

    def send_buffer_of(self, node: NodeId) -> int:
        """Return the kernel send buffer, in bytes, of each of a node's bulk connections."""
        return self.send_buffers[self.nodes.index(node)]

    def edges(self) -> frozenset[tuple[NodeId, NodeId]]:
        """Return the node pairs that are adjacent in any tree, in both directions."""
        return self._edges

    @cached_property
    def _edges(self) -> frozenset[tuple[NodeId, NodeId]]:
        trees = [tree for stripe in self.stripes for tree in (stripe.up, stripe.down)]
        edges = [edge for tree in trees for edge in tree.edges_of(self.nodes)]
        pairs = [(edge.node, edge.parent) for edge in edges if edge.node != edge.parent]
        return frozenset(pairs) | frozenset((parent, node) for node, parent in pairs)

    def digest(self) -> bytes:
        """Return the digest that ``Start`` carries, to detect a plan mismatch immediately."""
        return self._digest

    @cached_property
    def _digest(self) -> bytes:
        return digest(self)

    def units_of(self, node: NodeId) -> int:
        """Return the number of work units assigned to a node."""
        return sum(span.units for span in self.spans if span.node == node)

    def spans_of(self, node: NodeId) -> tuple[NodeUnits, ...]:
        """Return a node's non-empty ranges of work units, sorted by start."""
        return tuple(span for span in self.spans if span.node == node and span.units)
