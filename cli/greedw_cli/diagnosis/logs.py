"""``logs``: what the daemon has logged, from the journal or from the file that it writes to."""

import os
import signal
import stat
import subprocess
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import explain, print_line
from greedw_cli.daemon import QUICK_S, StateDir, chosen_state_dir
from greedw_cli.diagnosis.daemon_traces import is_of_a_user, stderr_of
from greedw_cli.machine.service import UNIT, unit_path
from greedw_cli.waiting import PatientClient
from greedw_daemon.cluster.state_dir import LOCK
from greedw_p2p.errors import DaemonError, Exit

_TAIL: Final = "tail"


def logs(
    context: typer.Context,
    *,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep showing new lines, until Ctrl-C.")
    ] = False,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, metavar="N", help="Begin with the newest N.")
    ] = 100,
    state_dir: StateDir = None,
) -> None:
    """Show the log of the daemon: the journal of its service, or the file that it writes.

    greedw events shows what happened in the cluster, without the details.
    """
    directory = chosen_state_dir(context, state_dir)
    # Asked for nothing: a daemon that hangs is when its log is wanted.
    if PatientClient(directory, QUICK_S).is_running():
        command = command_of_running(int((directory / LOCK).read_text(encoding="ascii")))
    else:
        command = _command_of_service(directory)
    command += [f"--lines={lines}", *(["--follow"] if follow else [])]
    # Python ignores SIGPIPE; both ways of showing the log should end when their reader does.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        if command[0] == _TAIL:
            raise typer.Exit(_relay([*command, *([f"--pid={os.getpid()}"] if follow else [])]))
        # Without --all, journalctl shows a message with control characters as "[blob data]". It
        # lets bidirectional controls through, but the daemon escapes those in its log.
        os.execvp(command[0], command)  # noqa: S606 - a program of the system
    except FileNotFoundError:
        raise DaemonError(f"this machine has no {command[0]}") from None


def _relay(command: list[str]) -> int:
    """Print a command's output with control characters escaped, and return its exit code.

    A log file may hold them: older versions and other programs may have written to it.
    """
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:  # noqa: S603 - tail
        assert process.stdout is not None
        try:
            for line in process.stdout:
                print_line(line.rstrip(b"\r\n").decode(errors="backslashreplace"))
            return process.wait()
        finally:
            process.kill()


def command_of_running(pid: int) -> list[str]:
    """Return what shows the log of a daemon that runs.

    Raises:
        DaemonError: that cannot be seen, or it goes where nothing can be read again.
    """
    target = stderr_of(pid)
    try:
        mode = target.stat().st_mode
    except OSError as error:  # it has ended this moment, or runs in another container
        raise DaemonError(
            f"cannot see where process {pid} logs to: {(error.strerror or str(error)).lower()}",
            hint="is the daemon still there? greedw status",
        ) from error
    if stat.S_ISREG(mode):
        return [_TAIL, str(target)]
    if stat.S_ISSOCK(mode):
        return _journal(user=is_of_a_user(pid))
    raise DaemonError(
        f"the daemon logs to {target.readlink()}, from where nothing can be read again",
        hint="greedw events shows what has happened. To keep the log, start the daemon with"
        " 2>>FILE, or as a service: greedw service install",
    )


def _command_of_service(directory: Path) -> list[str]:
    """Return what shows the log of the service that is installed here, the user's own first."""
    for user in (True, False):
        if unit_path(user=user).exists():
            explain(f"No daemon runs on {directory}. This is the log of the service:")
            return _journal(user=user)
    raise DaemonError(
        f"no daemon runs on {directory}, and there is no service whose log could be shown",
        hint="a daemon that is started by hand logs to its standard error; to keep that:"
        f" greedwd --state-dir {directory} 2>>FILE",
        exit_code=Exit.NOT_RUNNING,
    )


def _journal(*, user: bool) -> list[str]:
    return ["journalctl", *(["--user"] if user else []), f"--unit={UNIT}"]
