"""The daemon's status, extended for display.

Each job gains its smoothed loss and a learning check: whether the model beats the baseline of the
best constant prediction.
"""

from collections.abc import Iterable, Mapping
from math import log
from typing import Any, Final

import msgspec

from greedw_cli import formatting
from greedw_daemon.history.totals import SmoothedLoss, TimeBreakdown
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.node.status import JobStatus, MemberStatus, NodeStatus

PARTICIPATING_STATES: Final = frozenset({"alive", "leaving"})
"""States of members that participate in rounds."""


class JobDetails(JobStatus, frozen=True, kw_only=True):
    """A job's status; ``loss`` is from the latest round, ``smoothed`` is for display.

    ``smoothed`` is None for a job that ended before the daemon started.
    """

    smoothed: SmoothedLoss | None = None
    learnt: bool | None = None
    """Whether the ended job beats the baseline; None if that cannot be determined."""

    lesson: str = ""
    """Warning with tuning advice if the job does not beat the baseline; otherwise empty."""


class Totals(msgspec.Struct, frozen=True):
    """The part of the daemon's aggregate round statistics (``totals``) that commands use."""

    work: TimeBreakdown | None = None


class NodeDetails(NodeStatus, frozen=True, kw_only=True):
    """A node's status together with its daemon's aggregate round statistics."""

    jobs: tuple[JobDetails, ...]
    totals: Totals = Totals()
    runs: tuple[RunStatus, ...] = ()


def with_losses(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status whose jobs include their smoothed loss and the learning check.

    The daemon reports smoothed losses under the key ``totals``, by job id.
    """
    losses = status.get("totals", {}).get("losses", {})
    jobs = [job | {"smoothed": losses.get(job["id"])} for job in status["jobs"]]
    return {**status, "jobs": [job | learning_check(job) for job in jobs]}


def newest_job(node: NodeDetails) -> JobDetails | None:
    """Return the running job, or else the most recent one."""
    return node.jobs[-1] if node.jobs else None


def unavailable_members(members: Iterable[MemberStatus]) -> list[MemberStatus]:
    """Return the members that cannot currently participate in rounds."""
    return [member for member in members if member.state not in PARTICIPATING_STATES]


# Chance accuracy is the accuracy of always predicting the most frequent class. A model with no
# higher accuracy may still have learned calibrated probabilities: its loss is then below the loss
# of any constant prediction.
ENDED: Final = frozenset({"finished", "paused", "stopped", "interrupted"})

_SHORT_JOB_ROUNDS: Final = 100
"""A job with fewer rounds may not have had time to learn. Such a job fails the check only if its
loss is at least log(classes), the loss of the uniform prediction at which training starts."""

_MARGIN: Final = 0.1
"""Required margin over chance accuracy, as a fraction of min(chance, 1 - chance)."""

_HELD_OUT_SAMPLES_MIN: Final = 30
"""With fewer held-out samples, overfitting cannot be distinguished from sampling noise."""

_INITIAL_LOSS_FACTOR: Final = 1.1
"""A built-in model's initial loss is within this factor of the loss of a uniform prediction."""

_SMALL_BATCH: Final = 8


def beats_baseline(job: Mapping[str, Any]) -> bool | None:
    """Return whether a job's model beats the best constant prediction; None if undetermined.

    The result is None for running jobs, programs, graphs, and jobs that had too little time.
    """
    baseline, accuracy, loss = job.get("guess"), job["accuracy"], job.get("held_out_loss")
    if job["state"] not in ENDED or not baseline or accuracy is None or loss is None:
        return None
    chance, baseline_loss = baseline["share"], baseline["loss"]
    if accuracy > chance + _MARGIN * min(chance, 1 - chance):
        return True
    smoothed = job["smoothed"]
    is_short = job["round"] - job.get("first_round", 0) < _SHORT_JOB_ROUNDS
    is_falling = smoothed is not None and smoothed["trend"] == "falling"
    if loss < (log(baseline["classes"]) if is_short or is_falling else baseline_loss):
        return None
    is_overfitted = smoothed is not None and smoothed["mean"] < baseline_loss * (1 - _MARGIN)
    return None if is_overfitted and job["held_out"] < _HELD_OUT_SAMPLES_MIN else False


def learning_check(job: Mapping[str, Any]) -> dict[str, Any]:
    """Return the extra status fields ``learnt`` and ``lesson`` (human-readable advice).

    The advice is empty unless the job failed to beat the baseline.
    """
    learnt = beats_baseline(job)
    return {"learnt": learnt, "lesson": _no_learning_message(job) if learnt is False else ""}


def _no_learning_message(job: Mapping[str, Any]) -> str:
    accuracy, share = formatting.percent(job["accuracy"]), formatting.percent(job["guess"]["share"])
    return (
        f"The model learned nothing: {accuracy} accuracy is no better than guessing, since "
        f"{share} of the held-out samples are in one class.\n{_advice(job)}"
    )


def _advice(job: Mapping[str, Any]) -> str:
    baseline, smoothed, batch = job["guess"], job["smoothed"], job["batch"]
    loss = smoothed["mean"] if smoothed else job["held_out_loss"]
    if loss < baseline["loss"] * (1 - _MARGIN):
        return (
            "Only the training loss fell (overfitting): use more training samples, or fewer "
            "--epochs."
        )
    has_risen = loss > _INITIAL_LOSS_FACTOR * log(baseline["classes"])
    trend = "rose from the start" if has_risen else "did not fall"
    if batch < _SMALL_BATCH:
        return f"The loss {trend}: try a larger --batch than {batch}, or a smaller --lr."
    if has_risen:
        return f"The loss {trend}: try a smaller --lr."
    return f"The loss {trend}: try an --lr that is ten times smaller or ten times larger."
