import random
from collections.abc import Iterable, Mapping, Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.mode import PlanStyle, Shares
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.fold import genesis_view, next_view, preferred_root
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.view import Edge, RoundReport, Speed, View, ViewDelta, Workload

IDLE = Workload()

NODES = tuple(NodeId(f"{number:032x}") for number in range(10))


def _config(numbers: Iterable[int]) -> Config:
    return Config(
        tuple(
            Member(NODES[n], Incarnation(1), f"node-{n}", Address("127.0.0.1", 1_000 + n))
            for n in numbers
        )
    )


def _report(node: int, units: int, compute_us: int, fixed_us: int = 0) -> RoundReport:
    return RoundReport(NODES[node], units, compute_us, fixed_us, 0, 0, 0)


def _cells(codes: Mapping[int, int], version: int = 1) -> tuple[LinkCell, ...]:
    """Return all pair cells for nodes with the given cost code in both directions."""
    return tuple(
        LinkCell(NODES[a], NODES[b], Incarnation(1), version, 8, max(codes[a], codes[b]))
        for a in codes
        for b in codes
        if a != b
    )


def _with_reports(view: View, config: Config, *reports: RoundReport) -> View:
    return next_view(view, config, ViewDelta((), reports), IDLE)


def _speed(view: View, node: int) -> Speed:
    return next(speed for speed in view.speeds if speed.node == NODES[node])


def _shares(view: View, units: int) -> list[int]:
    return [span.units for span in make_plan(view, view.members, units, 0).spans]


# -- members --------------------------------------------------------------------------------------


def test_genesis_view_of_one_node_has_entry_one_and_a_single_node_tree() -> None:
    view = genesis_view(_config([4]))
    assert view.entry == 1
    assert view.members == (NODES[4],)
    assert view.tree.edges_of(view.members) == (Edge(NODES[4], NODES[4]),)
    assert preferred_root(view) == NODES[4]


def test_joining_node_enters_the_tree_and_departed_node_is_fully_removed() -> None:
    view = genesis_view(_config([2, 0]))
    config = _config([2, 0, 1])
    view = next_view(view, config, ViewDelta(_cells({0: 5, 1: 30, 2: 9})), IDLE)
    view = _with_reports(view, config, *(_report(n, 10, 1_000) for n in range(3)))
    assert view.members == NODES[:3]
    assert [edge.node for edge in view.tree.edges_of(view.members)] == list(NODES[:3])
    after = next_view(view, _config([0, 1]), ViewDelta(), IDLE)
    assert NODES[2].encode() not in str(after).encode()
    assert [edge.node for edge in after.tree.edges_of(after.members)] == [NODES[0], NODES[1]]
    assert after.entry == 4


def test_cells_and_reports_of_non_members_are_ignored() -> None:
    config = _config([0, 1])
    delta = ViewDelta(_cells({0: 5, 1: 5, 7: 5}), (_report(7, 5, 5),))
    view = next_view(genesis_view(config), config, delta, IDLE)
    assert {(cell.writer, cell.peer) for cell in view.links} == {
        (NODES[0], NODES[1]),
        (NODES[1], NODES[0]),
    }
    assert view.speeds == ()


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(st.data())
def test_the_view_does_not_depend_on_the_order_within_config_and_delta(data: st.DataObject) -> None:
    codes = {n: data.draw(st.integers(0, 60)) for n in range(5)}
    cells = _cells(codes)
    reports = tuple(_report(n, 10, 1_000 + n) for n in range(5))
    order = data.draw(st.permutations(range(5)))
    plain = next_view(
        genesis_view(_config(range(5))), _config(range(5)), ViewDelta(cells, reports), IDLE
    )
    shuffled = next_view(
        genesis_view(_config(order)),
        _config(order),
        ViewDelta(
            tuple(data.draw(st.permutations(cells))), tuple(data.draw(st.permutations(reports)))
        ),
        IDLE,
    )
    assert plain.digest() == shuffled.digest()


# -- speeds ---------------------------------------------------------------------------------------


def _view_with_speed(compute_us: int, fixed_us: int = 0) -> tuple[View, Config]:
    """Return a view after two equal reports of 100 units."""
    config = _config([0])
    view = genesis_view(config)
    for _ in range(2):
        view = _with_reports(view, config, _report(0, 100, compute_us, fixed_us))
    return view, config


def _speed_fields(view: View, node: int) -> tuple[int, ...]:
    """Return the fields of a node's speed that planning uses."""
    speed = _speed(view, node)
    return speed.unit_ns, speed.fixed_ns, speed.outlier_ns, speed.outliers


def test_each_long_round_contributes_a_third_to_the_speed_estimate() -> None:
    config = _config([0])
    view = genesis_view(config)
    for compute_us, unit_ns in (
        (800_000, 8_000_000),
        (800_000, 8_000_000),
        (860_000, 8_209_756),
        (800_000, 8_139_837),
    ):
        view = _with_reports(view, config, _report(0, 100, compute_us))
        assert _speed(view, 0).unit_ns == pytest.approx(unit_ns, rel=1e-6)


def test_single_short_round_barely_moves_the_speed_estimate() -> None:
    config = _config([0])
    view = genesis_view(config)
    for _ in range(200):
        view = _with_reports(view, config, _report(0, 100, 2_000))
    view = _with_reports(view, config, _report(0, 100, 2_200))
    assert 20_000 < _speed(view, 0).unit_ns < 20_020
    # The estimate still converges to the new speed within a few seconds.
    for _ in range(400):
        view = _with_reports(view, config, _report(0, 100, 2_200))
    assert _speed(view, 0).unit_ns == pytest.approx(22_000, rel=0.03)


def test_deviation_of_a_report_is_clamped_to_a_quarter() -> None:
    view, config = _view_with_speed(800_000)
    quarter = _speed(_with_reports(view, config, _report(0, 100, 1_000_000)), 0).unit_ns
    assert 8_700_000 < quarter < 8_800_000
    after = _with_reports(view, config, _report(0, 100, 1_190_000))
    assert _speed(after, 0).unit_ns == pytest.approx(quarter, rel=0.01)


def test_fixed_cost_is_subtracted_and_keeps_its_ratio_to_the_unit_time() -> None:
    config = _config([0])
    view = _with_reports(genesis_view(config), config, _report(0, 60, 900, 300))
    assert _speed_fields(view, 0) == (10_000, 300_000, 0, 0)
    # Both the fixed part and the per-unit part take 1.2 times as long.
    view = _with_reports(view, config, _report(0, 60, 1_080, 360))
    unit_ns, fixed_ns, *_ = _speed_fields(view, 0)
    assert 11_000 < unit_ns < 11_200
    assert fixed_ns == pytest.approx(30 * unit_ns, abs=30)


def test_fixed_cost_above_the_compute_time_leaves_a_unit_time_of_one_nanosecond() -> None:
    config = _config([0, 1])
    reports = _report(0, 60, 900, 2**62 - 1), _report(1, 60, 900, 900)
    view = _with_reports(genesis_view(config), config, *reports)
    assert [speed.unit_ns for speed in view.speeds] == [1, 1]
    assert sum(_shares(view, 100)) == 100


def test_two_slow_reports_in_a_row_are_held_back_and_the_third_makes_the_speed_jump() -> None:
    view, config = _view_with_speed(10_000, 2_000)
    baseline = _speed(view, 0)
    held = view
    for count, compute_us in ((1, 17_000), (2, 22_000)):
        held = _with_reports(held, config, _report(0, 100, compute_us, compute_us // 5))
        assert _speed(held, 0).unit_ns == baseline.unit_ns == 80_000
        assert _speed(held, 0).outliers == count
    back = _with_reports(held, config, _report(0, 100, 10_000, 2_000))
    assert _speed_fields(back, 0) == _speed_fields(view, 0)
    # The speed jumps to the closer of the last two reports. The first slow round may have been slow
    # only in part.
    jumped = _with_reports(held, config, _report(0, 100, 21_000, 4_200))
    assert _speed_fields(jumped, 0) == (168_000, 4_200_000, 0, 0)


def test_one_much_faster_report_makes_the_speed_jump_immediately() -> None:
    config = _config([0])
    view = _with_reports(genesis_view(config), config, _report(0, 100, 10_000))
    view = _with_reports(view, config, _report(0, 100, 40_000))
    view = _with_reports(view, config, _report(0, 100, 4_000))
    assert _speed_fields(view, 0) == (40_000, 0, 0, 0)


def test_slow_reports_that_are_not_in_a_row_do_not_make_the_speed_jump() -> None:
    config = _config([0])
    view = _with_reports(genesis_view(config), config, _report(0, 100, 10_000))
    for compute_us in (40_000, 10_000, 30_000, 10_000, 20_000, 40_000, 10_000):
        view = _with_reports(view, config, _report(0, 100, compute_us))
        assert _speed(view, 0).unit_ns == 100_000


def test_reports_without_units_or_time_are_ignored() -> None:
    config = _config([0, 1])
    view = _with_reports(genesis_view(config), config, _report(0, 0, 50), _report(1, 50, 0))
    assert view.speeds == ()


# -- shares ---------------------------------------------------------------------------------------


def test_shares_follow_speeds_after_the_first_round() -> None:
    config = _config([0, 1])
    view = genesis_view(config)
    assert _shares(view, 100) == [50, 50]
    view = _with_reports(view, config, _report(0, 50, 5_000), _report(1, 50, 20_000))
    assert _shares(view, 100) == [80, 20]


def _rounds_until_shares_move(compute_us: int, fixed_us: int = 0) -> int | None:
    """Return the number of rounds until the shares become unequal, or None if never."""
    config = _config([0, 1])
    baseline = _report(0, 500, fixed_us + 50_000, fixed_us)
    view = _with_reports(genesis_view(config), config, baseline)
    for number in range(1, 60):
        view = _with_reports(
            view, config, baseline, _report(1, 500, fixed_us + compute_us, fixed_us)
        )
        if _shares(view, 1_000) != [500, 500]:
            return number
    return None


def test_shares_move_sooner_for_large_gains_than_for_small_and_never_for_tiny() -> None:
    assert _rounds_until_shares_move(200_000) == 1
    # A split of 528 to 472 saves 5.7 %. It is adopted after 0.25 s of measured compute time.
    assert _rounds_until_shares_move(56_000) == 4
    # Splitting 510 to 490 would save 1.9 %.
    assert _rounds_until_shares_move(52_000) is None


def test_gain_is_relative_to_the_finish_time_including_the_fixed_cost() -> None:
    assert _rounds_until_shares_move(56_000, 200_000) is None


def test_a_node_that_became_four_times_slower_has_its_new_share_after_three_rounds() -> None:
    config = _config([0, 1])
    view = _with_reports(genesis_view(config), config, _report(0, 50, 5_000), _report(1, 50, 5_000))
    for _ in range(3):
        assert _shares(view, 100) == [50, 50]
        view = _with_reports(view, config, _report(0, 50, 5_000), _report(1, 50, 20_000))
    assert _shares(view, 100) == [80, 20]


def _steady_pair() -> tuple[View, Config]:
    config = _config([0, 1])
    view = genesis_view(config)
    for _ in range(10):
        view = _with_reports(view, config, _report(0, 16, 1_600_000), _report(1, 8, 1_600_000))
    return view, config


@pytest.mark.parametrize("rounds", [1, 2])
@pytest.mark.parametrize(
    ("compute_us", "run_queue_us"),
    [(2_300_000, 0), (8_000_000, 0), (8_000_000, 6_400_000), (1_600_000, 900_000), (400_000, 0)],
    ids=["slower", "much slower", "waits for a core", "waits during its device's work", "faster"],
)
def test_one_or_two_unusual_rounds_leave_the_shares(rounds, compute_us, run_queue_us) -> None:
    view, config = _steady_pair()
    usual = _report(0, 16, 1_600_000)
    unusual = msgspec.structs.replace(usual, compute_us=compute_us, run_queue_us=run_queue_us)
    for report in [unusual] * rounds + [usual] * 10:
        view = _with_reports(view, config, report, _report(1, 8, 1_600_000))
        assert _shares(view, 24) == [16, 8]


@pytest.mark.parametrize(("compute_us", "changes"), [(1_000, True), (60_000_000, False)])
def test_faster_tree_is_adopted_only_if_it_shortens_the_round(compute_us, changes) -> None:
    config, workload = _config(range(4)), Workload(800_000)
    view = next_view(genesis_view(config), config, ViewDelta(), workload)
    view = next_view(view, config, ViewDelta(_cells(dict.fromkeys(range(4), 100))), workload)
    reports = tuple(_report(n, 10, compute_us) for n in range(4))
    view = next_view(view, config, ViewDelta((), reports), workload)
    slow_root = {n: 200 if NODES[n] == view.root else 100 for n in range(4)}
    delta = ViewDelta(_cells(slow_root, 2), reports)
    assert (next_view(view, config, delta, workload).stripes != view.stripes) == changes


def test_shares_account_for_the_time_to_apply_the_previous_result() -> None:
    config = _config([0, 1])
    quick = RoundReport(NODES[0], 50, 5_000, 0, 0, 0, 0, apply_us=1_000)
    slow = RoundReport(NODES[1], 50, 20_000, 0, 0, 0, 0, apply_us=4_000)
    view = _with_reports(genesis_view(config), config, quick, slow)
    # 86 x 0.1 + 1 = 14 x 0.4 + 4 ms. Without the apply time the shares would be 80 and 20.
    assert [speed.fixed_ns for speed in view.speeds] == [1_000_000, 4_000_000]
    assert _shares(view, 100) == [86, 14]


FIXED_US, UNIT_US = 200, 7


def _round(view: View, config: Config, delays: Sequence[float]) -> View:
    """Fold a round in which each node takes its nominal time multiplied by its delay."""
    reports: list[RoundReport] = []
    for node, (share, delay) in enumerate(zip(_shares(view, 256), delays, strict=True)):
        compute_us = int((FIXED_US + share * UNIT_US) * delay)
        ratio = FIXED_US / (FIXED_US + share * UNIT_US)
        reports.append(_report(node, share, compute_us, int(compute_us * ratio)))
    return _with_reports(view, config, *reports)


def test_shares_of_equal_nodes_converge_to_equal_from_a_skewed_start() -> None:
    # If the fixed cost counted as per-unit time, a node with few units would look slow and keep its
    # small share.
    config = _config(range(4))
    view = genesis_view(config)
    start = (_report(n, 64, compute_us) for n, compute_us in enumerate((300, 500, 800, 3_000)))
    view = _with_reports(view, config, *start)
    assert max(_shares(view, 256)) > 90
    for _ in range(20):
        view = _round(view, config, [1.0] * 4)
    assert all(abs(share - 64) <= 4 for share in _shares(view, 256))


def test_shares_of_equal_nodes_stay_near_equal_under_the_delays_of_a_busy_host() -> None:
    # Delays as measured with four workers on two cores, shared with other programs.
    rng = random.Random(5)  # noqa: S311 - seeded, not secret
    quantiles = (
        *(1.03, 1.09, 1.12, 1.15, 1.18, 1.20, 1.22, 1.24, 1.26, 1.28),
        *(1.30, 1.33, 1.36, 1.40, 1.45, 1.55, 1.70, 2.00, 2.40, 3.50),
    )
    config = _config(range(4))
    view = genesis_view(config)
    worst: list[int] = []
    for _ in range(300):
        view = _round(view, config, rng.choices(quantiles, k=4))
        worst.append(max(abs(share - 64) for share in _shares(view, 256)))
    worst.sort()
    assert worst[150] <= 7
    assert worst[270] <= 12


# -- the tree -------------------------------------------------------------------------------------


def _measured(codes: Mapping[int, int]) -> tuple[View, Config]:
    config = _config(codes)
    return next_view(genesis_view(config), config, ViewDelta(_cells(codes)), IDLE), config


def test_tree_is_kept_while_a_new_one_is_less_than_eight_percent_better() -> None:
    # A hub of degree three costs 3 x c(160). A chain is 5.7 % better with the other nodes at code
    # 176, and 13.5 % better at code 172.
    def delta_with(code: int, version: int) -> ViewDelta:
        return ViewDelta(_cells({0: 160, 1: 160, 2: code, 3: code, 4: code}, version))

    one_tree = Workload(0, PlanStyle.GREEDY)
    config = _config(range(5))
    view = next_view(genesis_view(config), config, delta_with(184, 1), one_tree)
    assert _degree(view, 0) == 3
    nearly = next_view(view, config, delta_with(176, 2), one_tree)
    assert nearly.links != view.links
    assert nearly.stripes == view.stripes
    clearly = next_view(view, config, delta_with(172, 2), one_tree)
    assert _degree(clearly, 0) == 2


def test_the_tree_changes_when_an_inner_node_became_slow() -> None:
    view, config = _measured(dict.fromkeys(range(6), 160))
    inner = next(n for n in range(6) if _degree(view, n) == 2)
    codes = {n: 240 if n == inner else 160 for n in range(6)}
    after = next_view(view, config, ViewDelta(_cells(codes, version=2)), IDLE)
    assert _degree(after, inner) == 1


def _degree(view: View, node: int) -> int:
    edges = [edge for edge in view.tree.edges_of(view.members) if edge.node != edge.parent]
    return sum(NODES[node] in (edge.node, edge.parent) for edge in edges)


def test_preferred_root_is_stable_under_small_cost_changes() -> None:
    view, config = _measured(dict.fromkeys(range(8), 160))
    root = preferred_root(view)
    for version in range(2, 30):
        codes = {n: 160 + 4 * ((n * version) % 2) for n in range(8)}
        view = next_view(view, config, ViewDelta(_cells(codes, version)), IDLE)
        assert preferred_root(view) == root


def test_the_founder_stays_root_when_a_second_node_joins() -> None:
    view = next_view(genesis_view(_config([5])), _config([5, 0]), ViewDelta(), IDLE)
    assert preferred_root(view) == NODES[5]


def test_entry_without_new_measurements_changes_only_the_entry_index() -> None:
    view, config = _measured({0: 40, 1: 50, 2: 44, 3: 61})
    after = next_view(view, config, ViewDelta(view.links), IDLE)
    assert after == msgspec.structs.replace(view, entry=after.entry)
    assert after.entry == view.entry + 1


def test_equal_shares_setting_keeps_shares_equal_but_still_tracks_speeds() -> None:
    config = _config(range(4))
    view = genesis_view(config)
    for shares, expected in ((Shares.EQUAL, [16] * 4), (Shares.ADAPTIVE, [24, 24, 11, 5])):
        traffic = Workload(0, shares=shares)
        reports = tuple(_report(n, 100, 100_000 * slow) for n, slow in enumerate((1, 1, 2, 4)))
        view = next_view(view, config, ViewDelta((), reports), traffic)
        assert _speed(view, 3).unit_ns == 4 * _speed(view, 0).unit_ns
        assert sum(_shares(view, 64)) == 64
        assert _shares(view, 64) == pytest.approx(expected, abs=1)
