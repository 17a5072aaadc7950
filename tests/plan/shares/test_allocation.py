from collections.abc import Iterator

from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.plan import NodeUnits
from greedw_p2p.plan.shares.allocation import allocate, makespan_ns, spans_for_attempt, split
from greedw_p2p.plan.view import Speed

NODES = tuple(NodeId(f"{number:032x}") for number in range(8))

COSTS = st.tuples(st.integers(0, 50), st.integers(1, 40))
"""Pairs of ``fixed_ns`` and ``unit_ns``, kept small so that ties are common."""


def _splits(units: int, count: int) -> Iterator[list[int]]:
    """Yield every split of ``units`` among ``count`` nodes with at least one unit each."""
    if count == 1:
        yield [units]
        return
    for first in range(1, units - count + 2):
        for rest in _splits(units - first, count - 1):
            yield [first, *rest]


@given(st.lists(COSTS, min_size=1, max_size=4), st.integers(0, 8))
def test_shares_finish_as_early_as_the_best_of_all_splits(
    costs: list[tuple[int, int]], extra: int
) -> None:
    units = len(costs) + extra
    best = min(makespan_ns(costs, shares) for shares in _splits(units, len(costs)))
    shares = split(costs, units)
    assert sum(shares) == units
    assert min(shares) >= 1
    assert makespan_ns(costs, shares) == best


@given(
    st.lists(st.tuples(st.integers(0, 2**40), st.integers(1, 2**40)), min_size=1, max_size=40),
    st.integers(0, 5_000),
)
def test_shares_of_any_size_add_up_and_no_unit_would_finish_earlier_elsewhere(
    costs: list[tuple[int, int]], units: int
) -> None:
    shares = split(costs, units)
    assert sum(shares) == units
    finish = [fixed + share * unit for (fixed, unit), share in zip(costs, shares, strict=True)]
    if units >= len(costs):
        assert min(shares) >= 1
        soonest = min(end + unit for end, (_, unit) in zip(finish, costs, strict=True))
        last = max((end for end, share in zip(finish, shares, strict=True) if share > 1), default=0)
        assert last <= soonest


@given(st.lists(COSTS, min_size=2, max_size=8), st.data())
def test_with_fewer_units_than_nodes_the_fastest_get_one_each(
    costs: list[tuple[int, int]], data: st.DataObject
) -> None:
    units = data.draw(st.integers(0, len(costs) - 1))
    shares = split(costs, units)
    assert sorted(shares, reverse=True) == [1] * units + [0] * (len(costs) - units)
    busy = [sum(cost) for cost, share in zip(costs, shares, strict=True) if share]
    idle = [sum(cost) for cost, share in zip(costs, shares, strict=True) if not share]
    assert max(busy, default=0) <= min(idle)


@given(st.data())
def test_shares_do_not_depend_on_the_order_of_nodes_and_speeds(data: st.DataObject) -> None:
    speeds = [
        Speed(node, *data.draw(st.tuples(st.integers(1, 9), st.integers(0, 9))), 0, 0)
        for node in data.draw(st.lists(st.sampled_from(NODES), unique=True))
    ]
    nodes = data.draw(st.lists(st.sampled_from(NODES), min_size=1, unique=True))
    units = data.draw(st.integers(0, 60))
    quotas = allocate(nodes, units, speeds)
    shuffled = allocate(
        data.draw(st.permutations(nodes)), units, data.draw(st.permutations(speeds))
    )
    assert quotas == shuffled
    assert [quota.node for quota in quotas] == sorted(nodes)
    assert sum(quota.units for quota in quotas) == units


def test_shares_are_in_proportion_to_speed() -> None:
    speeds = [Speed(NODES[0], 1_000, 0, 0, 0), Speed(NODES[1], 4_000, 0, 0, 0)]
    quotas = allocate(NODES[:2], 100, speeds)
    assert [quota.units for quota in quotas] == [80, 20]


def test_node_with_a_fixed_cost_gets_fewer_units() -> None:
    speeds = [Speed(NODES[0], 100, 0, 0, 0), Speed(NODES[1], 100, 2_000, 0, 0)]
    quotas = allocate(NODES[:2], 100, speeds)
    assert [quota.units for quota in quotas] == [60, 40]


def test_a_node_of_unknown_speed_counts_as_the_median_of_the_known() -> None:
    speeds = [Speed(node, cost, 0, 0, 0) for node, cost in zip(NODES, (10, 20, 40), strict=False)]
    quotas = allocate(NODES[:4], 9_000, speeds)
    assert quotas[3].units == quotas[1].units
    assert [q.units for q in allocate(NODES[4:8], 8, speeds)] == [2, 2, 2, 2]


@st.composite
def shrinking(draw: st.DrawFn) -> list[list[NodeId]]:
    """Draw the participants of successive attempts, each a shuffled subset of the last."""
    lists = [draw(st.lists(st.sampled_from(NODES), min_size=1, unique=True))]
    for _ in range(draw(st.integers(0, 4))):
        stay = draw(st.lists(st.sampled_from(lists[-1]), min_size=1, unique=True))
        lists.append(stay)
    return lists


def drawn_speeds(data: st.DataObject) -> list[Speed]:
    return [
        Speed(node, *data.draw(st.tuples(st.integers(1, 9), st.integers(0, 9))), 0, 0)
        for node in data.draw(st.lists(st.sampled_from(NODES), unique=True))
    ]


def units_of(spans: tuple[NodeUnits, ...], node: NodeId) -> set[int]:
    return {u for s in spans if s.node == node for u in range(s.start, s.start + s.units)}


@given(shrinking(), st.integers(0, 60), st.data())
def test_spans_cover_each_unit_once_and_survivors_keep_theirs_when_participants_drop_out(
    lists: list[list[NodeId]], units: int, data: st.DataObject
) -> None:
    speeds = drawn_speeds(data)
    before: tuple[NodeUnits, ...] | None = None
    for count in range(1, len(lists) + 1):
        spans = spans_for_attempt(lists[:count], units, speeds)
        covered = sorted(u for s in spans for u in range(s.start, s.start + s.units))
        assert covered == list(range(units))
        assert {span.node for span in spans} <= set(lists[count - 1])
        assert [span.start for span in spans] == sorted(span.start for span in spans)
        if before is not None:
            kept = [span for span in before if span.node in lists[count - 1]]
            assert all(span in spans for span in kept)
        before = spans


@given(shrinking(), st.integers(0, 60), st.data())
def test_spans_do_not_depend_on_the_order_of_participants_and_speeds(
    lists: list[list[NodeId]], units: int, data: st.DataObject
) -> None:
    speeds = drawn_speeds(data)
    shuffled = [data.draw(st.permutations(nodes)) for nodes in lists]
    again = spans_for_attempt(shuffled, units, data.draw(st.permutations(speeds)))
    assert again == spans_for_attempt(lists, units, speeds)


def test_units_of_a_lost_node_are_redistributed_by_speed() -> None:
    speeds = [Speed(NODES[0], 1_000, 0, 0, 0), Speed(NODES[1], 3_000, 0, 0, 0)]
    first = spans_for_attempt([NODES[:3]], 120, speeds)
    lost = units_of(first, NODES[2])
    then = spans_for_attempt([NODES[:3], NODES[:2]], 120, speeds)
    extra = [len(units_of(then, node) & lost) for node in NODES[:2]]
    assert sum(extra) == len(lost)
    assert abs(extra[0] - 3 * extra[1]) <= 3


@given(
    units=st.integers(0, 200),
    micro_batch_size=st.integers(1, 20),
    speeds=st.lists(
        st.builds(Speed, st.sampled_from(NODES), *[st.integers(1, 99)] * 4), max_size=8
    ),
    lost=st.permutations(NODES),
    count=st.integers(0, 7),
)
def test_spans_start_at_micro_batch_boundaries_and_cover_all_units_after_any_node_loss(
    units: int, micro_batch_size: int, speeds: list[Speed], lost: list[NodeId], count: int
) -> None:
    lists = [NODES, *(lost[number:] for number in range(1, count + 1))]
    spans = spans_for_attempt(lists, units, speeds, micro_batch_size)
    reached = 0
    for span in spans:
        assert span.node in lists[-1]
        if span.units:
            assert span.start == reached
            assert span.start % micro_batch_size == 0
            reached += span.units
    assert reached == units


def test_node_four_times_as_fast_gets_four_times_the_micro_batches() -> None:
    speeds = [Speed(NODES[0], 4_000, 0, 0, 0), Speed(NODES[1], 1_000, 0, 0, 0)]
    spans = spans_for_attempt([NODES[:2]], 155, speeds, 16)
    assert [(span.start, span.units) for span in spans] == [(0, 32), (32, 123)]


# -- share limits ---------------------------------------------------------------------------------


@given(st.lists(COSTS, min_size=1, max_size=6), st.integers(0, 60), st.integers(1, 100))
def test_no_share_exceeds_the_limit_unless_the_limited_shares_cannot_cover_all_units(
    costs: list[tuple[int, int]], units: int, max_percent: int
) -> None:
    shares = split(costs, units, max_percent)
    limit = max(-(-units * max_percent // 100), -(-units // len(costs)))
    assert sum(shares) == units
    assert max(shares) <= limit
    if max(split(costs, units)) <= limit:
        assert shares == split(costs, units)


def test_units_above_the_limit_go_to_the_other_nodes_by_speed() -> None:
    assert split([(0, 1), (0, 10), (0, 20)], 120) == [105, 10, 5]
    assert split([(0, 1), (0, 10), (0, 20)], 120, 50) == [60, 40, 20]
    assert split([(0, 1), (0, 10), (0, 20)], 120, 10) == [40, 40, 40]


def test_paused_node_gets_no_units_while_another_node_works() -> None:
    speeds = [
        Speed(node, 10, 5, 0, 0, allowed)
        for node, allowed in zip(NODES, (0, 50, 100), strict=False)
    ]
    assert [quota.units for quota in allocate(NODES[:3], 90, speeds)] == [0, 30, 60]
    assert [quota.units for quota in allocate(NODES[:1], 90, speeds)] == [90]
