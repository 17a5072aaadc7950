"""Detection of chance-level results, without false alarms for short or good jobs."""

import re
from typing import Any

import msgspec
import pytest

from greedw_cli.status_details import JobDetails, with_learning_check
from greedw_p2p.compute.jobs.model_labels import baseline_from_counts
from tests.support.statuses import job_with

DIGITS = (200, 225, 198, 206, 196, 173, 203, 214, 189, 196)


def a_job(held_out: tuple[int, ...], accuracy: float | None, loss: float | None, **changes: Any):
    guess = baseline_from_counts(held_out)
    default = {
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
    return default | changes


def learning_check(job: dict[str, Any]) -> dict[str, Any]:
    details = msgspec.convert(msgspec.to_builtins(job_with()) | job, JobDetails)
    checked = msgspec.to_builtins(with_learning_check(details))
    return {key: checked[key] for key in ("learnt", "lesson")}


def smoothed(mean: float, trend: str = "level") -> dict[str, Any]:
    return {"mean": mean, "trend": trend, "rounds": 64}


@pytest.mark.parametrize(
    ("job", "advice"),
    [
        # All values were measured on the embedded digits or on texts.
        (a_job(DIGITS, 0.103, 105.7, smoothed=smoothed(91.2)), "rose .*: try a smaller --lr"),
        (a_job(DIGITS, 0.1125, 2.818, smoothed=smoothed(2.65), batch=1), "a larger --batch than 1"),
        (
            a_job(DIGITS, 0.099, 2.305, smoothed=smoothed(2.324)),
            "did not fall: try an --lr that is ten times",
        ),
        (a_job(DIGITS, 0.107, 40.0, round=32, smoothed=smoothed(33.1)), "a smaller --lr"),
        (a_job((131, 19), 131 / 150, 0.39, smoothed=smoothed(0.41)), "did not fall"),
        (a_job((131, 19), 0.8, 4e5, round=135), "rose"),
        (a_job((3, 3), 0.5, 1e5, round=20, smoothed=smoothed(2e5)), "rose"),
        (
            a_job((50, 50), 0.5, 1.9, smoothed=smoothed(0.05)),
            "overfitting.*: use more training samples",
        ),
        (a_job(DIGITS, 0.098, 2.31, state="stopped"), "an --lr that is ten times"),
    ],
)
def test_chance_level_job_is_reported_with_advice(job: dict[str, Any], advice: str) -> None:
    check = learning_check(job)
    assert check["learnt"] is False
    verdict, advice_line = check["lesson"].splitlines()
    assert verdict.startswith("The model learned nothing: ")
    assert re.search(advice, advice_line)


@pytest.mark.parametrize(
    ("job", "learnt"),
    [
        (a_job(DIGITS, 0.224, 2.193, round=1), True),
        (a_job(DIGITS, 0.95, 0.2), True),
        (a_job(DIGITS, 0.4, 9.0), True),  # overconfident, but far above chance
        (a_job((10, *(5,) * 58), 1 / 30, 4.071, round=50), None),  # many classes, one epoch
        (a_job((5,) * 60, 0.0167, 4.09, smoothed=smoothed(4.05, "falling")), None),
        (a_job((131, 19), 131 / 150, 0.543, round=10), None),  # the loss is falling from 0.69
        (
            a_job((131, 19), 131 / 150, 0.3),
            None,
        ),  # predicts one class, with informative probabilities
        (a_job((131, 19), 0.967, 0.132), True),
        (a_job((950, 50), 0.99, 0.05), True),
        (a_job((3, 3), 0.5, 0.686, round=4), None),
        (
            a_job((3, 3), 0.5, 0.9, smoothed=smoothed(0.1)),
            None,
        ),  # too few samples to rule out chance
        (a_job(DIGITS, 0.1, 9.0, state="running"), None),
        (a_job((), None, None), None),  # PageRank
        (a_job((), 0.1, 9.0), None),  # a program: its classes are unknown
        (a_job(DIGITS, None, None, state="stopped"), None),  # never evaluated
    ],
)
def test_no_warning_if_the_model_learned_or_the_result_is_inconclusive(
    job: dict[str, Any], learnt: bool | None
) -> None:
    assert learning_check(job) == {"learnt": learnt, "lesson": ""}
