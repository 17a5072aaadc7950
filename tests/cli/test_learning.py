"""A job that is no better than guessing is told from those that had no time, and from good ones."""

import re
from typing import Any

import pytest

from greedw_cli.status_details import learning_check
from greedw_p2p.jobs.model_labels import baseline_from_counts

DIGITS = (200, 225, 198, 206, 196, 173, 203, 214, 189, 196)


def a_job(held_out: tuple[int, ...], accuracy: float | None, loss: float | None, **changes: Any):
    guess = baseline_from_counts(held_out)
    usual = {
        "state": "finished",
        "round": 320,
        "first_round": 0,
        "batch": 256,
        "held_out": sum(held_out),
        "accuracy": accuracy,
        "held_out_loss": loss,
        "smoothed": None,
        "guess": guess and {"classes": guess.classes, "share": guess.share, "loss": guess.loss},
    }
    return usual | changes


def smoothed(mean: float, trend: str = "level") -> dict[str, Any]:
    return {"mean": mean, "trend": trend, "rounds": 64}


@pytest.mark.parametrize(
    ("job", "advice"),
    [
        # All as measured on the embedded digits or on texts.
        (a_job(DIGITS, 0.103, 105.7, smoothed=smoothed(91.2)), "rose .*: try a smaller --lr"),
        (a_job(DIGITS, 0.1125, 2.818, smoothed=smoothed(2.65), batch=1), "a larger --batch than 1"),
        (a_job(DIGITS, 0.099, 2.305, smoothed=smoothed(2.324)), "where it began: try another --lr"),
        (a_job(DIGITS, 0.107, 40.0, round=32, smoothed=smoothed(33.1)), "a smaller --lr"),
        (a_job((131, 19), 131 / 150, 0.39, smoothed=smoothed(0.41)), "where it began"),
        (a_job((131, 19), 0.8, 4e5, round=135), "rose"),
        (a_job((3, 3), 0.5, 1e5, round=20, smoothed=smoothed(2e5)), "rose"),
        (a_job((50, 50), 0.5, 1.9, smoothed=smoothed(0.05)), "trained on alone: give it more"),
        (a_job(DIGITS, 0.098, 2.31, state="stopped"), "another --lr"),
    ],
)
def test_job_as_good_as_guessing_has_learnt_nothing_and_says_what_to_try(
    job: dict[str, Any], advice: str
) -> None:
    told = learning_check(job)
    assert told["learnt"] is False
    verdict, what_to_do = told["lesson"].splitlines()
    assert verdict.startswith("Learnt nothing: ")
    assert re.search(advice, what_to_do)


@pytest.mark.parametrize(
    ("job", "learnt"),
    [
        (a_job(DIGITS, 0.224, 2.193, round=1), True),
        (a_job(DIGITS, 0.95, 0.2), True),
        (a_job(DIGITS, 0.4, 9.0), True),  # too sure of itself, but far from guessing
        (a_job((10, *(5,) * 58), 1 / 30, 4.071, round=50), None),  # many classes, one pass
        (a_job((5,) * 60, 0.0167, 4.09, smoothed=smoothed(4.05, "falling")), None),
        (a_job((131, 19), 131 / 150, 0.543, round=10), None),  # the loss comes down from 0.69
        (a_job((131, 19), 131 / 150, 0.3), None),  # names one class, and knows when to doubt
        (a_job((131, 19), 0.967, 0.132), True),
        (a_job((950, 50), 0.99, 0.05), True),
        (a_job((3, 3), 0.5, 0.686, round=4), None),
        (a_job((3, 3), 0.5, 0.9, smoothed=smoothed(0.1)), None),  # three samples are bad luck
        (a_job(DIGITS, 0.1, 9.0, state="running"), None),
        (a_job((), None, None), None),  # PageRank
        (a_job((), 0.1, 9.0), None),  # a program: nobody knows its classes
        (a_job(DIGITS, None, None, state="stopped"), None),  # never measured
    ],
)
def test_no_alarm_is_given_where_something_was_learnt_or_nobody_can_say(
    job: dict[str, Any], learnt: bool | None
) -> None:
    assert learning_check(job) == {"learnt": learnt, "lesson": ""}
