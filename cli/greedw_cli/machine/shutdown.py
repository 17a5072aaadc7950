"""``shutdown``: stop this machine's daemon and wait until it has exited."""

import contextlib
import time
from pathlib import Path
from typing import Any, Final

import typer

from greedw_cli.console import explain, print_line
from greedw_cli.daemon import QUICK_S, StateDir, chosen_state_dir
from greedw_cli.waiting import PatientClient, telling
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.starting import is_starting
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.node.status import NodeState

END_S: Final = 660.0
"""Shutdown timeout: 10 minutes for the current round, plus some seconds for consensus."""

_LOOK_S: Final = 0.2
_STATUS_S: Final = 2.0
_ROUND: Final = "greedwd is finishing the current round and notifying the other members"


def shutdown(context: typer.Context, *, state_dir: StateDir = None) -> None:
    """Stop this machine's daemon after the current round.

    The other members continue if they still have a quorum. This machine stays in the cluster and
    rejoins when greedwd is started again; greedw leave removes it permanently. To stop a job
    instead of the daemon, use greedw stop.
    """
    directory = chosen_state_dir(context, state_dir)
    before = _ask_to_end(directory)
    try:
        with telling(lambda: _ROUND):
            _wait_until_ended(directory)
    except KeyboardInterrupt:
        explain("greedwd continues to shut down; greedw status shows when it has stopped.")
        raise typer.Exit(Exit.INTERRUPTED) from None
    print_line(f"The daemon of {directory} has stopped.")
    for line in consequences(before):
        explain(line)
    explain(f"To start it again: greedwd --state-dir {directory}, or systemctl start greedwd")


def consequences(before: dict[str, Any]) -> list[str]:
    """Describe the effects of a shutdown, given the daemon's status before it."""
    if before.get("state") not in {NodeState.MEMBER, NodeState.FROZEN}:
        return []
    others = [
        member["name"]
        for member in before["members"]
        if member["state"] == "alive" and not member["is_self"]
    ]
    runs = [job["id"] for job in before["jobs"] if job["state"] in {"running", "waiting"}]
    if others and before["state"] == NodeState.FROZEN:
        return [
            f'"{before["cluster"]}" is still waiting for more members; this one is now missing too.'
        ]
    if others:
        rest = (
            f"{'The job continues' if runs else 'The other members continue'} without this machine"
        )
        return [f'{rest}. It rejoins "{before["cluster"]}" when greedwd is started again.']
    lines = [
        (
            f'No member of "{before["cluster"]}" is still running; the cluster waits until '
            "greedwd is started again."
        )
    ]
    return lines + [
        f"The job {job} is interrupted: continue it with greedw resume." for job in runs
    ]


def _ask_to_end(directory: Path) -> dict[str, Any]:
    """Request a shutdown and return the daemon's prior status; empty if unavailable.

    Raises:
        DaemonError: no daemon is running, or it does not respond.
    """
    before: dict[str, Any] = {}
    # A daemon that is compiling its kernels has no status yet, but can still be stopped.
    with contextlib.suppress(DaemonError):
        before = ControlClient(directory, _STATUS_S).call("status")
    try:
        PatientClient(directory, QUICK_S).call("shutdown")
    except DaemonError as error:
        is_ending = error.exit_code == Exit.NOT_RUNNING and is_starting(directory)
        if not is_ending:
            raise
    return before


def _wait_until_ended(directory: Path) -> None:
    """Wait until no process is using the directory.

    Raises:
        DaemonError: the daemon did not exit within ``END_S``.
    """
    deadline_s = time.monotonic() + END_S
    while is_starting(directory):
        if time.monotonic() > deadline_s:
            raise DaemonError(
                f"the daemon of {directory} has not stopped after {END_S:.0f} s",
                hint=(
                    "greedw logs shows what it is waiting for; a second SIGTERM stops it "
                    "immediately"
                ),
                exit_code=Exit.UNREACHABLE,
            )
        time.sleep(_LOOK_S)
