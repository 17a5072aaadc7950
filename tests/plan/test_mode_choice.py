"""The choice of a job's execution mode by time to the same loss."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from greedw_p2p.plan.costs.broadcast import rounding_signatures_of
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.mode_choice import choose_mode, first_reports
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.view import ViewDelta, Workload
from greedw_p2p.record import pack, unpack
from tests.support.plan.mode_choice import (
    EXACT,
    HOME,
    LOCAL,
    MS,
    PARALLEL,
    SOLO,
    WORKLOAD,
    candidates_of,
    cluster_of,
    times_of,
)
from tests.support.views import node_id

FASTEST = replace(EXACT, int8_bytes=500_000, round_steps_max=2_000)


def choice_of(mbit, step_ms=HOME, workload=WORKLOAD, options=FASTEST, **changes):
    mbits = mbit if isinstance(mbit, tuple) else [mbit] * len(step_ms)
    return choose_mode(*cluster_of(mbits), workload, replace(options, **changes), times_of(step_ms))


@pytest.mark.parametrize(
    ("mbit", "name", "is_int8"),
    [(5_000, PARALLEL, False), (600, PARALLEL, True), (30, LOCAL, True), (1, SOLO, False)],
)
def test_result_changes_only_where_that_is_faster(mbit, name, is_int8):
    chosen = choice_of(mbit)
    assert (chosen.mode.name, chosen.mode.is_int8) == (name, is_int8)
    assert (chosen.default_ns > 1.1 * chosen.mode.progress_ns) == is_int8


def test_int8_is_chosen_although_the_backward_pass_hides_most_of_the_all_reduce():
    workload = Workload(44_000_000, solo_units=32, standby_units=32, overlap_units=32)
    options = replace(EXACT, int8_bytes=24_000_000, dense_bytes=91_000_000)
    chosen = choice_of(1_000, (2_000, 2_000), workload, options)
    assert chosen.mode.is_int8
    assert chosen.default_ns < 1.1 * chosen.mode.progress_ns


@pytest.mark.parametrize("mbit", [300, 30])
def test_result_is_kept_without_permission(mbit):
    chosen = choice_of(mbit, options=EXACT)
    assert chosen.mode.progress_ns == chosen.default_ns
    assert not chosen.mode.is_int8
    assert LOCAL not in candidates_of(chosen)


def test_one_slow_link_leads_to_standby_instead_of_a_changed_result():
    mbits, step_ms = (5_000, 5_000, 5_000, 8), [300] * 4
    mode = choice_of(mbits, step_ms).mode
    assert (mode.name, mode.is_int8) == (PARALLEL, False)
    assert mode.round_ns / MS == pytest.approx(30 + 270 * 11 / 32, rel=0.1)
    assert choice_of(mbits, step_ms, replace(WORKLOAD, standby_units=0)).mode.name is LOCAL


def test_parameter_broadcast_of_unlike_devices_counts_against_int8():
    signatures = {node_id(number): number for number in range(4)}
    unlike = replace(
        WORKLOAD, rounding_signatures=rounding_signatures_of(signatures, signatures, 2_000_000)
    )
    chosen = choice_of(300, workload=replace(unlike, standby_units=0))
    assert chosen.mode.name is LOCAL
    added_ns = (
        candidates_of(chosen)[PARALLEL].round_ns - choice_of(300, round_steps_max=0).mode.round_ns
    )
    assert added_ns / MS == pytest.approx(160, rel=0.1)  # three copies of 16 Mbit at 300 Mbit/s


def test_much_slower_machines_do_not_justify_local_sgd():
    chosen = choice_of(30, (900, 30, 900, 900))
    assert (chosen.mode.name, chosen.fastest, chosen.default_ns) == (SOLO, node_id(1), 30 * MS)


def test_job_that_must_keep_all_members_has_no_single_node_mode():
    chosen = choice_of(1, workload=Workload(WORKLOAD.nbytes))
    assert chosen.mode.name is LOCAL
    assert SOLO not in candidates_of(chosen)


def test_member_without_a_time_counts_as_the_slowest_and_an_excluded_one_only_as_a_voter():
    assert choice_of(30, (300, 300, 600, 0)) == choice_of(30)
    assert choice_of((30, 30, 30, 30, 1)) == choice_of((30,) * 5)
    assert choice_of((30, 30, 30, 30, 1)).mode == choice_of(30).mode


def test_first_round_of_local_sgd_is_shared_by_speed():
    chosen = choice_of(30)
    delta = ViewDelta(reports=first_reports(times_of(HOME), 32, None, chosen))
    view = next_view(*cluster_of([30] * 4), delta, Workload(500_000, micro_batch_size=32))
    plan = make_plan(view, view.members, 12 * 32, 500_000)
    # Every member takes all steps, so the fixed cost weighs more on the slow ones.
    assert [span.units // 32 for span in plan.spans] == [5, 5, 1, 1]


_TIMES = st.sampled_from([0, 1, 1_000, 10**6, 2**62 - 1])


@pytest.mark.slow
@settings(max_examples=40)
@given(st.lists(st.builds(StepTime, _TIMES, _TIMES), min_size=1, max_size=3))
def test_any_reported_times_give_a_choice_that_peers_accept(reported):
    times = {node_id(number): time for number, time in enumerate(reported)}
    chosen = choose_mode(*cluster_of([30] * 3), WORKLOAD, FASTEST, times)
    for record in (chosen, ViewDelta(reports=first_reports(times, 32, None, chosen))):
        assert unpack(pack(record), type(record)) == record
