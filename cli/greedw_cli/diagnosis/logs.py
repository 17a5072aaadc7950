"""``greedw logs``: show the daemon's log, from the systemd journal or its log file."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import os
import signal
import stat
import subprocess
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import print_line, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, StateDir, chosen_state_dir
from greedw_cli.machine.service import UNIT, enable_command_for, unit_path
from greedw_cli.waiting import WaitingClient
from greedw_daemon.cluster.state_dir import LOCK
from greedw_daemon.system.log_file import DAEMON_LOG
from greedw_daemon.system.proc_files import is_user_service, stderr_of
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.errors import DaemonError, Exit

_TAIL: Final = "tail"


def logs(
    context: typer.Context,
    *,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", description="Keep showing new lines, until Ctrl-C.")
    ] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", ge=0, metavar="N", description="Show the last N lines.")
    ] = 100,
    state_dir: StateDir = None,
) -> None:
    """Show the daemon's log, from the systemd journal or its log file.

    greedw events shows what happened in the cluster, in less detail.
    """
    directory = chosen_state_dir(context, state_dir)
    # Read the PID from the lock file, because a hung daemon would not answer a control call.
    if WaitingClient(directory, CALL_TIMEOUT_S).is_running():
        command = daemon_log_command(int((directory / LOCK).read_text(encoding="ascii")))
    elif os.path.exists(directory / DAEMON_LOG) and not enable_command_for(directory):
        print_stderr(f"No daemon is running on {directory}. Showing the log from greedw up:")
        command = [_TAIL, str(directory.absolute() / DAEMON_LOG)]
    else:
        command = _service_log_command(directory)
    command += [f"--lines={lines}", *(["--follow"] if follow else [])]
    # Restore SIGPIPE, which Python ignores, so that tail or journalctl exits on a closed pipe.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        if command[0] == _TAIL:
            raise typer.Exit(_relay([*command, *([f"--pid={os.getpid()}"] if follow else [])]))
        # Without --all, journalctl shows a message with control characters as "[blob data]". It
        # does not filter Unicode bidirectional control characters, so the daemon escapes them.
        os.execvp(command[0], command)  # noqa: S606 - a system program
    except FileNotFoundError:
        raise DaemonError(f"{command[0]} is not installed on this machine") from None


def _relay(command: list[str]) -> int:
    """Print a command's output with control characters escaped, and return its exit code.

    A log file may contain control characters written by older versions or other programs.
    """
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:  # noqa: S603 - tail
        assert process.stdout is not None
        try:
            for line in process.stdout:
                print_line(line.rstrip(b"\r\n").decode(errors="backslashreplace"))
            return process.wait()
        finally:
            process.kill()


def daemon_log_command(pid: int) -> list[str]:
    """Return the command that shows a running daemon's log.

    Raises:
        DaemonError: the log's destination cannot be determined or cannot be read back.
    """
    target = stderr_of(pid)
    try:
        mode = target.stat().st_mode
    except OSError as error:  # the process just exited, or is in another container
        raise DaemonError(
            f"cannot find the log of process {pid}: {(error.strerror or str(error)).lower()}",
            hint="check that the daemon is still running: greedw status",
        ) from error
    if stat.S_ISREG(mode):
        return [_TAIL, str(target)]
    if stat.S_ISSOCK(mode):
        return _journal(user=is_user_service(pid))
    raise DaemonError(
        f"the daemon logs to {target.readlink()}, which cannot be read back",
        hint="greedw events shows what has happened. To keep the log, start the daemon with"
        " 2>>FILE, or as a service: greedw service install",
    )


def _service_log_command(directory: Path) -> list[str]:
    """Return the command that shows the installed service's log; prefer a user service."""
    for user in (True, False):
        if unit_path(user=user).exists():
            print_stderr(f"No daemon is running on {directory}. Showing the log of the service:")
            return _journal(user=user)
    raise DaemonError(
        f"no daemon is running on {directory}, and no service is installed",
        hint=(
            "a daemon that is started manually logs to standard error; to keep the log: greedwd "
            f"--state-dir {shell_word(str(directory))} 2>>FILE"
        ),
        exit_code=Exit.NOT_RUNNING,
    )


def _journal(*, user: bool) -> list[str]:
    return ["journalctl", *(["--user"] if user else []), f"--unit={UNIT}"]
