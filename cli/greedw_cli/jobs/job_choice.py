"""Select a job by a prefix of its id, or default to the running job."""

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.daemon import read_status
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.errors import DaemonError, Exit

_LIST_HINT: Final = "greedw jobs lists them"


def current_runs(client: ControlClient) -> NodeDetails:
    """Return the jobs and runs, after the daemon has read the local runs again."""
    try:
        client.send(calls.RefreshRuns())
    except DaemonError as error:
        if error.exit_code != Exit.INCOMPATIBLE:  # the node has no cluster
            raise
    return read_status(client)


def require_one_whole_run(known: NodeDetails, given: str | None) -> None:
    """Raise DaemonError (exit 2) for a prefix that matches a whole run and any other id."""
    runs = [run for run in known.runs if given and run.id.startswith(given)]
    if given and any(run.whole for run in runs) and known.run_named(given) is None:
        raise DaemonError(
            f"{given!r} matches more than one run",
            hint=f"specify one of: {format_names([run.id for run in reversed(runs)])}",
            exit_code=Exit.WRONG_USAGE,
        )


def names_several(given: Sequence[str]) -> bool:
    """Return whether a command has got more than one id, or a pattern."""
    return len(given) > 1 or any(map(_is_pattern, given))


def choose_several(
    known: NodeDetails,
    given: Sequence[str],
    is_eligible: Callable[[RunStatus], bool],
    action: str,
    other_projects: Mapping[str, Path],
) -> tuple[list[RunStatus], list[JobDetails]]:
    """Return the runs that ids, prefixes and patterns name, and the jobs that have no run.

    A pattern matches only the eligible runs that were submitted on this machine, except those that
    are keys of ``other_projects``.

    Raises:
        DaemonError: a word matches nothing, or is an ambiguous prefix (exit code 2).
    """
    chosen: set[str] = set()
    jobs: dict[str, JobDetails] = {}
    for word in given:
        if _is_pattern(word):
            eligible = [run.id for run in known.runs if run.is_local and is_eligible(run)]
            chosen.update(_matches(word, eligible, action, other_projects))
        elif (run := known.run_named(word)) is not None:
            chosen.add(run.id)
        else:
            require_one_whole_run(known, word)
            job = choose_job(known.jobs, word)
            jobs[job.id] = job
    return [run for run in known.runs if run.id in chosen], list(jobs.values())


def _matches(
    pattern: str, eligible: Sequence[str], action: str, other_projects: Mapping[str, Path]
) -> list[str]:
    matches = [name for name in eligible if fnmatchcase(name, pattern)]
    own = [name for name in matches if name not in other_projects]
    omitted = [f"{name} ({other_projects[name]})" for name in matches if name not in own]
    omission = f"the pattern omits the runs of other projects: {format_names(omitted)}"
    if not own:
        raise DaemonError(
            f"{pattern!r} matches no run of this {'project' if omitted else 'machine'} "
            f"that can be {action}",
            hint=omission if omitted else _LIST_HINT,
        )
    if omitted:
        print_stderr(f"note: {omission}")
    return own


def _is_pattern(word: str) -> bool:
    return not set(word).isdisjoint("*?[")


def known_jobs(client: ControlClient) -> tuple[JobDetails, ...]:
    """Return the jobs that the daemon knows, newest last."""
    return read_status(client).jobs


def choose_job(jobs: Sequence[JobDetails], given: str | None) -> JobDetails:
    """Return the job whose id equals or starts with ``given``; by default, the running job.

    If no job is running, the default is the one that is starting, or else the only queued one.

    Raises:
        DaemonError: no job matches, or several do (exit code 2).
    """
    if given is None:
        active = [job for job in jobs if not job.state.has_ended]
        if not active:
            raise DaemonError("no job is running", hint=_LIST_HINT)
        started = [job for job in active if job.state.is_in_progress]
        starting = [job for job in active if job.state is JobStage.PREPARING]
        return _single_match(started or starting or active, "more than one job is running")
    exact = [job for job in jobs if job.id == given]
    matches = exact or [job for job in jobs if given and job.id.startswith(given)]
    if not matches:
        raise DaemonError(f"there is no job {given!r} here", hint=_LIST_HINT)
    return _single_match(matches, f"{given!r} matches more than one job id")


def _single_match(matches: Sequence[JobDetails], ambiguity: str) -> JobDetails:
    if len(matches) > 1:
        ids = ", ".join(job.id for job in matches)
        raise DaemonError(ambiguity, hint=f"specify one of: {ids}", exit_code=Exit.WRONG_USAGE)
    return matches[0]
