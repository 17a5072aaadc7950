"""The agreed view: what every node plans an entry from, folded from the log."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import cached_property
from operator import attrgetter
from typing import Annotated

import msgspec

from greedw_p2p.ids import Counter, EntryIndex, EntryIndexField, NodeId, NodeIdField
from greedw_p2p.jobs.spec import Grain, PlanStyle, Shares
from greedw_p2p.limits import ENTRY_LINKS_MAX, MESSAGE_ITEMS_MAX
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.record import Record, digest
from greedw_p2p.reduction.parts import FaultText

Percent = Annotated[int, msgspec.Meta(ge=0, le=100)]


Nanoseconds = Annotated[int, msgspec.Meta(ge=-(2**62), lt=2**62)]


class Speed(Record, frozen=True, order=True):
    """How fast a node computes, smoothed by the fold; the same integers on every node.

    ``unit_ns`` is nanoseconds per sample, at least 1; ``fixed_ns`` what a round costs before the
    first, with the time to apply the result of the one before. ``outliers`` counts the last reports
    in a row that were far slower, and ``outlier_ns`` is nanoseconds per sample of the newest of
    them, 0 where there are none.
    ``is_new`` tells that the figures are one report's alone.

    Of that speed the host lets greedw use ``allowed_percent``; 0 is a pause.

    These are the figures that plans go by, equal for nodes that cannot be told apart. What follows
    is the node's own: ``core_ns`` per sample and ``core_fixed_ns`` while it has a core, known from
    ``ran_us`` of such time; and ``crowding``, the microseconds that it waits for a core for each
    second in which it has one. ``least_ns`` is the ``core_ns`` that it can keep up at best when it
    trains alone, 0 before its first stretch.
    """

    node: NodeIdField
    unit_ns: Counter
    fixed_ns: Counter
    outlier_ns: Counter
    outliers: Counter
    allowed_percent: Percent = 100
    is_new: bool = False
    core_ns: Counter = 0
    core_fixed_ns: Counter = 0
    ran_us: Counter = 0
    crowding: Counter = 0
    least_ns: Counter = 0


class RoundReport(Record, frozen=True, order=True):
    """What a node tells of its last round; rides up with the reduce, comes back in the entry.

    ``units`` were computed in ``compute_us``; they are 0 where nothing was trained (the time of an
    evaluation says nothing about a round's). ``fixed_us`` of it would have gone by for no unit at
    all, as calibrated when the job was loaded; before that it takes ``apply_us`` here to apply the
    result of the round before, by the newest of them; ``correct`` of what was computed was right.
    ``wait_us`` is idle time for others, ``transfer_us`` from the end of the own computation to the
    last byte of the result, and ``sent_bytes`` went over bulk connections, all in the attempt
    before (0 in the first); ``round_us`` from the start of the newest training round to its commit
    (0 where the node took no part in it). ``is_finite`` is false where its loss or its gradients
    were not. ``allowed_percent`` is how much of its speed the host lets greedw use from now on.
    Of ``compute_us`` the worker waited ``waited_us`` for a core, and no other figure has any of it.

    Of a stretch, units and times are the means of its ``lone_rounds``. In a job's first reports,
    ``is_origin`` marks the node where the job was submitted. ``reserved`` is unused; it keeps its
    position because stored entries contain it.

    ``fault`` is that of the node's own tally. Only the root reads it; an entry's reports omit it.
    """

    node: NodeIdField
    units: Counter
    compute_us: Counter
    fixed_us: Counter
    wait_us: Counter
    transfer_us: Counter
    sent_bytes: Counter
    round_us: Counter = 0
    correct: Counter = 0
    is_finite: bool = True
    allowed_percent: Percent = 100
    apply_us: Counter = 0
    waited_us: Counter = 0
    lone_rounds: Counter = 0
    reserved: Counter = 0
    is_origin: bool = False
    fault: FaultText = ""

    @property
    def busy_us(self) -> int:
        """How long the node was at work for the round."""
        return self.compute_us + self.apply_us


class Edge(Record, frozen=True, order=True):
    """A node of a tree and its parent; the root is its own parent."""

    node: NodeIdField
    parent: NodeIdField


Rank = Annotated[int, msgspec.Meta(ge=0, lt=MESSAGE_ITEMS_MAX)]
"""A node's place among the nodes of a view or a plan, which are sorted."""


class Tree(Record, frozen=True):
    """A rooted spanning tree of some nodes, by rank: each one's parent; the root is its own.

    The nodes are those of the view or the plan that it belongs to, in their order; whoever asks
    for nodes brings them along.
    """

    parents: tuple[Rank, ...]

    def root_of(self, nodes: Sequence[NodeId]) -> NodeId:
        """Return the root."""
        return next(nodes[rank] for rank, parent in enumerate(self.parents) if rank == parent)

    def edges_of(self, nodes: Sequence[NodeId]) -> tuple[Edge, ...]:
        """Return an edge for each node, sorted by node."""
        pairs = zip(nodes, self.parents, strict=True)
        return tuple(Edge(node, nodes[parent]) for node, parent in pairs)

    def parent_of(self, nodes: Sequence[NodeId], node: NodeId) -> NodeId | None:
        """Return the parent of ``node``, None for the root."""
        rank = nodes.index(node)
        parent = self.parents[rank]
        return None if parent == rank else nodes[parent]

    def children_of(self, nodes: Sequence[NodeId], node: NodeId) -> tuple[NodeId, ...]:
        """Return the children in the order in which their sums are added."""
        above = nodes.index(node)
        pairs = enumerate(self.parents)
        return tuple(nodes[rank] for rank, parent in pairs if parent == above != rank)


class Stripe(Record, frozen=True):
    """A part of every bucket, and the trees that it travels along.

    It is ``weight`` of the sum of all stripes' weights of each bucket. ``up`` is the tree that it
    is summed along, ``down`` the one that the result is spread along, from the same root. Where
    links carry as much one way as the other, both are the same tree.
    """

    weight: Annotated[int, msgspec.Meta(ge=1, lt=2**32)]
    up: Tree
    down: Tree


class Traffic(Record, frozen=True):
    """What the rounds of the running job sum: bytes, 0 while none runs; and its plan style.

    ``grain`` is how many samples one node computes together; ``most_percent`` of a round's are the
    most that one node computes. ``shares`` says how they are shared out. Where one node may train
    alone, a round has ``alone_units`` samples, else that is 0; and ``fewer_units`` where some
    members may rest.
    """

    nbytes: Counter = 0
    style: PlanStyle = PlanStyle.AUTO
    grain: Grain = 1
    most_percent: Percent = 100
    shares: Shares = Shares.ADAPTIVE
    alone_units: Counter = 0
    fewer_units: Counter = 0

    @property
    def units(self) -> int:
        """Samples of a round where greedw chooses who trains, else 0."""
        return self.alone_units or self.fewer_units


class ViewDelta(Record, frozen=True):
    """What one entry adds to the view: measurements newer than the view's, and reports."""

    links: Annotated[tuple[LinkCell, ...], msgspec.Meta(max_length=ENTRY_LINKS_MAX)] = ()
    reports: Annotated[tuple[RoundReport, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)] = ()


class Group(Record, frozen=True):
    """Members that train together while the others rest, sorted; and the stripes among them."""

    nodes: tuple[NodeIdField, ...]
    stripes: tuple[Stripe, ...]

    @property
    def root(self) -> NodeId:
        """The root of the first stripe's trees."""
        return self.stripes[0].up.root_of(self.nodes)


class View(Record, frozen=True, dict=True):
    """The input of the plan of ``entry``: members, link costs, speeds, and decisions in force.

    All tuples are sorted, so that equal views have equal digests. ``speeds`` are the newest
    estimates, of nodes that have trained. ``basis`` are the speeds that shares follow, and
    ``next_basis`` those that the next round's will: they are replaced by ``speeds`` only for a
    clear gain, and so are ``stripes``, which were chosen for ``traffic``; the first is rooted where
    it prefers. ``since`` are the
    entries that brought the costs of ``links``, in the same order: of several words about one thing
    the newest counts.

    The node that trains ``alone`` is the next leader, None where all train together; ``surplus_ns``
    is what rounds took beyond expectation, as far as that was measured. Where only some members
    train together, they are the ``group``. ``sustained_percent`` is the round time of the job's
    first solo segment in percent of its prediction, 0 until then. ``lost_percent`` is the progress
    toward leaving the current execution mode; 100 or more permits a switch (``plan.mode``).
    """

    entry: EntryIndexField
    members: tuple[NodeIdField, ...]
    links: tuple[LinkCell, ...]
    since: tuple[EntryIndexField, ...]
    speeds: tuple[Speed, ...]
    basis: tuple[Speed, ...]
    next_basis: tuple[Speed, ...]
    traffic: Traffic
    stripes: tuple[Stripe, ...]
    alone: NodeIdField | None = None
    surplus_ns: Nanoseconds | None = None
    group: Group | None = None
    sustained_percent: Counter = 0
    lost_percent: Counter = 0

    def __post_init__(self) -> None:
        if list(self.members) != sorted(set(self.members)):
            raise ValueError("the members of a view are not sorted, or one is listed twice")
        if len(self.since) != len(self.links):
            raise ValueError("a view does not say of each of its links since when it holds")

    @property
    def root(self) -> NodeId:
        """The root of the first stripe's trees."""
        return self.tree.root_of(self.members)

    @property
    def resting(self) -> tuple[NodeId, ...]:
        """Members that take part in no round, because the others are sooner done without them."""
        if self.group is None or self.alone is not None:
            return ()
        return tuple(node for node in self.members if node not in self.group.nodes)

    def follows(self, index: EntryIndex, nodes: Iterable[NodeId]) -> bool:
        """Tell whether it is the view after an entry that leaves these members."""
        return self.entry == index + 1 and self.members == tuple(sorted(nodes))

    @cached_property
    def link_of(self) -> dict[tuple[NodeId, NodeId], LinkCell]:
        """The links by writer and peer."""
        return {(cell.writer, cell.peer): cell for cell in self.links}

    def written_by(self, writer: NodeId) -> tuple[LinkCell, ...]:
        """Return the links as one node measured them."""
        links, key = self.links, attrgetter("writer")
        return links[bisect_left(links, writer, key=key) : bisect_right(links, writer, key=key)]

    def digest(self) -> bytes:
        """Return the digest that every data stream of an attempt must name."""
        return self._digest

    @property
    def tree(self) -> Tree:
        """The tree that the first stripe is summed along."""
        return self.stripes[0].up

    @cached_property
    def derived(self) -> dict[str, object]:
        """What follows from the view alone, by name: kept to derive it once, but no part of it."""
        return {}

    @cached_property
    def _digest(self) -> bytes:
        return digest(self)
