"""The result tables that the benchmarks print."""

import pytest

import changes
import recovery
from network.adaptation import Adaptation
from network.rounds import Round
from report import spread, table


def test_table_aligns_names_left_and_values_right() -> None:
    assert table(["who", "s"], [["a", "1"], ["b", "2"]]) == (
        "| who | s |\n| --- | ---: |\n| a | 1 |\n| b | 2 |\n"
    )


def test_spread_is_the_median_and_the_range() -> None:
    assert spread([1500.0, 20.0, 10.0], "ms", 0) == "20 ms (10 to 1,500)"


def test_spread_has_no_range_when_there_is_one_value() -> None:
    assert spread([1.5]) == "1.50"


def test_crash_table_has_median_and_range_per_role(capsys: pytest.CaptureFixture[str]) -> None:
    crashes = [
        recovery.Crash(role, pace_s=0.03, next_s=next_s, round_s=0.09, start_s=2.0, rejoin_s=3.25)
        for role in recovery.ROLES
        for next_s in (0.01, 0.02, 1.5)
    ]
    recovery.print_table(crashes)
    head, _, leader, *others = capsys.readouterr().out.splitlines()
    assert head.startswith("| killed | round before the crash | first commit |")
    assert leader.startswith("| the leader | 30 ms (30 to 30) | 20 ms (10 to 1,500) |")
    assert leader.endswith("| 3,250 ms (3,250 to 3,250) |")
    assert len(others) == 2


def test_change_without_recovery_is_reported_as_never() -> None:
    slower = Adaptation("slower", 1.0, known_after=2, fast_after=None, plan_changes=1, rounds=15)
    times_s = [9.0] * changes.SETTLE_ROUNDS + [0.5] * 60 + [4.0] + [2.0] * 14
    rounds = [Round(number, time_s, 1.0, 1.0, 0, 1, 1) for number, time_s in enumerate(times_s)]
    result = changes.ScenarioResult("node", "homogeneous8", 6_650_000, 60, 0, [slower], rounds)
    assert changes.summary(result) == [
        ["none, 60 rounds on homogeneous8", "-", "-", "0", "0.50 s (0.50 to 0.50)"],
        ["slower", "2 rounds", "never", "1", "2.00 s (2.00 to 4.00)"],
    ]
