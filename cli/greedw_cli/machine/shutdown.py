"""``shutdown``: stop this machine's daemon and wait until it has exited."""

import contextlib
import os
import time
from pathlib import Path
from typing import Final

import typer

from greedw_cli.console import print_line, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, StateDir, chosen_state_dir
from greedw_cli.jobs.rank_text import runs_with_local_ranks
from greedw_cli.machine.service import up_unit_path
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient, start_hint
from greedw_daemon.control.starting import is_starting
from greedw_daemon.control.status import DaemonStatus
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.errors import DaemonError, Exit

SHUTDOWN_S: Final = 660.0
"""Shutdown timeout: 10 minutes for the current round, plus 60 s for consensus. A large state adds
the time to transfer it, and to write the last checkpoint."""

_POLL_S: Final = 0.2
_STATUS_S: Final = 2.0
_WAIT_REASON: Final = "greedwd is finishing the current round and notifying the other members"


def shutdown(context: typer.Context, *, state_dir: StateDir = None) -> None:
    """Stop this machine's daemon after the current round.

    The other members continue if they still have a quorum. This machine stays in the cluster and
    rejoins when greedwd is started again; greedw leave removes it permanently. To stop a job
    instead of the daemon, use greedw stop.
    """
    directory = chosen_state_dir(context, state_dir)
    prior_status = shut_down(directory)
    print_line(f"The daemon of {directory} has stopped.")
    for line in consequences(prior_status):
        print_stderr(line)
    if os.path.exists(up_unit_path(directory)):
        print_stderr("It starts again at the next boot, unless you run greedw down.")
        print_stderr(f"To {start_hint(directory)}")
    else:
        print_stderr(f"To {start_hint(directory)}; or as a service: systemctl start greedwd")


def shut_down(directory: Path) -> DaemonStatus | None:
    """Stop a directory's daemon, wait for its exit, and return its prior status, if available.

    Raises:
        DaemonError: no daemon is running, or it does not stop in time.
    """
    prior_status = _request_shutdown(directory)
    allowance_s = 0.0 if prior_status is None else prior_status.transfer_allowance_s
    try:
        with reporting_wait(lambda: _WAIT_REASON):
            _wait_for_exit(directory, SHUTDOWN_S + 2 * allowance_s)
    except KeyboardInterrupt:
        print_stderr("greedwd continues to shut down; greedw status shows when it has stopped.")
        raise typer.Exit(Exit.INTERRUPTED) from None
    return prior_status


def consequences(prior_status: DaemonStatus | None) -> list[str]:
    """Describe the effects of a shutdown, given the daemon's prior status."""
    if prior_status is None or prior_status.state not in {NodeState.MEMBER, NodeState.FROZEN}:
        return []
    others = [
        member.name
        for member in prior_status.voters
        if member.state == "alive" and not member.is_self
    ]
    active_jobs = [job.id for job in prior_status.jobs if job.state.is_in_progress]
    if others and prior_status.state is NodeState.FROZEN:
        return [
            (
                f'"{prior_status.cluster}" is still waiting for more members; this one is now '
                "missing too."
            )
        ]
    if runs := runs_with_local_ranks(prior_status):
        return [f"This machine's ranks of {', '.join(runs)} have ended."]
    has_vote = any(m.name in others and not m.is_vote_suspended for m in prior_status.voters)
    if others and active_jobs and not has_vote:
        return ["The job cannot continue without this machine. Start greedwd again to resume it."]
    if others:
        summary = (
            f"{'The job continues' if active_jobs else 'The other members continue'} without this "
            "machine"
        )
        return [f'{summary}. It rejoins "{prior_status.cluster}" when greedwd is started again.']
    lines = [
        (
            f'No member of "{prior_status.cluster}" is still running; the cluster waits until '
            "greedwd is started again."
        )
    ]
    return lines + [
        f"The job {job} is interrupted: continue it with greedw resume." for job in active_jobs
    ]


def _request_shutdown(directory: Path) -> DaemonStatus | None:
    """Request a shutdown and return the daemon's prior status; None if unavailable.

    Raises:
        DaemonError: no daemon is running, or it does not respond.
    """
    prior_status = None
    # A daemon that is compiling its kernels has no status yet, but can still be stopped.
    with contextlib.suppress(DaemonError):
        prior_status = ControlClient(directory, _STATUS_S).send(calls.GetStatus())
    try:
        WaitingClient(directory, CALL_TIMEOUT_S).send(calls.ShutDown())
    except DaemonError as error:
        is_stopping = error.exit_code == Exit.NOT_RUNNING and is_starting(directory)
        if not is_stopping:
            raise
    return prior_status


def _wait_for_exit(directory: Path, timeout_s: float) -> None:
    """Wait until no process is using the directory.

    Raises:
        DaemonError: the daemon did not exit in time.
    """
    deadline_s = time.monotonic() + timeout_s
    while is_starting(directory):
        if time.monotonic() > deadline_s:
            raise DaemonError(
                f"the daemon of {directory} has not stopped after {timeout_s:.0f} s",
                hint=(
                    "greedw logs shows what it is waiting for; a second SIGTERM stops it "
                    "immediately"
                ),
                exit_code=Exit.UNREACHABLE,
            )
        time.sleep(_POLL_S)
