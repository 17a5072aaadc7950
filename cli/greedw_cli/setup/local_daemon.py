"""Start and stop this machine's daemon, and let it found, join or leave a cluster."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import BinaryIO, Final

from greedw_cli.cluster.members import JOIN_S, LEAVE_S, wait_admitted
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.machine.shutdown import shut_down
from greedw_cli.setup.user_service import UserService
from greedw_cli.waiting import START_TIMEOUT_S, WaitingClient
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.sources import CONFIG_VARIABLE, variable_of
from greedw_daemon.control import calls
from greedw_daemon.system.log_file import DAEMON_LOG
from greedw_daemon.system.proc_files import stderr_of
from greedw_daemon.worker.hosting.run_variables import KEEP_ALL, daemon_variables
from greedw_p2p.cluster.node.status import NodeStatus
from greedw_p2p.errors import DaemonError, Exit, StateDirInUseError

TOKEN_TTL_S: Final = 3600


_QUOTED_LINES: Final = 10
_POLL_S: Final = 0.05

_PATH_VARIABLES: Final = (CONFIG_VARIABLE, variable_of("python"))
"""Variables that may hold a path relative to the working directory, which the daemon leaves."""


def is_running(directory: Path) -> bool:
    """Return whether a daemon serves the state directory; wait for one that is starting."""
    return WaitingClient(directory, CALL_TIMEOUT_S).is_running()


def start_daemon(
    directory: Path,
    options: Mapping[str, str],
    *,
    ends_with_caller: bool = False,
    logs_to_file: bool = True,
    serves_caller: bool = False,
) -> subprocess.Popen[bytes]:
    """Start a daemon in its own session, so that it outlives the terminal, and wait until ready.

    Args:
        directory: the state directory, which is created if necessary.
        options: settings by name, such as ``{"listen": "0.0.0.0:0"}``.
        ends_with_caller: whether the daemon shuts down when the calling thread ends.
        logs_to_file: whether the log goes to the state directory, or else to standard error.
        serves_caller: whether it has only the caller's run, and so gets all of its variables.

    Raises:
        DaemonError: the daemon exits, or is not ready in time.
        StateDirError: the directory is unusable.
    """
    directory = directory.absolute()
    command = _prepare(directory, options)
    shell = os.environ | KEEP_ALL if serves_caller else os.environ
    with _open_log(directory) if logs_to_file else contextlib.nullcontext() as log:
        log_start = None if log is None else log.tell()
        process = subprocess.Popen(  # noqa: S603 - greedwd
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=directory,
            env=_environment(shell, ends_with_caller=ends_with_caller),
            start_new_session=True,
        )
    try:
        _wait_until_ready(directory, process.poll, log_start)
    except BaseException:
        process.terminate()
        raise
    return process


def install_service(directory: Path, options: Mapping[str, str]) -> None:
    """Install a user service for the daemon that ``start_daemon`` would start.

    Raises:
        DaemonError: no service is possible; the hint is the remedy.
        StateDirError: the directory is unusable.
    """
    command = _prepare(directory.absolute(), options)
    UserService(directory).install(command, _environment(os.environ, ends_with_caller=False))


def start_service(directory: Path) -> None:
    """Start the installed user service, and wait until its daemon is ready.

    Raises:
        DaemonError: the daemon exits, or is not ready in time. The service is then removed.
    """
    service = UserService(directory)
    try:
        with _open_log(directory) as log:
            log_start = log.tell()
        service.start()
        _wait_until_ready(directory, service.exit_code, log_start)
    except BaseException:
        service.remove()
        raise


def stop_daemon(directory: Path) -> bool:
    """Stop the daemon after the current round and wait for its exit; return whether one ran."""
    was_running = is_running(directory)
    if was_running:
        shut_down(directory)
    UserService(directory).stop()
    return was_running


def is_detached(directory: Path, pid: int) -> bool:
    """Return whether ``greedw up`` started a daemon in the background, as a service or not."""
    try:
        return stderr_of(pid).samefile(directory / DAEMON_LOG)
    except OSError:
        return False


def found_or_join(
    directory: Path, token: str | None, *, programs: bool | None, packages: bool | None
) -> NodeStatus:
    """Let the running daemon join with a token, or else found a cluster; return its status.

    ``programs`` and ``packages`` are the owner's permissions; None leaves one unchanged. The state
    is ``JOINING`` if the admission takes more than a few seconds.

    Raises:
        DaemonError: the node is in a cluster already, or the join fails.
    """
    client = WaitingClient(directory, JOIN_S)
    if token is None:
        client.send(calls.FoundCluster(programs=programs, packages=packages))
    else:
        client.send(calls.JoinCluster(token, programs, packages))
    return wait_admitted(client)


def leave_cluster(directory: Path) -> None:
    """Remove the running daemon's node from its cluster; raises DaemonError without a quorum."""
    WaitingClient(directory, LEAVE_S).send(calls.LeaveCluster())


def create_token(directory: Path, *, uses: int, ttl_s: int = TOKEN_TTL_S) -> str:
    """Return a new invitation token of the running daemon."""
    client = WaitingClient(directory, CALL_TIMEOUT_S)
    return client.send(calls.CreateInvite(ttl_s, uses)).token


def _prepare(directory: Path, options: Mapping[str, str]) -> list[str]:
    """Create the state directory if necessary, and return the daemon's command."""
    # The directory must be a node's before it gets a log. A concurrent start may hold the lock.
    with contextlib.suppress(StateDirInUseError):
        StateDir.open(directory, name=options.get("name")).close()
    command = [sys.executable, "-P", "-m", "greedw_daemon", f"--state-dir={directory}"]
    return command + [f"--{name}={value}" for name, value in options.items()]


def _open_log(directory: Path) -> BinaryIO:
    path = directory / DAEMON_LOG
    try:
        path.touch(0o600)
        return path.open("ab")
    except OSError as error:
        raise DaemonError(f"cannot write the daemon's log {path}: {error.strerror}") from error


def _environment(shell: Mapping[str, str], *, ends_with_caller: bool) -> dict[str, str]:
    environment = daemon_variables(shell)
    for name in _PATH_VARIABLES:
        if environment.get(name):
            environment[name] = str(Path(os.path.expanduser(environment[name])).absolute())
    if ends_with_caller:
        environment["GREEDW_DIE_WITH_PARENT"] = str(os.getpid())
    return environment


def _wait_until_ready(
    directory: Path, poll: Callable[[], int | None], log_start: int | None
) -> None:
    """Wait for the daemon's first status; ``log_start`` is the offset of its first log line."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while True:
        exit_code = poll()
        try:
            WaitingClient(directory, CALL_TIMEOUT_S).send(calls.GetStatus())
        except DaemonError as error:
            if error.exit_code != Exit.NOT_RUNNING or time.monotonic() > deadline_s:
                raise
        else:
            return
        if exit_code is not None:
            raise DaemonError(
                f"greedwd exited during its start, with the code {exit_code}",
                hint="" if log_start is None else _log_since(directory, log_start),
            )
        time.sleep(_POLL_S)


def _log_since(directory: Path, offset: int) -> str:
    with contextlib.suppress(OSError), (directory / DAEMON_LOG).open("rb") as log:
        log.seek(offset)
        return "\n".join(log.read().decode(errors="replace").splitlines()[-_QUOTED_LINES:])
    return ""
