"""Describes runs for ``greedw jobs``, ``greedw status`` and the dashboard."""

import time

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.jobs.rank_text import rank_lines
from greedw_cli.jobs.time_text import comparison_text
from greedw_cli.status_details import NodeDetails, newest_job
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.system.durations import format_duration
from greedw_p2p.cluster.log.history import RunState


def run_of_newest_job(node: NodeDetails) -> RunStatus | None:
    """Return the run that the running or most recent job belongs to."""
    job = newest_job(node)
    return next((run for run in node.runs if job is not None and run.job == job.id), None)


def running_ranks(node: NodeDetails) -> RunStatus | None:
    """Return the run whose ranks are running."""
    runs = (run for run in reversed(node.runs) if run.ranks and run.state is RunState.RUNNING)
    return next(runs, None)


def current_ranks(node: NodeDetails) -> RunStatus | None:
    """Return the run with ranks that is running, or that is known to follow the newest job."""
    job, last = newest_job(node), _newest_with_training(node)
    if last is None or last.ranks is None or (job is not None and not job.state.has_ended):
        return running_ranks(node)
    follows_job = not last.has_ended or _follows_newest_job(node, last)
    return running_ranks(node) or (last if follows_job else None)


def without_earlier_jobs(node: NodeDetails) -> NodeDetails:
    """Omit the ended jobs before a run with ranks, whose progress would seem to be the run's."""
    if current_ranks(node) is None:
        return node
    return replace(node, jobs=tuple(job for job in node.jobs if not job.state.has_ended))


def without_superseded_jobs(node: NodeDetails) -> NodeDetails:
    """Like ``without_earlier_jobs``, and also omit them while other runs are the newest work."""
    if any(not job.state.has_ended for job in node.jobs):
        # The daemon lists a queued job before the one that has ended last.
        jobs = sorted(node.jobs, key=lambda job: not job.state.has_ended)
        return without_earlier_jobs(replace(node, jobs=tuple(jobs)))
    is_open = any(run.whole and not run.has_ended for run in node.runs)
    last = max(filter(is_work, reversed(node.runs)), key=_last_active_s, default=None)
    is_newest = (
        last is not None
        and (last.whole is not None or last.job is None)
        and _follows_newest_job(node, last)
    )
    return replace(node, jobs=()) if is_open or is_newest else without_earlier_jobs(node)


def is_work(run: RunStatus) -> bool:
    """Return whether a run has an outcome to report, unlike one that has only printed its help."""
    return not (run.has_ended_untrained and run.state is RunState.FINISHED)


def _follows_newest_job(node: NodeDetails, run: RunStatus) -> bool:
    """Return whether a run has outlasted the newest job, or was submitted after that job's run."""
    job, owner = newest_job(node), run_of_newest_job(node)
    if job is None or (owner is not None and run.started >= owner.started):
        return True
    if _last_active_s(run) == job.ended:  # the job may have waited for this run's device
        return run.started == job.ended or run.state not in {RunState.FINISHED, RunState.STOPPED}
    return job.ended is not None and _last_active_s(run) > job.ended


def _last_active_s(run: RunStatus) -> int:
    """Return the latest Unix time at which a run is known to have been open."""
    return run.ended or run.started + (run.seconds or 0)


def notable_runs(node: NodeDetails, limit: int) -> list[RunStatus]:
    """Return the active runs, those of the newest job and training, and some waiting or ended ones.

    Of the waiting and of the ended whole runs, there are at most ``limit`` each.
    """
    newest = [run_of_newest_job(node), *(run for run in node.runs[-1:] if run.has_ended_untrained)]
    if (last := _newest_with_training(node)) is not None and (last.ranks or last.own_steps):
        newest.append(last)
    ended = [run for run in node.runs if run.has_ended]
    newest += (run for run in ended[-limit:] if run.whole)
    shown = {run.id for run in newest if run is not None}
    hidden = {run.id for run in _queued_whole_runs(node)[limit:]}
    runs = (run for run in node.runs if not run.has_ended or run.id in shown)
    return [run for run in runs if run.id not in hidden]


def _newest_with_training(node: NodeDetails) -> RunStatus | None:
    return next((run for run in reversed(node.runs) if not run.has_ended_untrained), None)


def _queued_whole_runs(node: NodeDetails) -> list[RunStatus]:
    return [run for run in node.runs if run.whole and run.state is RunState.QUEUED]


def queue_note(node: NodeDetails, job: str) -> str:
    """Return the runs that a newly queued job waits for; may be empty."""
    if (own := node.run_named(job)) is not None and own.waits_for:
        return f"It waits for {own.waits_for}."
    # These runs have reservations, which the job's position and the list of jobs do not show.
    names = [
        f"{run.id} ({run.command}) on {run.machine}"
        for run in node.runs
        if run is not own and run.state is RunState.RUNNING and (run.own_steps or run.ranks)
        if not run.is_undistributed
    ]
    return f"It waits for {formatting.listing(names)}." if names else ""


def run_lines(run: RunStatus) -> list[str]:
    """Return all details of a run, beginning with its command line."""
    started = time.strftime("%Y-%m-%d %H:%M", time.localtime(run.started))
    first = f"{run.command}: {run.state}, started {started} on {run.machine}"
    notes = [run_note(run)]
    if run.whole is not None:
        device = f" ({run.whole.device})" if run.whole.device else ""
        state = f"{run.state} on {run.whole.host}{device}" if run.whole.host else run.state
        first = f"{run.command}: {state}, submitted {started} on {run.machine}"
        notes = run_note(run).splitlines()
    elif run.ranks and not run.waits_for:
        notes = [exit_text(run), *rank_lines(run.ranks)]
    if run.last_output and run.seconds is not None:
        notes.append(f"last output, after {format_duration(run.seconds)}: {run.last_output}")
    return [line.replace("\n", "\\n") for line in (first, *notes) if line]


def run_note(run: RunStatus) -> str:
    """Return a run's warnings, exit code, and its wait, next command or time; may be empty."""
    if run.whole is None:
        return "; ".join(filter(None, (exit_text(run), state_note(run))))
    warnings = (f"warning: {one}" for one in run.whole.warnings)
    return "\n".join(filter(None, (*warnings, exit_text(run), *run.whole.outcome, state_note(run))))


def exit_text(run: RunStatus) -> str:
    """Return the exit code of a failed run; otherwise empty."""
    return f"exit code {run.exit_code}" if run.exit_code else ""


def state_note(run: RunStatus) -> str:  # noqa: PLR0911
    """Return a run's wait, its reason to train alone, its next command or its time."""
    if run.waits_for:
        return f"waits for {run.waits_for}"
    if run.whole is not None:
        can_resume = run.has_ended and not (run.is_closed or run.whole.is_lost)
        continues = run.whole.is_shared or run.state is RunState.STOPPED
        purpose = "to continue it" if continues else "to run its old source again"
        place = "" if run.is_local else f" on {run.machine}"
        return f"{purpose}{place}: greedw resume {run.id}" if can_resume else ""
    reason = f", because {run.alone_reason}" if run.alone_reason else ""
    if run.has_ended_untrained:
        return f"to see its output on {run.machine}: greedw run --attach {run.id}"
    if run.is_undistributed:
        reason = reason or f"; the reason is in its output on {run.machine}"
        return f"greedw cannot distribute its script{reason}"
    if run.state is RunState.RUNNING and (own := run.own_steps) is not None:
        reason = f"; meanwhile: {run.preparation}" if run.preparation else reason
        return f"its script computes the steps itself ({own.done:,} of {own.total:,}){reason}"
    if run.state is RunState.FINISHING:
        return "waits for its script to evaluate and save"
    if run.state is RunState.STARTING:
        return "waits for its script to reach the training"
    if run.has_ended and not run.is_closed:
        return f"to continue it: greedw resume {run.id}"
    if run.ranks:
        return "; ".join(rank_lines(run.ranks))
    return f"its script has trained alone{reason}" if reason else comparison_text(run.timing)
