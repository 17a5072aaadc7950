"""``recover``: continue without permanently lost members when the rest have no quorum."""

import sys
from typing import Annotated, Final

import typer

from greedw_cli.console import explain, print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, connect
from greedw_p2p.errors import DaemonError, Exit

RECOVER_S: Final = 75.0
"""Timeout of one call to the daemon, which collects responses and may write a large state."""

_WARNING: Final = (
    "Only do this if the members being dropped are permanently lost. It starts a new history.\n"
    "A dropped member that returns later adopts it and discards its own progress since then. But\n"
    "if enough dropped members still run together to form a quorum, the histories will diverge."
)


def recover(
    context: typer.Context,
    *,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Perform the recovery. Without this option, only show its effects."
        ),
    ] = False,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", "-y", help="Do not ask for confirmation; required without a terminal."
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Continue without permanently lost members when the remaining ones have no quorum.

    Recovery is refused as long as the cluster can resume without it, as after a power failure.
    """
    if force and not yes and not sys.stdin.isatty():
        raise DaemonError(
            "dropping members permanently needs confirmation, and there is no terminal to ask on",
            hint="preview the effects: greedw recover; then: greedw recover --force --yes",
            exit_code=Exit.WRONG_USAGE,
        )
    client = connect(context, state_dir, RECOVER_S)
    told = str(client.call("recover", confirmed=False).get("text", ""))
    if force:
        explain(f"{_WARNING}\n{_indented(told)}")
        if not yes:
            _confirm()
        told = str(client.call("recover", confirmed=True).get("text", ""))
    if as_json:
        print_json({"schema": 1, "done": force, "text": told})
    elif force:
        print_line(f"The cluster continues with a new history:\n{_indented(told)}")
        explain("Next: greedw status")
    else:
        print_line(f"Recovery would have these effects:\n{_indented(told)}")
    if not force:
        tell = explain if as_json else print_line
        tell("Nothing was changed; use --force to recover.")


def _indented(told: str) -> str:
    return "\n".join(f"  {line}" for line in told.splitlines())


def _confirm() -> None:
    """Ask the user for confirmation.

    Raises:
        DaemonError: the user declined.
    """
    if not typer.confirm("Drop these members permanently?", default=False, err=True):
        raise DaemonError("nothing was changed", exit_code=Exit.FAILED)
