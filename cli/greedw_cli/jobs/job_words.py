"""Text for a job's metrics and execution mode, for training and PageRank jobs."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from greedw_cli import figures
from greedw_cli.seen import TAKES_PART, JobSeen
from greedw_p2p.jobs.kinds import PROGRAM, ranks_nodes
from greedw_p2p.node.status import MemberStatus, WaysStatus


@dataclass(frozen=True, slots=True)
class Words:
    """The display terms for one kind of job.

    ``loss`` and ``unit`` name the metric and the work unit; ``run`` names a pass over all units. A
    job with ``ends_when_done`` usually converges before its last round.
    """

    loss: str
    unit: str
    run: str
    ends_when_done: bool


LEARNING: Final = Words("loss", "sample", "epoch", ends_when_done=False)
RANKING: Final = Words("change", "block", "round", ends_when_done=True)
"""PageRank: work units are blocks of edges, and the metric is the change in ranks per round."""

_ARROWS: Final = {
    "falling": "\N{SOUTH EAST ARROW}",
    "level": "\N{RIGHTWARDS ARROW}",
    "rising": "\N{NORTH EAST ARROW}",
    "": "",
}


def words_of(kind: str) -> Words:
    """Return the display terms for a kind of job."""
    return RANKING if ranks_nodes(kind) else LEARNING


def loss_text(job: JobSeen) -> str:
    """Return the recent loss and its trend."""
    words = words_of(job.kind)
    text = f"{words.loss} {figures.loss(_loss_of(job))}"
    if job.smoothed is not None:
        return f"{text} ({job.smoothed.trend})" if job.smoothed.trend else text
    return f"{text} in the last round" if words is LEARNING and job.loss is not None else text


def ways_text(ways: WaysStatus, members: int) -> str:
    """Describe the execution mode and compare its round time with the other modes."""
    together, everybody = figures.millis(ways.together_ms), figures.millis(ways.everybody_ms)
    fastest = f", {figures.millis(ways.alone_ms)} on {ways.fastest} alone" if ways.fastest else ""
    if ways.alone:
        alone = figures.millis(ways.alone_ms)
        return (
            f"Single-node mode on {ways.alone}. Round time: {alone}, against {everybody} on all "
            f"{members}"
        )
    if ways.resting:
        named = ", ".join(ways.resting)
        verb, them = ("is", "it") if len(ways.resting) == 1 else ("are", "them")
        without = f"Round time: {together} without {named if len(ways.resting) == 1 else them}"
        return f"{named} {verb} on standby. {without}, {everybody} with {them}{fastest}"
    return f"Data-parallel mode. Round time: {together} on all {members}{fastest}"


def work_text(ways: WaysStatus, members: Sequence[MemberStatus]) -> str:
    """Describe the execution mode and the number of members that train.

    The predicted round times assume all members, so they are omitted when some cannot train.
    """
    able = [member.name for member in members if _can_train(member)]
    if len(able) == len(members):
        return ways_text(ways, len(members))
    if ways.alone in able:
        return f"Single-node mode on {ways.alone}. Round time: {figures.millis(ways.alone_ms)}"
    if ways.alone:
        return f"{ways.alone} was training in single-node mode and is unavailable"
    resting = [name for name in able if name in ways.resting]
    training = len(able) - len(resting)
    verb = "is training" if training == 1 else "are training"
    text = f"{training} of {len(members)} members {verb}"
    if resting:
        text += f"; {', '.join(resting)} {'is' if len(resting) == 1 else 'are'} on standby"
    return text


def _can_train(member: MemberStatus) -> bool:
    # Plans route around a broken link, so a member that only others reach still trains.
    is_up = member.state in TAKES_PART or member.state == "indirect"
    return is_up and member.can_compute and not member.left_out


def short_loss(job: JobSeen) -> str:
    """Return the loss in compact form, with an arrow for the trend."""
    arrow = _ARROWS[job.smoothed.trend] if job.smoothed else ""
    return f"{figures.loss(_loss_of(job))} {arrow}".rstrip()


def _loss_of(job: JobSeen) -> float | None:
    """Return the smoothed loss, or the last round's if the daemon has no smoothed value."""
    return job.loss if job.smoothed is None else job.smoothed.mean


def score_text(job: JobSeen) -> str:
    """Return the held-out accuracy or loss, with its label."""
    return f"held-out {short_score(job)}" if has_loss_alone(job) else f"accuracy {short_score(job)}"


def short_score(job: JobSeen) -> str:
    """Return the held-out accuracy or loss in compact form."""
    if has_loss_alone(job):
        return f"loss {figures.loss(job.held_out_loss)}"
    return figures.percent(job.accuracy)


def has_loss_alone(job: JobSeen) -> bool:
    """Return whether a program reports a loss but no accuracy, as language models do."""
    return job.kind == PROGRAM and not job.accuracy and job.held_out_loss is not None


def skipped_text(job: JobSeen) -> str:
    """Describe the training work that a job skipped; empty if none."""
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
