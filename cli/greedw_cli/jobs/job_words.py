"""What a job's figures are called: most jobs learn, some rank the nodes of a graph."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from greedw_cli import figures
from greedw_cli.seen import TAKES_PART, JobSeen
from greedw_p2p.jobs.kinds import PROGRAM, ranks_nodes
from greedw_p2p.node.status import MemberStatus, WaysStatus


@dataclass(frozen=True, slots=True)
class Words:
    """``loss`` and ``unit`` name what the log counts; ``run`` is a pass over all units.

    A job that ``ends_when_done`` usually does not reach its last round.
    """

    loss: str
    unit: str
    run: str
    ends_when_done: bool


LEARNING: Final = Words("loss", "sample", "epoch", ends_when_done=False)
RANKING: Final = Words("change", "block", "round", ends_when_done=True)
"""Units are blocks of edges, and the loss is how much a round has changed the ranks."""

_ARROWS: Final = {
    "falling": "\N{SOUTH EAST ARROW}",
    "level": "\N{RIGHTWARDS ARROW}",
    "rising": "\N{NORTH EAST ARROW}",
    "": "",
}


def words_of(kind: str) -> Words:
    """Return the words for a kind of job."""
    return RANKING if ranks_nodes(kind) else LEARNING


def loss_text(job: JobSeen) -> str:
    """Return what the newest rounds have come to, and whether that falls."""
    words = words_of(job.kind)
    text = f"{words.loss} {figures.loss(_loss_of(job))}"
    if job.smoothed is not None:
        return f"{text} ({job.smoothed.trend})" if job.smoothed.trend else text
    return f"{text} in the last round" if words is LEARNING and job.loss is not None else text


def ways_text(ways: WaysStatus, members: int) -> str:
    """Say who trains, and what a round takes that way and the others."""
    together, everybody = figures.millis(ways.together_ms), figures.millis(ways.everybody_ms)
    fastest = f", {ways.fastest} alone {figures.millis(ways.alone_ms)}" if ways.fastest else ""
    if ways.alone:
        alone = figures.millis(ways.alone_ms)
        return f"{ways.alone} trains alone: {alone} a round, all {members} together {everybody}"
    if ways.resting:
        named = ", ".join(ways.resting)
        verb, them = ("rests", "it") if len(ways.resting) == 1 else ("rest", "them")
        without = f"without {them} a round takes {together}"
        return f"{named} {verb}: {without}, with {them} {everybody}{fastest}"
    return f"all {members} train together: {together} a round{fastest}"


def work_text(ways: WaysStatus, members: Sequence[MemberStatus]) -> str:
    """Say how many members train.

    The predicted round times assume all members, so they are omitted when some cannot train.
    """
    able = [member.name for member in members if _can_train(member)]
    if len(able) == len(members):
        return ways_text(ways, len(members))
    if ways.alone in able:
        return f"{ways.alone} trains alone: {figures.millis(ways.alone_ms)} a round"
    if ways.alone:
        return f"{ways.alone} was training alone and is not available"
    resting = [name for name in able if name in ways.resting]
    training = len(able) - len(resting)
    verb = "trains" if training == 1 else "train together"
    text = f"{training} of {len(members)} {verb}"
    if resting:
        text += f"; {', '.join(resting)} {'rests' if len(resting) == 1 else 'rest'}"
    return text


def _can_train(member: MemberStatus) -> bool:
    # Plans route around a broken link, so a member that only others reach still trains.
    is_up = member.state in TAKES_PART or member.state == "indirect"
    return is_up and member.can_compute and not member.left_out


def short_loss(job: JobSeen) -> str:
    """Return the same figure where there is little room, with an arrow for the trend."""
    arrow = _ARROWS[job.smoothed.trend] if job.smoothed else ""
    return f"{figures.loss(_loss_of(job))} {arrow}".rstrip()


def _loss_of(job: JobSeen) -> float | None:
    """Return the smoothed loss; if the daemon has not seen the rounds, that of the last one."""
    return job.loss if job.smoothed is None else job.smoothed.mean


def score_text(job: JobSeen) -> str:
    """Return what was measured on the held-out samples."""
    return f"held-out {short_score(job)}" if has_loss_alone(job) else f"accuracy {short_score(job)}"


def short_score(job: JobSeen) -> str:
    """Return the same where there is little room."""
    if has_loss_alone(job):
        return f"loss {figures.loss(job.held_out_loss)}"
    return figures.percent(job.accuracy)


def has_loss_alone(job: JobSeen) -> bool:
    """Tell whether a program says nothing of what is right, as a language model's does not."""
    return job.kind == PROGRAM and not job.accuracy and job.held_out_loss is not None


def skipped_text(job: JobSeen) -> str:
    """Return how much training a job has skipped; empty if none."""
    counts: list[str] = []
    if job.skipped_rounds:
        done = figures.plural(job.round - job.first_round, "round")
        counts.append(f"{job.skipped_rounds:,} of {done}")
    if job.skipped_samples:
        counts.append(f"local steps with {figures.plural(job.skipped_samples, 'sample')}")
    return f"skipped {' and '.join(counts)}; see greedw jobs audit {job.id}" if counts else ""


def warnings_of(job: JobSeen) -> list[str]:
    """Return a job's warnings about skipped work, except for causes that its reason names."""
    causes = [skip.text for skip in job.skips if skip.cause not in job.reason]
    return [*causes, *filter(None, [skipped_text(job)])]
