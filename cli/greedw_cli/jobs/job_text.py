"""Text for a job's metrics and execution mode, for training and PageRank jobs."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from greedw_cli import formatting
from greedw_cli.status_details import PARTICIPATING_STATES, JobDetails
from greedw_p2p.cluster.node.status import MemberStatus, ModeStatus
from greedw_p2p.description.kinds import PROGRAM, is_pagerank


@dataclass(frozen=True, slots=True)
class JobTerms:
    """The display terms for one kind of job.

    ``loss`` and ``unit`` name the metric and the work unit; ``pass_name`` names a pass over all
    units. A job with ``ends_on_convergence`` usually converges before its last round.
    """

    loss: str
    unit: str
    pass_name: str
    ends_on_convergence: bool


TRAINING: Final = JobTerms("loss", "sample", "epoch", ends_on_convergence=False)
RANKING: Final = JobTerms("change", "block", "round", ends_on_convergence=True)
"""PageRank: work units are blocks of edges, and the metric is the change in ranks per round."""

_ARROWS: Final = {
    "falling": "\N{SOUTH EAST ARROW}",
    "level": "\N{RIGHTWARDS ARROW}",
    "rising": "\N{NORTH EAST ARROW}",
    "": "",
}


def terms_of(kind: str) -> JobTerms:
    """Return the display terms for a kind of job."""
    return RANKING if is_pagerank(kind) else TRAINING


def loss_text(job: JobDetails) -> str:
    """Return the recent loss and its trend, followed by the solo trainer's newest loss."""
    if not (newest := live_loss_text(job)):
        return _committed_loss_text(job)
    return newest if job.loss is None else f"{_committed_loss_text(job)}, {newest}"


def live_loss_text(job: JobDetails) -> str:
    """Return the solo trainer's newest loss, which is not committed yet; empty if none."""
    if job.live is None or job.live.loss is None:
        return ""
    return f"newest {terms_of(job.kind).loss} {formatting.loss(job.live.loss)}"


def _committed_loss_text(job: JobDetails) -> str:
    terms = terms_of(job.kind)
    text = f"{terms.loss} {formatting.loss(_loss_of(job))}"
    if job.smoothed is not None:
        return f"{text} ({job.smoothed.trend})" if job.smoothed.trend else text
    is_last_round = terms is TRAINING and job.loss is not None and job.live is None
    return f"{text} in the last round" if is_last_round else text


def mode_text(estimates: ModeStatus, members: int) -> str:
    """Describe the execution mode and compare its round time with the other modes."""
    active_time, all_members_time = (
        formatting.millis(estimates.active_ms),
        formatting.millis(estimates.all_ms),
    )
    fastest = (
        f", {formatting.millis(estimates.solo_ms)} on {estimates.fastest} alone"
        if estimates.fastest
        else ""
    )
    if estimates.solo_trainer:
        solo_time = formatting.millis(estimates.solo_ms)
        return (
            f"Single-node mode on {estimates.solo_trainer}. Round time: {solo_time}, against "
            f"{all_members_time} on all "
            f"{members}"
        )
    if estimates.standby:
        standby_names = ", ".join(estimates.standby)
        verb, pronoun = ("is", "it") if len(estimates.standby) == 1 else ("are", "them")
        active_text = (
            f"Round time: {active_time} without "
            f"{standby_names if len(estimates.standby) == 1 else pronoun}"
        )
        return (
            f"{standby_names} {verb} on standby. {active_text}, {all_members_time} with "
            f"{pronoun}{fastest}"
        )
    return f"Data-parallel mode. Round time: {active_time} on all {members}{fastest}"


def work_text(estimates: ModeStatus, members: Sequence[MemberStatus]) -> str:
    """Describe the execution mode and the number of members that train.

    The predicted round times assume all members, so they are omitted when some cannot train.
    """
    available = [member.name for member in members if _can_train(member)]
    if len(available) == len(members):
        return mode_text(estimates, len(members))
    if estimates.solo_trainer in available:
        return (
            f"Single-node mode on {estimates.solo_trainer}. Round time: "
            f"{formatting.millis(estimates.solo_ms)}"
        )
    if estimates.solo_trainer:
        return f"{estimates.solo_trainer} was training in single-node mode and is unavailable"
    standby = [name for name in available if name in estimates.standby]
    training = len(available) - len(standby)
    verb = "is training" if training == 1 else "are training"
    text = f"{training} of {len(members)} members {verb}"
    if standby:
        text += f"; {', '.join(standby)} {'is' if len(standby) == 1 else 'are'} on standby"
    return text


def without_options(names: Sequence[str]) -> list[str]:
    """Return the words of a command that exclude these machines."""
    return [word for name in names for word in ("--without", name)]


def quorum_text(command: str) -> str:
    """Recommend the command that excludes the machines that only the quorum needs."""
    return (
        "rounds need a quorum, which includes a machine that slows them down. Fewer machines "
        f"would be faster, but survive fewer failures: {command}"
    )


def quorum_advice(job: JobDetails) -> str:
    """Return the ``quorum_text`` for a running job; empty if the quorum costs it nothing."""
    if job.mode is None or not job.mode.worth_excluding:
        return ""
    name = shlex.quote(job.run or job.id)
    options = shlex.join(without_options(job.mode.worth_excluding))
    return quorum_text(f"greedw stop {name} && greedw resume {name} {options}")


def device_texts(members: Sequence[MemberStatus]) -> list[str]:
    """Describe each distinct device of a PyTorch job, with the members that use it."""
    names: dict[str, list[str]] = {}
    for member in members:
        if member.device:
            names.setdefault(member.device, []).append(member.name)
    return [f"{device} on {formatting.listing(group)}" for device, group in names.items()]


def are_devices_known(members: Sequence[MemberStatus]) -> bool:
    """Return whether every reachable member of the job has reported its device."""
    return all(m.device for m in members if m.state in PARTICIPATING_STATES and not m.left_out)


def _can_train(member: MemberStatus) -> bool:
    # Plans route around a broken link, so a member that this node reaches only indirectly still
    # trains.
    is_up = member.state in PARTICIPATING_STATES or member.state == "indirect"
    return is_up and member.can_compute and not member.left_out


def short_loss(job: JobDetails) -> str:
    """Return the loss in compact form, with an arrow for the trend."""
    arrow = _ARROWS[job.smoothed.trend] if job.smoothed else ""
    return f"{formatting.loss(_loss_of(job))} {arrow}".rstrip()


def _loss_of(job: JobDetails) -> float | None:
    """Return the smoothed loss, or the last round's loss if there is no smoothed value."""
    return job.loss if job.smoothed is None else job.smoothed.mean


def score_text(job: JobDetails) -> str:
    """Return the held-out accuracy or loss, with its label."""
    return (
        f"held-out {short_score(job)}" if reports_only_loss(job) else f"accuracy {short_score(job)}"
    )


def metric_texts(job: JobDetails) -> list[str]:
    """Return each of a program's metrics that has a value, with its name."""
    known = ((name, value) for name, value in job.metrics.items() if value is not None)
    return [f"{name} {formatting.metric(value)}" for name, value in known]


def scores_text(job: JobDetails) -> str:
    """Return the held-out accuracy or loss, followed by a program's metrics."""
    return ", ".join([score_text(job), *metric_texts(job)])


def short_score(job: JobDetails) -> str:
    """Return the held-out accuracy or loss in compact form."""
    if reports_only_loss(job):
        return f"loss {formatting.loss(job.held_out_loss)}"
    return formatting.percent(job.accuracy)


def reports_only_loss(job: JobDetails) -> bool:
    """Return whether a program reports a loss but no accuracy, as language models do."""
    return job.kind == PROGRAM and not job.accuracy and job.held_out_loss is not None


def skipped_text(job: JobDetails) -> str:
    """Describe the training work that a job skipped; empty if none."""
    counts: list[str] = []
    if job.skipped_rounds:
        done = formatting.plural(job.round - job.first_round, "round")
        counts.append(f"{job.skipped_rounds:,} of {done}")
    if job.skipped_samples:
        counts.append(f"local steps with {formatting.plural(job.skipped_samples, 'sample')}")
    return f"skipped {' and '.join(counts)}; see greedw jobs audit {job.id}" if counts else ""


def warnings_of(job: JobDetails) -> list[str]:
    """Return a job's warnings about skipped work, without those in ``job.reason``."""
    causes = [skip.text for skip in job.skips if not skip.is_in_reason]
    return [*causes, *filter(None, [skipped_text(job)])]
