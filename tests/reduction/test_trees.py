"""One stripe of an attempt on all nodes, run over simulated queues in random order."""

import pickle
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.reduction.attempt import (
    Action,
    AttemptPhase,
    ChildChunkArrived,
    ChildFinished,
    Event,
    Finish,
    OwnChunksReady,
    OwnFinished,
    Reduce,
    ResultChunkArrived,
    ResultFinished,
    ResumeChild,
    SendDown,
    SendPartSummary,
    SendResultSummary,
    StripeAttempt,
    StripeShape,
)
from greedw_p2p.reduction.parts import Contribution, MetricSums, SumMetadata

Vector = NDArray[np.float32]
CHUNK = 3
"""Number of elements in a simulated chunk."""


def member(number: int) -> MemberId:
    return MemberId(NodeId(f"{number:032x}"), Incarnation(1))


def metrics_of(number: int) -> MetricSums:
    return MetricSums(samples=number + 1, loss_sum=0.1 * (number + 1), correct=number)


Frame = Vector | SumMetadata | MetricSums


@dataclass
class SimNode:
    """A node's state machine, its buffers, and its position in both trees."""

    number: int
    up_parent: int | None
    up_children: list[int]
    down_parent: int | None
    down_children: list[int]
    shape: StripeShape
    own: Vector
    machine: StripeAttempt = field(init=False)
    result: Vector = field(init=False)
    slots: list[list[Vector | None]] = field(init=False)
    own_ready: int = 0
    own_done: bool = False
    sent_up: int = 0
    returned: int = 0
    finish: Finish | None = None

    def __post_init__(self) -> None:
        self.machine = StripeAttempt(self.shape)
        self.result = np.full_like(self.own, np.nan)
        self.slots = [[None] * self.shape.receive_slots for _ in self.up_children]


class SimTree:
    """Nodes 0..n-1 with node 0 as the root. Each step is one that real I/O could cause.

    ``wires`` holds the frames in flight, keyed by sender and receiver. Both trees share one queue,
    as they do when they share a connection.
    """

    def __init__(
        self,
        up: Sequence[int],
        down: Sequence[int],
        *,
        chunks: int,
        window: int,
        slots: int,
        units: list[int],
        seed: int = 0,
    ) -> None:
        count = len(up) + 1
        rng = np.random.default_rng(seed)
        self.chunks, self.window, self.divisor = chunks, window, np.float32(sum(units) or 1)
        self.starts = [sum(units[:number]) for number in range(count)]
        self.units = units
        self.wires: dict[tuple[int, int], deque[Frame]] = {}
        self.nodes: list[SimNode] = []
        up_parents, down_parents = (None, *up), (None, *down)
        for number in range(count):
            up_children = [n for n in range(1, count) if up_parents[n] == number]
            down_children = [n for n in range(1, count) if down_parents[n] == number]
            shape = StripeShape(
                chunks=chunks,
                children=len(up_children),
                down_children=len(down_children),
                is_root=number == 0,
                window_chunks=window,
                participants=tuple(member(n) for n in range(count)),
                total_units=sum(units),
                receive_slots=slots,
            )
            own = rng.standard_normal((chunks, CHUNK)).astype(np.float32)
            places = up_parents[number], up_children, down_parents[number], down_children
            self.nodes.append(SimNode(number, *places, shape, own))

    def own_part(self, number: int) -> SumMetadata:
        own = Contribution(member(number), self.starts[number], self.units[number])
        return SumMetadata((own,), metrics_of(number))

    def steps(self, *, reading_results: bool = True) -> list[Callable[[], None]]:
        """Return all steps that are possible next."""
        found: list[Callable[[], None]] = [
            partial(self.compute, node) for node in self.nodes if not node.own_done
        ]
        for (sender, receiver), queue in self.wires.items():
            if queue and self.can_read(sender, self.nodes[receiver], queue[0], reading_results):
                found.append(partial(self.read, sender, self.nodes[receiver], queue))
        return found

    def can_read(self, sender: int, node: SimNode, frame: Frame, reading_results: bool) -> bool:
        if isinstance(frame, SumMetadata):
            return True
        if isinstance(frame, MetricSums) or self.is_result(frame):
            return reading_results
        return node.machine.has_free_slot(node.up_children.index(sender))

    def is_result(self, frame: Vector) -> bool:
        return frame.ndim == 2

    def compute(self, node: SimNode) -> None:
        if node.own_ready < self.chunks:
            node.own_ready += 1
            self.handle(node, OwnChunksReady(node.own_ready))
        else:
            node.own_done = True
            self.handle(node, OwnFinished(self.own_part(node.number)))

    def read(self, sender: int, node: SimNode, queue: deque[Frame]) -> None:
        frame = queue.popleft()
        if isinstance(frame, SumMetadata):
            self.handle(node, ChildFinished(node.up_children.index(sender), frame))
        elif isinstance(frame, MetricSums):
            self.handle(node, ResultFinished(frame))
        elif self.is_result(frame):
            assert sender == node.down_parent
            node.result[node.machine.next_result] = frame[0]
            node.returned += 1
            self.handle(node, ResultChunkArrived())
        else:
            place = node.up_children.index(sender)
            slot = node.machine.next_chunk_of(place) % node.shape.receive_slots
            assert node.slots[place][slot] is None, "a chunk was overwritten before it was summed"
            node.slots[place][slot] = frame
            self.handle(node, ChildChunkArrived(place))

    def handle(self, node: SimNode, event: Event) -> None:
        for action in node.machine.handle(event):
            self.perform(node, action)
        if node.up_parent is not None:
            assert node.sent_up - node.returned <= self.window, "a node exceeded its window"

    def send(self, node: SimNode, to: int | None, frame: Frame) -> None:
        assert to is not None
        self.wires.setdefault((node.number, to), deque()).append(frame)

    def perform(self, node: SimNode, action: Action) -> None:
        match action:
            case Reduce(first, stop):
                for chunk in range(first, stop):
                    self.reduce(node, chunk)
            case SendDown(chunk):
                self.send_down(node, chunk)
            case SendPartSummary(part):
                self.send(node, node.up_parent, part)
            case SendResultSummary(metrics):
                for child in node.down_children:
                    self.send(node, child, metrics)
            case ResumeChild(child):
                assert (
                    node.machine.has_free_slot(child)
                    or node.machine.next_chunk_of(child) == self.chunks
                )
            case Finish():
                assert node.finish is None
                node.finish = action

    def reduce(self, node: SimNode, chunk: int) -> None:
        assert chunk == node.sent_up
        node.sent_up += 1
        if node.up_children or node.shape.is_root:
            total = node.own[chunk].copy()
            for slots in node.slots:
                slot = chunk % node.shape.receive_slots
                part = slots[slot]
                assert part is not None, "a chunk was summed before it arrived"
                total += part
                slots[slot] = None
            node.result[chunk] = total / self.divisor if node.shape.is_root else total
        if node.shape.is_root:
            self.send_down(node, chunk)
        else:
            source = node.result if node.up_children else node.own
            self.send(node, node.up_parent, source[chunk].copy())

    def send_down(self, node: SimNode, chunk: int) -> None:
        for child in node.down_children:
            self.send(node, child, node.result[chunk][np.newaxis].copy())

    def run(self, choose: Callable[[int], int]) -> None:
        """Take random steps until no step is possible."""
        while steps := self.steps():
            steps[choose(len(steps))]()
            self.check_wires()

    def check_wires(self) -> None:
        """Check that the window bounds the frames in flight on every edge of each tree."""
        for queue in self.wires.values():
            results = sum(1 for f in queue if isinstance(f, MetricSums) or self.is_any_result(f))
            assert results <= self.window + 1, "more than a window of results on an edge"
            assert len(queue) - results <= self.window + 1, "more than a window of sums on an edge"

    def is_any_result(self, frame: Frame) -> bool:
        return not isinstance(frame, SumMetadata | MetricSums) and self.is_result(frame)

    def expected(self) -> Vector:
        """Return the sum in the order of the reduce tree, divided once."""

        def subtree(node: SimNode) -> Vector:
            total = node.own.copy()
            for child in node.up_children:
                total += subtree(self.nodes[child])
            return total

        return subtree(self.nodes[0]) / self.divisor

    def expected_metrics(self) -> MetricSums:
        def subtree(node: SimNode) -> MetricSums:
            total = metrics_of(node.number)
            for child in node.up_children:
                total = total.plus(subtree(self.nodes[child]))
            return total

        return subtree(self.nodes[0])

    def check_end(self) -> None:
        """Check that every node has the complete sum and that no frame is in flight."""
        expected = self.expected().tobytes()
        for node in self.nodes:
            assert node.finish is not None, f"node {node.number} waits: {node.machine.wait_state()}"
            assert node.machine.is_finished
            assert node.result.tobytes() == expected
            assert node.finish.metrics == self.expected_metrics()
        assert not any(self.wires.values())
        part = self.nodes[0].finish.metadata if self.nodes[0].finish else None
        assert part is not None
        assert sorted(r.member for r in part.contributions) == [
            member(n.number) for n in self.nodes
        ]


def rooted_trees(count: int) -> list[tuple[int, ...]]:
    """Return the parents of nodes 1..n-1 in every tree that is rooted at node 0."""

    def reaches_root(parents: tuple[int, ...], node: int) -> bool:
        for _ in range(count):
            node = parents[node - 1] if node else 0
        return node == 0

    every = product(range(count), repeat=count - 1)
    return [p for p in every if all(reaches_root(p, node) for node in range(1, count))]


@st.composite
def parents(draw: st.DrawFn, count: int) -> list[int]:
    """Draw a tree over shuffled nodes, so that a stripe's two trees can differ in shape."""
    order = [0, *draw(st.permutations(range(1, count)))]
    found = [0] * count
    for at in range(1, count):
        found[order[at]] = order[draw(st.integers(0, at - 1))]
    return found[1:]


@st.composite
def trees(draw: st.DrawFn) -> SimTree:
    count = draw(st.integers(1, 8))
    up = draw(parents(count))
    units = draw(st.lists(st.integers(0, 5), min_size=count, max_size=count))
    return SimTree(
        up,
        up if draw(st.booleans()) else draw(parents(count)),
        chunks=draw(st.integers(0, 12)),
        window=draw(st.integers(1, 6)),
        slots=draw(st.integers(1, 4)),
        units=units,
        seed=draw(st.integers(0, 1000)),
    )


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(tree=trees(), rng=st.randoms(use_true_random=False))
def test_every_node_gets_the_sum_in_tree_order_for_any_trees_and_event_order(
    tree: SimTree, rng: Any
) -> None:
    tree.run(rng.randrange)
    tree.check_end()


@pytest.mark.slow
@pytest.mark.parametrize("slots", [1, 2])
@pytest.mark.parametrize("window", [1, 2])
def test_all_tree_pairs_of_four_nodes_finish_under_extreme_and_random_schedules(
    window: int, slots: int
) -> None:
    pairs = list(product(rooted_trees(4), repeat=2))
    assert len(pairs) == 16 * 16
    rng = np.random.default_rng(window + slots)
    orders: list[Callable[[int], int]] = [
        lambda _: 0,
        lambda count: count - 1,
        lambda count: int(rng.integers(count)),
    ]
    for (up, down), choose in product(pairs, orders):
        tree = SimTree(up, down, chunks=4, window=window, slots=slots, units=[1] * 4)
        tree.run(choose)
        tree.check_end()


@pytest.mark.slow_variants
@pytest.mark.parametrize(("up", "down"), list(product(rooted_trees(3), repeat=2)))
def test_three_nodes_finish_in_every_order_of_events(
    up: tuple[int, ...], down: tuple[int, ...]
) -> None:
    first = SimTree(up, down, chunks=2, window=1, slots=1, units=[1, 1, 1])
    # Steps are identified by index, so a copy of a tree can take the steps of the original.
    seen, frontier, ends = {state_of(first)}, [first], 0
    while frontier:
        tree = frontier.pop()
        count = len(tree.steps())
        if not count:
            tree.check_end()
            ends += 1
        pickled = pickle.dumps(tree)  # copies five times as fast as deepcopy
        for place in range(count):
            other: SimTree = pickle.loads(pickled)  # noqa: S301 - pickled above
            other.steps()[place]()
            other.check_wires()
            if state_of(other) not in seen:
                seen.add(state_of(other))
                frontier.append(other)
    assert ends == 1
    assert len(seen) > 50


def state_of(tree: SimTree) -> tuple[object, ...]:
    """Return the state that determines the possible future steps, without the data."""
    nodes = [
        (
            node.own_ready,
            node.own_done,
            node.machine.sent_up,
            node.machine.next_result,
            *(node.machine.next_chunk_of(place) for place in range(len(node.up_children))),
            node.machine.is_finished,
        )
        for node in tree.nodes
    ]
    # Include the frame types: a node's counters do not show which summary it waits for.
    wires = [
        (edge, *(type(frame).__name__ + str(getattr(frame, "ndim", "")) for frame in queue))
        for edge, queue in sorted(tree.wires.items())
        if queue
    ]
    return (*nodes, *wires)


@settings(deadline=None, max_examples=50)
@given(tree=trees(), rng=st.randoms(use_true_random=False), silent=st.integers(0, 7))
def test_no_node_finishes_while_one_participant_is_silent(
    tree: SimTree, rng: Any, silent: int
) -> None:
    node = tree.nodes[silent % len(tree.nodes)]
    node.own_done = True  # it never computes
    tree.run(rng.randrange)
    assert all(other.finish is None for other in tree.nodes)
    for other in tree.nodes:
        assert other.machine.wait_state().phase is not AttemptPhase.FINISHED
    assert node.machine.wait_state().phase is AttemptPhase.COMPUTE


@settings(deadline=None, max_examples=50)
@given(tree=trees(), rng=st.randoms(use_true_random=False))
def test_no_node_exceeds_its_window_when_results_are_never_read(tree: SimTree, rng: Any) -> None:
    while steps := tree.steps(reading_results=False):
        steps[rng.randrange(len(steps))]()
    for node in tree.nodes[1:]:
        assert node.sent_up <= min(tree.chunks, tree.window)
    for queue in tree.wires.values():
        assert sum(1 for frame in queue if tree.is_any_result(frame)) <= tree.window
