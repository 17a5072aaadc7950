"""State of one all-reduce attempt on a simulated host: its stripes and partial sums."""

from collections import deque
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import BeginAttempt
from greedw_p2p.ids import Ballot, EntryIndex, LineageId, NodeId, StateDigest
from greedw_p2p.reduction.attempt import StripeAttempt, StripeShape
from greedw_p2p.reduction.parts import MetricSums, SumMetadata, UnitRun
from greedw_p2p.testing.arithmetic import SIM_VALUES, Sums

AttemptKey = tuple[LineageId, EntryIndex, Ballot]
"""Identifier of an attempt. It includes the lineage, because two lineages can use the same entry
index and ballot."""

CHUNK_VALUES: Final = 2
"""Maximum number of values in a chunk."""

WINDOW_CHUNKS: Final = 2


@dataclass(frozen=True, slots=True)
class BulkItem:
    """A message on a tree edge: the values of a chunk, or a reduce or broadcast summary."""

    stripe: int
    is_result: bool
    content: Sums | SumMetadata | MetricSums


@dataclass(slots=True)
class SimStripe:
    """One stripe of an attempt on one host: its state machine, tree neighbors and chunks."""

    number: int
    machine: StripeAttempt
    up_parent: NodeId | None
    up_children: tuple[NodeId, ...]
    down_parent: NodeId | None
    down_children: tuple[NodeId, ...]
    chunks: list[tuple[int, int]]
    """Range [start, stop) of the values in each chunk."""

    slots: list[list[Sums]]
    inboxes: dict[NodeId, deque[BulkItem]] = field(default_factory=dict[NodeId, "deque[BulkItem]"])
    """Received items by neighbor. Each neighbor has one connection, even if it is in both trees."""

    ready_chunks: int = 0
    """Number of chunks of the local partial sum that are final."""

    outcome: tuple[MetricSums, SumMetadata | None] | None = None
    """The round's metrics and contributions, set once this stripe of the result is complete."""

    @property
    def neighbors(self) -> tuple[NodeId | None, ...]:
        """This host's parents and children in the reduce tree and the broadcast tree."""
        return (self.up_parent, *self.up_children, self.down_parent, *self.down_children)


@dataclass(slots=True)
class SimAttempt:
    """One all-reduce attempt on one host: its stripes and the vectors that they reduce."""

    attempt_spec: BeginAttempt
    stripes: list[SimStripe]
    base: StateDigest
    """The state on which the gradients must be computed."""

    own: list[int]
    result: list[int]
    """The result vector. Like ``own``, it is a region of the job's memory."""

    runs: tuple[UnitRun, ...] = ()
    """The samples that this host computed; empty until its share is finished."""

    @property
    def key(self) -> AttemptKey:
        """The identifier of this attempt."""
        return self.attempt_spec.lineage, self.attempt_spec.index, self.attempt_spec.ballot

    @property
    def incomplete_stripes(self) -> list[SimStripe]:
        """The stripes whose part of the result is still incomplete on this host."""
        return [stripe for stripe in self.stripes if stripe.outcome is None]

    def metrics(self) -> tuple[MetricSums, SumMetadata | None]:
        """Return the round's metrics from stripe 0, whose root is the leader."""
        outcome = self.stripes[0].outcome
        assert outcome is not None
        return outcome

    @classmethod
    def create(
        cls,
        node: NodeId,
        attempt_spec: BeginAttempt,
        base: StateDigest,
        own: list[int],
        result: list[int],
    ) -> "SimAttempt":
        """Create an attempt from its plan, for the state ``base`` and two memory regions."""
        values = SIM_VALUES if attempt_spec.kind is EntryKind.ROUND else 0
        bounds = (0, *accumulate(stripe.weight for stripe in attempt_spec.plan.stripes))
        stripes: list[SimStripe] = []
        for number in range(len(attempt_spec.plan.stripes)):
            start, stop = (values * bounds[n] // bounds[-1] for n in (number, number + 1))
            chunks = [(at, min(at + CHUNK_VALUES, stop)) for at in range(start, stop, CHUNK_VALUES)]
            if chunks or number == 0:
                stripes.append(_create_stripe(node, attempt_spec, number, chunks))
        return cls(attempt_spec, stripes, base, own if values else [], result if values else [])

    def stripe(self, number: int) -> SimStripe:
        """Return the stripe with the given number."""
        return next(stripe for stripe in self.stripes if stripe.number == number)

    def combine(self, stripe: SimStripe, chunk: int) -> None:
        """Add the children's partial sums to the local one for a chunk, in tree order."""
        start, stop = stripe.chunks[chunk]
        for position in range(start, stop):
            parts = (sums[chunk][position - start] for sums in stripe.slots)
            self.result[position] = self.own[position] + sum(parts)


def _create_stripe(
    node: NodeId, attempt_spec: BeginAttempt, number: int, chunks: list[tuple[int, int]]
) -> SimStripe:
    nodes, trees = attempt_spec.plan.nodes, attempt_spec.plan.stripes[number]
    up_children = trees.up.children_of(nodes, node)
    down_children = trees.down.children_of(nodes, node)
    shape = StripeShape(
        chunks=len(chunks),
        children=len(up_children),
        down_children=len(down_children),
        is_root=trees.up.root_of(nodes) == node,
        window_chunks=WINDOW_CHUNKS,
        participants=attempt_spec.participants,
        total_units=attempt_spec.stop - attempt_spec.start,
    )
    return SimStripe(
        number=number,
        machine=StripeAttempt(shape),
        up_parent=trees.up.parent_of(nodes, node),
        up_children=up_children,
        down_parent=trees.down.parent_of(nodes, node),
        down_children=down_children,
        chunks=chunks,
        slots=[[] for _ in up_children],
    )
