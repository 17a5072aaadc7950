"""The status as commands show it: each job with its smoothed loss, and what the machines do."""

from collections.abc import Iterable, Mapping
from math import log
from typing import Any, Final

import msgspec

from greedw_cli import figures
from greedw_daemon.jobs.totals import SmoothedLoss, WorkTime
from greedw_p2p.jobs.legend import Guess
from greedw_p2p.node.status import JobStatus, MemberStatus, NodeStatus

TAKES_PART: Final = frozenset({"alive", "leaving"})
"""States of members that work goes on with."""


class JobSeen(JobStatus, frozen=True, kw_only=True):
    """A job; ``loss`` is that of its newest round, ``smoothed`` what people want to know.

    There is no smoothed one of a job that ended before the daemon was started. ``about`` tells what
    was found in its data, in lines, where it was started.
    """

    smoothed: SmoothedLoss | None = None
    about: tuple[str, ...] = ()
    guess: Guess | None = None
    """What somebody reaches who looks at no sample; None of programs, graphs and old jobs."""

    learnt: bool | None = None
    """Whether it is better than that, once it has ended; None where nobody can say."""

    lesson: str = ""
    """What to do where it is not."""

    saving: bool = False
    """Whether the job has ended, and counts as running until its last checkpoint is written."""

    save_error: str = ""
    """Why the last checkpoint could not be written on this machine."""


class Totals(msgspec.Struct, frozen=True):
    """What commands need of the daemon's totals."""

    work: WorkTime | None = None


class NodeSeen(NodeStatus, frozen=True, kw_only=True):
    """A node's status with what its daemon has summed up."""

    jobs: tuple[JobSeen, ...]
    totals: Totals = Totals()


def with_losses(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status with the smoothed losses and what they say in the jobs.

    The daemon lists them by job.
    """
    losses = status.get("totals", {}).get("losses", {})
    jobs = [job | {"smoothed": losses.get(job["id"])} for job in status["jobs"]]
    return {**status, "jobs": [job | lesson_of(job) for job in jobs]}


def newest_job(node: NodeSeen) -> JobSeen | None:
    """Return the job that runs, or the one that ran last."""
    return node.jobs[-1] if node.jobs else None


def unwell(members: Iterable[MemberStatus]) -> list[MemberStatus]:
    """Return the members that work goes on without, if it does."""
    return [member for member in members if member.state not in TAKES_PART]


# Chance is what somebody reaches who always names the most frequent class. A model that does no
# better may still have learnt how sure it can be: then its loss is below that of any constant
# answer.
ENDED: Final = frozenset({"finished", "paused", "stopped", "interrupted"})

_SHORT_ROUNDS: Final = 100
"""A job of fewer has perhaps had no time: it has learnt nothing only if its loss is above that of a
die, where it began."""

_MARGIN: Final = 0.1
"""Accuracy must be above chance by this part of it, or of what is missing to 1, to say anything."""

_FEW_SAMPLES: Final = 30
"""Held out, these are too few to tell a model that knows its own samples by heart from bad luck."""

_RISEN: Final = 1.1
"""Models of greedw's own begin within this factor of a die's loss."""

_SMALL_BATCH: Final = 8


def has_learnt(job: Mapping[str, Any]) -> bool | None:
    """Tell whether a job, as the status has it, is better than guessing; None if nobody can say.

    Nobody can while it runs, of programs and graphs, or if it had too little time.
    """
    guess, accuracy, loss = job.get("guess"), job["accuracy"], job.get("held_out_loss")
    if job["state"] not in ENDED or not guess or accuracy is None or loss is None:
        return None
    chance, least = guess["share"], guess["loss"]
    if accuracy > chance + _MARGIN * min(chance, 1 - chance):
        return True
    smoothed = job["smoothed"]
    is_short = job["round"] - job.get("first_round", 0) < _SHORT_ROUNDS
    is_falling = smoothed is not None and smoothed["trend"] == "falling"
    if loss < (log(guess["classes"]) if is_short or is_falling else least):
        return None
    knows_its_own = smoothed is not None and smoothed["mean"] < least * (1 - _MARGIN)
    return None if knows_its_own and job["held_out"] < _FEW_SAMPLES else False


def lesson_of(job: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a status is to say of a job besides: ``learnt``, and a ``lesson`` for people.

    The lesson is empty unless the job has learnt nothing.
    """
    learnt = has_learnt(job)
    return {"learnt": learnt, "lesson": _lesson(job) if learnt is False else ""}


def _lesson(job: Mapping[str, Any]) -> str:
    accuracy, share = figures.percent(job["accuracy"]), figures.percent(job["guess"]["share"])
    return (
        f"Learnt nothing: {accuracy} right is as good as guessing, as {share} of the held-out"
        f" samples are of one class.\n{_advice(job)}"
    )


def _advice(job: Mapping[str, Any]) -> str:
    guess, smoothed, batch = job["guess"], job["smoothed"], job["batch"]
    loss = smoothed["mean"] if smoothed else job["held_out_loss"]
    if loss < guess["loss"] * (1 - _MARGIN):
        return (
            "The loss fell on the samples that it was trained on alone: give it more of them, or"
            " fewer --epochs."
        )
    has_risen = loss > _RISEN * log(guess["classes"])
    what = "rose from the beginning" if has_risen else "is where it began"
    if batch < _SMALL_BATCH:
        return f"The loss {what}: try a larger --batch than {batch}, or a smaller --lr."
    if has_risen:
        return f"The loss {what}: try a smaller --lr."
    return f"The loss {what}: try another --lr, ten times smaller or ten times larger."
