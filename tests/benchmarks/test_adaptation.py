"""Metrics for how plans adapt to a network change."""

import pytest

from network.adaptation import evaluate_change, plan_changes
from network.rounds import Round

BOUND_S = 1.0


def rounds(*seconds: float, knows_from: int = 0, plan_from: int = 0) -> list[Round]:
    """Return rounds with the true bound from ``knows_from`` and plan 3 from ``plan_from``."""
    return [
        Round(
            number=10 + index,
            seconds=each,
            predicted_s=each,
            view_bound_s=1.046 if index >= knows_from else 0.3,
            plan=3 if index >= plan_from else 2,
            depth=3,
            stripes=1,
        )
        for index, each in enumerate(seconds)
    ]


def test_recovery_is_counted_from_the_round_in_progress() -> None:
    outcome = evaluate_change(
        "it", BOUND_S, 2, rounds(4.0, 3.0, 1.2, 1.1, knows_from=1, plan_from=2)
    )
    assert outcome.known_after == 1
    assert outcome.fast_after == 2
    assert outcome.plan_changes == 1
    assert outcome.is_met


def test_single_fast_round_does_not_count_as_recovery() -> None:
    outcome = evaluate_change("it", BOUND_S, 3, rounds(4.0, 1.1, 4.0, 4.0, 1.1, 1.2))
    assert outcome.fast_after == 4
    assert not outcome.is_met


@pytest.mark.parametrize("seconds", [(4.0, 3.0, 2.0), ()])
def test_goal_is_missed_when_rounds_never_recover(seconds: tuple[float, ...]) -> None:
    outcome = evaluate_change("it", BOUND_S, 3, rounds(*seconds, knows_from=9))
    assert outcome.fast_after is None
    assert outcome.known_after is None
    assert not outcome.is_met


def test_plan_changes_are_counted_from_the_previous_plan() -> None:
    assert plan_changes(0, rounds(1.0, 1.0)) == 3
    assert plan_changes(3, rounds(1.0, 1.0)) == 0
    assert plan_changes(3, []) == 0
