"""The tables that benchmarks print of what they measured."""

import pytest

import changes
import recovery
import soak
from network.following import Followed
from report import spread, table


def test_table_has_names_on_the_left_and_figures_on_the_right() -> None:
    assert table(["who", "s"], [["a", "1"], ["b", "2"]]) == (
        "| who | s |\n| --- | ---: |\n| a | 1 |\n| b | 2 |\n"
    )


def test_spread_is_the_median_and_the_range() -> None:
    assert spread([1500.0, 20.0, 10.0], "ms", 0) == "20 ms (10 to 1,500)"


def test_spread_has_no_range_when_there_is_one_value() -> None:
    assert spread([1.5]) == "1.50"


def test_losses_are_told_by_role_as_median_and_range(capsys: pytest.CaptureFixture[str]) -> None:
    losses = [
        recovery.Loss(role, pace_s=0.03, next_s=next_s, round_s=0.09, start_s=2.0, rejoin_s=3.25)
        for role in recovery.ROLES
        for next_s in (0.01, 0.02, 1.5)
    ]
    recovery.print_table(losses)
    head, _, leader, *others = capsys.readouterr().out.splitlines()
    assert head.startswith("| killed | round before the crash | first commit |")
    assert leader.startswith("| the leader | 30 ms (30 to 30) | 20 ms (10 to 1,500) |")
    assert leader.endswith("| 3,250 ms (3,250 to 3,250) |")
    assert len(others) == 2


def test_what_daemons_hold_is_told_for_each_half_of_the_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    looks = [
        soak.Look(at_s, node, 1, rss_mib=at_s, worker_mib=80.04, descriptors=29, tasks=4)
        for node in soak.NAMES
        for at_s in (100.0, 120.0, 200.0, 240.0)
    ]
    soak.print_halves(looks)
    founder = capsys.readouterr().out.splitlines()[2]
    assert founder == "| founder | 110 / 220 | 80.04 / 80.04 | 29 / 29 | 4 / 4 |"


def test_change_that_plans_never_followed_is_told_as_such() -> None:
    slower = Followed("slower", 1.0, known_after=2, fast_after=None, plan_changes=1, rounds=15)
    told = changes.Told("node", "homogeneous8", 6_650_000, 60, 0, [slower], [])
    assert changes.summary(told) == [
        ["none, 60 rounds on homogeneous8", "-", "-", "0"],
        ["slower", "2 rounds", "never", "1"],
    ]
