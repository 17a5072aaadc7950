"""The choice of execution mode: the fastest one wins, without flapping."""

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.active_set import restricted_view
from greedw_p2p.plan.fold import genesis_view, next_view, preferred_root
from greedw_p2p.plan.measured_steps import ROUNDS_MIN
from greedw_p2p.plan.mode import (
    SWITCH_NS,
    Mode,
    RemainingWork,
    estimate_modes,
    mode_costs,
    select,
)
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.solo_times import solo_times
from greedw_p2p.plan.view import MeasuredSteps, RoundReport, Speed, View, ViewDelta, Workload
from tests.support.plan.mode_views import (
    NODES,
    STANDBY_TRAFFIC,
    TRAFFIC_OF_VIEWS,
    cells,
    config_of,
    estimates_of,
    report,
    reports_of,
    view_of,
    view_on,
)

MS = 1_000_000
TRAFFIC = Workload(nbytes=800_000, solo_units=100)


def speeds(*unit_us: int) -> tuple[Speed, ...]:
    return tuple(Speed(node, us * 1_000, 0, 0, 0) for node, us in zip(NODES, unit_us, strict=False))


def solo_after(
    before: NodeId | None,
    members: Sequence[NodeId],
    known: Sequence[Speed],
    traffic: Workload,
    parallel_ns: int,
    uploads: Sequence[int] = (),
    transfers: Sequence[int] = (),
) -> NodeId | None:
    """Return the solo trainer that costs and margins select, or None for data-parallel mode."""
    times = {Mode(solo=node): ns for node, ns in solo_times(members, known, traffic).items()}
    current, transfer_ns = Mode(solo=before), dict(zip(members, transfers, strict=False))
    costs = mode_costs(current, times | {Mode(): parallel_ns}, transfer_ns)
    send_costs = {node: (0, upload) for node, upload in zip(members, uploads, strict=False)}
    return select(current, costs, send_costs).solo


def test_fastest_node_trains_solo_if_data_parallel_rounds_take_longer() -> None:
    known = speeds(100, 50, 200)  # 10, 5 and 20 ms per round
    assert solo_after(None, NODES[:3], known, TRAFFIC, 8 * MS) == NODES[1]
    assert solo_after(None, NODES[:3], known, TRAFFIC, 4 * MS) is None


@pytest.mark.parametrize("parallel_ms", [4.7, 5.3])
def test_current_mode_is_kept_if_the_other_is_only_slightly_faster(parallel_ms: float) -> None:
    known, parallel_ns = speeds(100, 50, 200), int(parallel_ms * MS)
    for before in (None, NODES[1]):
        assert solo_after(before, NODES[:3], known, TRAFFIC, parallel_ns) == before


def test_solo_trainer_is_replaced_only_by_a_clearly_faster_node() -> None:
    assert solo_after(NODES[0], NODES[:2], speeds(100, 90), TRAFFIC, 90 * MS) == NODES[0]
    assert solo_after(NODES[0], NODES[:2], speeds(100, 50), TRAFFIC, 90 * MS) == NODES[1]


def after_segments(view: View, count: int, unit_us: dict[NodeId, int]) -> tuple[View, list[NodeId]]:
    """Run ``count`` solo segments and return the view and the trainer chosen after each."""
    chosen = []
    for _ in range(count):
        reported = RoundReport(
            view.solo_trainer, 150, 150 * unit_us[view.solo_trainer], 0, 0, 0, 0, solo_rounds=100
        )
        view = next_view(view, config_of(3), ViewDelta((), (reported,)), TRAFFIC_OF_VIEWS)
        chosen.append(view.solo_trainer)
    return view, chosen


@pytest.mark.parametrize("unit_us", [140, 160, 200])  # all nodes were measured at 100 us
def test_solo_trainer_is_not_replaced_by_a_node_measured_only_in_a_short_burst(
    unit_us: int,
) -> None:
    view = view_of(20)
    first, unit_times = view.solo_trainer, dict.fromkeys(NODES, unit_us)
    view, chosen = after_segments(view, 30, unit_times)
    assert set(chosen) == {first}
    assert view.sustained_percent == unit_us
    view, _ = after_segments(view, 4, unit_times | {first: 2 * unit_us})
    assert view.solo_trainer not in (None, first)


def test_solo_trainer_is_kept_through_occasional_short_slowdowns() -> None:
    view = view_of(20)
    first = view.solo_trainer
    for unit_us in (100, 250) * 10:
        view, chosen = after_segments(view, 2, {first: unit_us})
        view = next_view(view, config_of(3), ViewDelta(), TRAFFIC_OF_VIEWS)
        assert {*chosen, view.solo_trainer} == {first}


def after_timing(view: View, node: NodeId, unit_us: int) -> View:
    delta = ViewDelta(timings=(RoundReport(node, 50, 50 * unit_us, 0, 0, 0, 0),))
    return next_view(view, config_of(3), delta, TRAFFIC_OF_VIEWS)


@pytest.mark.parametrize("later_us", [50, 200])
def test_replaced_solo_trainer_returns_only_if_its_timing_is_fast(later_us: int) -> None:
    view = view_of(20)
    first, unit_times = view.solo_trainer, dict.fromkeys(NODES, 100)
    view, _ = after_segments(view, 3, unit_times | {first: 50})
    view, _ = after_segments(view, 4, unit_times | {first: 200})
    assert view.solo_trainer != first
    view = after_timing(view, first, later_us)
    _, chosen = after_segments(view, 30, unit_times | {first: later_us})
    assert chosen.count(first) == (30 if later_us == 50 else 0)


def initial_view(*unit_us: int) -> View:
    """Return the view at the start of a job on slow links, with the given unit times."""
    config = config_of(len(unit_us))
    idle = next_view(view_of(20, len(unit_us)), config, ViewDelta(), Workload())
    reported = tuple(
        RoundReport(n, 150, 150 * us, 0, 0, 0, 0) for n, us in zip(NODES, unit_us, strict=False)
    )
    return next_view(idle, config, ViewDelta((), reported), TRAFFIC_OF_VIEWS)


def test_job_starts_on_the_fastest_node_even_if_shares_would_be_equal() -> None:
    assert initial_view(125, 125, 100).solo_trainer == NODES[2]


def test_solo_trainer_with_long_run_queue_waits_is_replaced_by_the_other_of_two_nodes() -> None:
    view = initial_view(100, 160)
    contended = RoundReport(NODES[0], 150, 75_000, 0, 0, 0, 0, run_queue_us=60_000, solo_rounds=30)
    for _ in range(3):
        assert view.solo_trainer == NODES[0]
        view = next_view(view, config_of(2), ViewDelta((), (contended,)), TRAFFIC_OF_VIEWS)
    assert view.solo_trainer == NODES[1]


def test_fastest_node_stays_solo_trainer_regardless_of_its_fixed_cost() -> None:
    view = initial_view(100, 250, 135)
    reported = RoundReport(NODES[0], 150, 15_000, 7_500, 0, 0, 0, solo_rounds=100)
    for _ in range(20):
        view = next_view(view, config_of(3), ViewDelta((), (reported,)), TRAFFIC_OF_VIEWS)
        assert view.solo_trainer == NODES[0]


def test_node_that_was_slow_from_its_first_segment_is_retried() -> None:
    unit_times = dict(zip(NODES, (50, 200, 200), strict=False))
    view, _ = after_segments(initial_view(*unit_times.values()), 5, unit_times | {NODES[0]: 900})
    assert view.solo_trainer != NODES[0]
    view = after_timing(view, NODES[0], 50)
    assert after_segments(view, 4, unit_times)[0].solo_trainer == NODES[0]


def test_fastest_uploader_is_chosen_among_nodes_of_similar_speed() -> None:
    known, uploads = speeds(95, 100, 120), (400, 100, 50)
    assert solo_after(None, NODES[:3], known, TRAFFIC, 90 * MS, uploads) == NODES[1]
    assert solo_after(NODES[0], NODES[:3], known, TRAFFIC, 90 * MS, uploads) == NODES[0]


def test_faster_node_on_a_slow_link_is_chosen_only_for_long_jobs() -> None:
    known, parallel_ns = speeds(100, 80), 90 * MS  # 10 and 8 ms per round
    seconds = (1_000 * MS, 2_500 * MS)
    for rounds, best in ((400, NODES[0]), (4_000, NODES[1])):
        transfers = [ns // rounds for ns in seconds]
        assert solo_after(None, NODES[:2], known, TRAFFIC, parallel_ns, (), transfers) == best
    much_slower = speeds(100, 60)
    for rounds, best in ((100, NODES[0]), (4_000, NODES[1])):
        transfers = [ns // rounds for ns in seconds]
        chosen = solo_after(NODES[0], NODES[:2], much_slower, TRAFFIC, parallel_ns, (), transfers)
        assert chosen == best, "a new solo trainer must fetch the state first"


def test_paused_or_unmeasured_node_is_never_the_solo_trainer() -> None:
    paused, slow = speeds(10, 100)
    paused = msgspec.structs.replace(paused, allowed_percent=0)
    assert set(solo_times(NODES[:3], (paused, slow), TRAFFIC)) == {NODES[1]}
    assert solo_after(None, NODES[:3], (), TRAFFIC, 90 * MS) is None


def test_single_member_trains_solo_unless_the_job_disables_it() -> None:
    config = config_of(1)
    view = next_view(genesis_view(config), config, ViewDelta(), TRAFFIC)
    assert view.solo_trainer == NODES[0]
    for traffic in (Workload(nbytes=800_000), Workload(nbytes=800_000, standby_units=100)):
        assert next_view(view, config, ViewDelta(), traffic).solo_trainer is None


@pytest.mark.parametrize(("mbit", "chosen"), [(4_000, None), (20, NODES[2])])
def test_final_state_transfer_is_free_on_the_node_that_submitted_the_job(
    mbit: float, chosen: NodeId | None
) -> None:
    config, remaining = config_of(3), RemainingWork(rounds=10, state_bytes=2**30)
    idle = next_view(view_of(mbit), config, ViewDelta(), Workload())
    origin = RoundReport(NODES[2], 150, 15_000, 0, 0, 0, 0, is_origin=True)
    delta = ViewDelta((), (report(NODES[0]), report(NODES[1]), origin))
    assert next_view(idle, config, delta, TRAFFIC_OF_VIEWS, remaining).solo_trainer == chosen


def test_slow_links_select_a_solo_trainer_as_leader_and_fast_links_data_parallel_mode() -> None:
    slow, fast = view_of(20), view_of(4_000)
    assert slow.solo_trainer in slow.members
    assert preferred_root(slow) == slow.solo_trainer
    assert fast.solo_trainer is None
    assert preferred_root(fast) == fast.root
    for view in (slow, fast):
        estimates = estimate_modes(view)
        assert estimates is not None
        is_solo_faster = min(estimates.solo_ns.values()) < estimates.active_ns
        assert is_solo_faster == (view.solo_trainer is not None)


def after_rounds(view: View, rounds: list[tuple[int, int]]) -> list[NodeId | None]:
    """Run data-parallel rounds until a solo trainer is chosen.

    Each round is a pair of the round time and the first node's compute time, in microseconds.
    Return the solo trainer, or None, after each round.
    """
    chosen = []
    for round_us, compute_us in rounds:
        reports = [report(node, round_us=round_us) for node in NODES[1:3]]
        reports.insert(0, report(NODES[0], round_us=round_us, compute_us=compute_us))
        view = next_view(view, config_of(3), ViewDelta((), tuple(reports)), TRAFFIC_OF_VIEWS)
        chosen.append(view.solo_trainer)
        if view.solo_trainer is not None:
            break
    return chosen


USUAL = (10_000, 5_000)  # a solo round takes 15 ms


@pytest.mark.parametrize(
    "odd",
    [[(10_000, 2_000)], [(300_000, 5_000)], [(5_000_000, 5_000)], [(30_000, 5_000)] * 5],
    ids=["one node seems fast", "a late round", "a very late round", "cold rounds"],
)
def test_data_parallel_mode_survives_transient_anomalies(odd: list[tuple[int, int]]) -> None:
    rounds = ([USUAL] * 10 + odd) * 3 + [USUAL] * 10
    assert after_rounds(view_of(4_000), rounds) == [None] * len(rounds)


@pytest.mark.parametrize(
    ("lasting", "solo_us"),
    [((20_000, 5_000), 15_000), ((500_000, 5_000), 15_000), ((10_000, 1_000), 3_000)],
)
def test_data_parallel_mode_ends_once_it_has_lost_the_cost_of_a_switch(
    lasting: tuple[int, int], solo_us: int
) -> None:
    chosen = after_rounds(view_of(4_000), [USUAL] * 10 + [lasting] * 60)
    assert chosen[-1] is not None
    slow_rounds, gained_ns = len(chosen) - 10, 10 * 5 * MS
    assert slow_rounds >= ROUNDS_MIN
    assert (slow_rounds - ROUNDS_MIN) * 1_000 * (lasting[0] - solo_us) <= SWITCH_NS + gained_ns


@pytest.mark.parametrize(("round_us", "ends"), [(15_200, False), (15_900, True)])
def test_data_parallel_rounds_may_be_only_slightly_slower_than_solo_rounds(
    round_us: int, ends: bool
) -> None:
    chosen = after_rounds(view_of(4_000), [(round_us, 5_000)] * 300)
    assert len(chosen) < 20 if ends else len(chosen) == 300
    assert (chosen[-1] is not None) == ends


def test_measured_rounds_are_forgotten_when_a_member_first_reports_its_speed() -> None:
    view = view_of(4_000)
    others = tuple(speed for speed in view.speeds if speed.node != NODES[2])
    view = msgspec.structs.replace(
        view, solo_trainer=NODES[0], steps=MeasuredSteps(1, (30 * MS,) * 8)
    )
    reported = ViewDelta((), (report(NODES[2]),))
    assert next_view(view, config_of(3), reported, TRAFFIC_OF_VIEWS).solo_trainer is not None
    without = msgspec.structs.replace(view, speeds=others)
    assert next_view(without, config_of(3), reported, TRAFFIC_OF_VIEWS).solo_trainer is None


def test_data_parallel_mode_is_not_resumed_if_the_transfer_outweighs_the_remaining_gain() -> None:
    known, members = speeds(100, 100, 100), NODES[:3]  # 10 ms per round
    assert solo_after(NODES[0], members, known, TRAFFIC, 6 * MS, transfers=[MS] * 3) is None
    assert solo_after(NODES[0], members, known, TRAFFIC, 6 * MS, transfers=[4 * MS] * 3) == NODES[0]


@given(
    st.lists(st.integers(1, 10_000), min_size=1, max_size=4),
    st.integers(0, 10**9),
    st.sampled_from([None, *NODES[:4]]),
)
def test_mode_selection_is_idempotent(
    unit_us: list[int], parallel_ns: int, before: NodeId | None
) -> None:
    members = NODES[: len(unit_us)]
    known = speeds(*unit_us)
    chosen = solo_after(before, members, known, TRAFFIC, parallel_ns)
    assert chosen is None or chosen in members
    assert solo_after(chosen, members, known, TRAFFIC, parallel_ns) == chosen


def test_baseline_plan_styles_disable_single_node_mode() -> None:
    assert Workload(style=PlanStyle.RING).solo_units == 0


# -- active sets ----------------------------------------------------------------------------------


def test_node_with_a_slow_link_is_on_standby_while_the_others_train() -> None:
    view = view_on([1000, 1000, 1000, 10])
    assert view.solo_trainer is None
    assert view.standby == NODES[3:4]
    found = estimates_of(view)
    assert 4 * found.active_ns < found.all_ns
    assert 2 * found.active_ns < min(found.solo_ns.values())


def test_node_with_high_latency_is_on_standby() -> None:
    assert view_on([1000] * 4, latencies=[0, 0, 0, 120]).standby == NODES[3:4]


def test_two_of_four_equal_members_train_if_their_all_reduce_saves_more_than_the_others() -> None:
    view = view_on([20] * 4)
    assert view.active_nodes == NODES[:2]
    assert estimates_of(view).active_ns < 0.95 * estimates_of(view).all_ns


def test_no_standby_if_communication_is_negligible() -> None:
    assert view_on([1000] * 4).active_set is None
    much = msgspec.structs.replace(STANDBY_TRAFFIC, solo_units=40_000, standby_units=40_000)
    assert view_on([1000, 1000, 1000, 100], traffic=much).active_set is None


def test_no_standby_if_the_quorum_needs_the_node_or_the_user_fixed_the_participants() -> None:
    slow = [1000, 10, 10, 10]
    assert view_on(slow).standby == ()
    fixed = msgspec.structs.replace(STANDBY_TRAFFIC, solo_units=0, standby_units=0)
    assert view_on([1000, 1000, 1000, 10], traffic=fixed).standby == ()


@pytest.mark.parametrize("mbits", [(10, 1000), (1000, 10), (5, 10), (10, 5)])
def test_oldest_of_two_members_trains_solo_instead_of_being_an_active_set(
    mbits: tuple[int, int],
) -> None:
    measured = dict(zip(NODES, mbits, strict=False))  # the members disagree about their link
    own = (c for node, mbit in measured.items() for c in cells([mbit] * 2) if c.writer == node)
    newer = tuple(msgspec.structs.replace(cell, version=cell.version + 1) for cell in own)
    view, delta = view_on([1000] * 2), ViewDelta(newer, reports_of(NODES[:2]).reports)
    for _ in range(10):
        view = next_view(view, config_of(2), delta, STANDBY_TRAFFIC)
    assert view.solo_trainer is not None
    assert view.standby == ()


def test_active_set_has_its_own_plan_and_contains_the_leader() -> None:
    view = view_on([1000, 1000, 10, 1000])
    active = (*NODES[:2], NODES[3])
    assert preferred_root(view) in active
    plan = make_plan(view, active, 400, STANDBY_TRAFFIC.nbytes)
    assert view.active_set is not None
    assert plan.stripes == view.active_set.stripes
    assert plan.predicted_ns < estimates_of(view).active_ns
    shown = restricted_view(view, view.active_set)
    assert shown.members == active
    assert make_plan(shown, active, 400, STANDBY_TRAFFIC.nbytes).stripes == plan.stripes


def test_standby_member_becomes_active_when_its_link_is_as_fast_as_the_others() -> None:
    view = view_on([1000, 1000, 1000, 10])
    config = config_of(4)
    newer = tuple(
        msgspec.structs.replace(cell, version=cell.version + 1) for cell in cells([1000] * 4)
    )
    view = next_view(view, config, ViewDelta(newer, reports_of(NODES[:3]).reports), STANDBY_TRAFFIC)
    assert view.standby == ()


@pytest.mark.parametrize(("rounds", "standby"), [(10_000, ()), (10, NODES[3:4])])
def test_standby_member_returns_only_if_that_saves_more_than_its_state_transfer(rounds, standby):
    newer = tuple(msgspec.structs.replace(cell, version=2) for cell in cells([1000] * 4))
    delta, remaining = ViewDelta(newer, reports_of(NODES[:3]).reports), RemainingWork(rounds, 2**27)
    view = next_view(
        view_on([1000, 1000, 1000, 10]), config_of(4), delta, STANDBY_TRAFFIC, remaining
    )
    assert view.standby == standby


def test_active_set_is_reselected_when_one_of_its_members_leaves() -> None:
    view = view_on([1000, 1000, 1000, 1000, 10])
    assert view.standby == NODES[4:5]
    config = config_of(5)
    smaller = config.changed(removed=config.ids[:1])
    view = next_view(view, smaller, reports_of(NODES[1:4]), STANDBY_TRAFFIC)
    assert view.members == NODES[1:5]
    assert view.standby == NODES[4:5]


@pytest.mark.slow
@given(st.lists(st.sampled_from([5, 50, 500, 1000]), min_size=2, max_size=8), st.data())
def test_active_set_is_a_quorum_and_no_other_mode_is_clearly_faster(
    mbits: list[int], data: st.DataObject
) -> None:
    view = view_on(mbits)
    config = config_of(len(mbits))
    working = [member.id for member in config.members if member.node not in view.standby]
    assert config.is_quorum(working)
    found = estimates_of(view)
    current_ns = found.active_ns if view.solo_trainer is None else found.solo_ns[view.solo_trainer]
    assert current_ns <= 1.25 * min(found.active_ns, found.all_ns, *found.solo_ns.values())
    # A node that receives the view has none of its cached values and must get the same result.
    copied = msgspec.structs.replace(view)
    delta = reports_of(config.nodes, data.draw(st.integers(1, 5_000)))
    after = next_view(view, config, delta, STANDBY_TRAFFIC)
    assert after.digest() == next_view(copied, config, delta, STANDBY_TRAFFIC).digest()
