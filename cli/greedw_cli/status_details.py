"""The daemon's status, extended for display.

Each job gains its smoothed loss and a learning check: whether the model beats the baseline of the
best constant prediction.
"""

from collections.abc import Iterable
from math import log
from typing import Final, Self

import msgspec
from msgspec.structs import asdict, replace

from greedw_cli import formatting
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.history.totals import SmoothedLoss
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.node.status import JobStage, JobStatus, MemberStatus
from greedw_p2p.description.baseline import MajorityBaseline

PARTICIPATING_STATES: Final = frozenset({"alive", "leaving"})
"""States of members that participate in rounds."""


class JobDetails(JobStatus, frozen=True, kw_only=True):
    """A job's status; ``loss`` is from the latest round, ``smoothed`` is for display.

    ``smoothed`` is None for a job that ended before the daemon started.
    """

    smoothed: SmoothedLoss | None = None
    has_learned: bool | None = msgspec.field(default=None, name="learnt")
    """Whether the ended job beats the baseline; None if that cannot be determined."""

    learning_warning: str = msgspec.field(default="", name="lesson")
    """Warning with tuning advice if the job does not beat the baseline; otherwise empty."""


class NodeDetails(DaemonStatus, frozen=True, kw_only=True):
    """A daemon's status whose jobs have their details."""

    jobs: tuple[JobDetails, ...]

    @classmethod
    def of(cls, status: DaemonStatus) -> Self:
        """Add the smoothed loss and the learning check to each job."""
        losses = status.totals.losses
        jobs = (JobDetails(**asdict(job), smoothed=losses.get(job.id)) for job in status.jobs)
        return cls(**asdict(replace(status, jobs=tuple(map(with_learning_check, jobs)))))

    def run_named(self, given: str) -> RunStatus | None:
        """Return the run that an id or a prefix names, also through one of its jobs.

        The result is None unless all matching ids belong to that run. Runs that have not trained
        match a prefix only if nothing else does.
        """
        owners = {job.id: job.run or job.id for job in self.jobs} | {r.id: r.id for r in self.runs}
        named = {run for name, run in owners.items() if name == given} or {
            run for name, run in owners.items() if given and name.startswith(given)
        }
        named = named - {run.id for run in self.runs if run.has_ended_untrained} or named
        return next((run for run in self.runs if named == {run.id}), None)

    def continuation_of(self, given: str) -> JobDetails | None:
        """Return the newest job of a job's run; None if the daemon does not know the given job.

        A daemon that has just restarted may know only earlier jobs of the run.
        """
        job = next((job for job in self.jobs if job.id == given), None)
        run = None if job is None else self.run_named(given)
        return (None if run is None else self.job_of(run)) or job

    def job_of(self, run: RunStatus) -> JobDetails | None:
        """Return a run's newest job."""
        return next((job for job in self.jobs if job.id == run.job), None)


def newest_job(node: NodeDetails) -> JobDetails | None:
    """Return the running job, or else the most recent one."""
    return node.jobs[-1] if node.jobs else None


def unavailable_members(members: Iterable[MemberStatus]) -> list[MemberStatus]:
    """Return the members that cannot currently participate in rounds."""
    return [member for member in members if member.state not in PARTICIPATING_STATES]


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


def beats_baseline(job: JobDetails) -> bool | None:
    """Return whether a job's model beats the best constant prediction; None if undetermined.

    The result is None for running jobs, programs, graphs, and jobs that had too little time.

    Chance accuracy is the accuracy of always predicting the most frequent class. A model with no
    higher accuracy may still have learned calibrated probabilities: its loss is then below the loss
    of any constant prediction.
    """
    baseline, accuracy, loss = job.baseline, job.accuracy, job.held_out_loss
    has_result = job.state.has_ended and job.state is not JobStage.FAILED
    if not has_result or not baseline or accuracy is None or loss is None:
        return None
    chance, baseline_loss = baseline.share, baseline.loss
    if accuracy > chance + _MARGIN * min(chance, 1 - chance):
        return True
    smoothed = job.smoothed
    is_short = job.round - job.first_round < _SHORT_JOB_ROUNDS
    is_falling = smoothed is not None and smoothed.trend == "falling"
    if loss < (log(baseline.classes) if is_short or is_falling else baseline_loss):
        return None
    is_overfitted = smoothed is not None and smoothed.mean < baseline_loss * (1 - _MARGIN)
    return None if is_overfitted and job.held_out < _HELD_OUT_SAMPLES_MIN else False


def with_learning_check(job: JobDetails) -> JobDetails:
    """Return the job with ``has_learned`` and ``learning_warning``."""
    has_learned, warning = beats_baseline(job), ""
    if has_learned is False and job.baseline is not None:
        warning = _no_learning_message(job, job.baseline)
    return replace(job, has_learned=has_learned, learning_warning=warning)


def _no_learning_message(job: JobDetails, baseline: MajorityBaseline) -> str:
    accuracy, share = formatting.percent(job.accuracy), formatting.percent(baseline.share)
    return (
        f"The model learned nothing: {accuracy} accuracy is no better than guessing, since "
        f"{share} of the held-out samples are in one class.\n{_advice(job, baseline)}"
    )


def _advice(job: JobDetails, baseline: MajorityBaseline) -> str:
    smoothed, batch = job.smoothed, job.batch
    loss = smoothed.mean if smoothed else job.held_out_loss
    assert loss is not None, "the check needs a held-out loss"
    if loss < baseline.loss * (1 - _MARGIN):
        return (
            "Only the training loss fell (overfitting): use more training samples, or fewer "
            "--epochs."
        )
    has_risen = loss > _INITIAL_LOSS_FACTOR * log(baseline.classes)
    trend = "rose from the start" if has_risen else "did not fall"
    if batch < _SMALL_BATCH:
        return f"The loss {trend}: try a larger --batch than {batch}, or a smaller --lr."
    if has_risen:
        return f"The loss {trend}: try a smaller --lr."
    return f"The loss {trend}: try an --lr that is ten times smaller or ten times larger."
