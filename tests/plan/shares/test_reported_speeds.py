"""Reported speeds: plans stay valid for any report, and implausible ones are flagged."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.shares.reported_speeds import (
    SPEED_RATIO_MAX,
    implausible_reports,
    reported_speeds,
)
from greedw_p2p.plan.view import RoundReport, View, ViewDelta, Workload

NODES = tuple(NodeId(f"{number:032x}") for number in range(3))
CONFIG = Config(
    tuple(Member(node, Incarnation(1), node[-2:], Address("127.0.0.1", 7_946)) for node in NODES)
)
EXTREME_VALUES = st.sampled_from([0, 1, 2, 1_000, 2**31, 2**62 - 1])


def report(
    node: int, units: int, compute_us: int, fixed_us: int = 0, apply_us: int = 0
) -> RoundReport:
    return RoundReport(NODES[node], units, compute_us, fixed_us, 0, 0, 0, apply_us=apply_us)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(EXTREME_VALUES, EXTREME_VALUES, EXTREME_VALUES, EXTREME_VALUES),
        min_size=6,
        max_size=6,
    )
)
def test_any_reports_give_an_encodable_view_and_a_plan_that_covers_all_units(
    reported: list[tuple[int, int, int, int]],
) -> None:
    view = genesis_view(CONFIG)
    for first in (0, 3):
        reports = tuple(report(n, *reported[first + n]) for n in range(3))
        view = next_view(view, CONFIG, ViewDelta((), reports), Workload(1_000))
        again = msgspec.msgpack.decode(msgspec.msgpack.encode(view), type=View)
        assert again.digest() == view.digest()
        assert sum(span.units for span in make_plan(view, NODES, 100, 1_000).spans) == 100


@pytest.mark.parametrize("compute_us", [0, 1, 2**62 - 1])
def test_only_the_report_with_an_impossible_speed_is_flagged(compute_us: int) -> None:
    reports = [report(0, 64, 64_000), report(1, 64, 50_000), report(2, 64, compute_us)]
    assert [wrong.node for wrong in implausible_reports(reports)] == [NODES[2]]


def test_apply_time_above_one_day_is_flagged() -> None:
    reports = [report(0, 64, 64_000), report(1, 64, 50_000, apply_us=86_400_000_001)]
    assert [wrong.node for wrong in implausible_reports(reports)] == [NODES[1]]


def test_near_zero_compute_time_is_clamped_to_the_maximum_speed_ratio() -> None:
    reported = reported_speeds([report(0, 64, 64_000), report(1, 64, 50_000), report(2, 64, 1)])
    assert reported[NODES[2]].unit_ns == 50_000 * 1000 // 64 // SPEED_RATIO_MAX
    assert reported[NODES[0]].is_plausible


def test_speeds_a_hundred_times_apart_are_plausible() -> None:
    assert not implausible_reports([report(0, 500, 50_000), report(1, 5, 50_000), report(2, 0, 0)])
