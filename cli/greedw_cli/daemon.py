"""Connect to the local daemon, and read its status."""

import os
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.state_dir_option import STATE_DIR_HELP, parse_state_dir
from greedw_cli.status_details import NodeDetails
from greedw_cli.waiting import WaitingClient
from greedw_daemon.configuration.settings import default_state_dir
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_p2p.errors import DaemonError, Exit

StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir",
        parser=parse_state_dir,
        metavar="DIR",
        show_default=False,
        description=STATE_DIR_HELP + " Default: the one in greedw config show.",
    ),
]

AsJson = Annotated[bool, typer.Option("--json", description="Print exactly one JSON object.")]

CALL_TIMEOUT_S: Final = 10.0
"""Timeout of a call that the daemon answers from memory."""


def chosen_state_dir(context: typer.Context, given: Path | None) -> Path:
    """Return the state directory that the user selected, or else the default.

    A ``--state-dir`` after the subcommand (``given``) overrides one before the subcommand.

    Raises:
        DaemonError: the path exists and is not a directory.
    """
    global_option: object = context.obj
    option_value = given if given is not None else global_option
    chosen = option_value if isinstance(option_value, Path) else default_state_dir()
    # Uses os.path because the methods of Path raise if permission is denied.
    if os.path.exists(chosen) and not os.path.isdir(chosen):
        raise DaemonError(
            f"{chosen} is not a directory",
            hint="--state-dir and GREEDW_STATE_DIR must name a node's state directory.",
            exit_code=Exit.WRONG_USAGE,
        )
    return chosen


def connect(
    context: typer.Context, given: Path | None, timeout_s: float = CALL_TIMEOUT_S
) -> ControlClient:
    """Return a client of the daemon that serves the chosen state directory."""
    return WaitingClient(chosen_state_dir(context, given), timeout_s)


def read_status(client: ControlClient, *, shows_gpus: bool = False) -> NodeDetails:
    """Return the daemon's status, extended for display. ``shows_gpus`` makes hosts read them."""
    return NodeDetails.of(client.send(calls.GetStatus(shows_gpus)))


def member_status(client: ControlClient, *, shows_gpus: bool = False) -> NodeDetails:
    """Return the status of a node that is in a cluster.

    Raises:
        DaemonError: the node is not in a cluster, or its daemon does not respond.
    """
    status = read_status(client, shows_gpus=shows_gpus)
    if not status.has_cluster:
        raise DaemonError(
            "this node is not in a cluster yet",
            hint="greedw up creates a cluster, greedw up TOKEN joins one",
            exit_code=Exit.INCOMPATIBLE,
        )
    return status
