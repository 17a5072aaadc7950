"""Control socket client for commands, and the operations that work without a daemon."""

import asyncio
import contextlib
import json
import os
import shlex
import socket
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, Final, cast

from greedw_daemon.cluster.join import UNKNOWN_ADDRESS
from greedw_daemon.cluster.lock import remote_holder_error
from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import CONTROL_SOCKET, StateDir
from greedw_daemon.configuration.program_permission import write_program_permission
from greedw_daemon.configuration.settings import (
    collect_raw_settings,
    default_state_dir,
    host_to_advertise,
    read_settings,
)
from greedw_daemon.control.server import BODY_PREFIX
from greedw_daemon.control.starting import is_starting
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.errors import ConfigError, DaemonError, Exit, StateDirError, StateDirInUseError

RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
STARTING_S: Final = 20.0
"""Maximum wait for a daemon that has been started but is not listening yet."""

DELEGATE_TIMEOUT_S: Final = 60.0
"""Response timeout of a call that is forwarded to a daemon that took the directory's lock first."""

_SUBMISSION_CALLS: Final = frozenset({"train", "pagerank", "resume", "allreduce"})
"""Calls that submit a job. Each returns once its job is in the replicated log; until then, only the
local daemon knows the job."""

STARTING: Final = "starting"
"""The call that reports startup progress; it is served before the daemon is ready."""

_PROGRESS_TIMEOUT_S: Final = 1.0
_POLL_S: Final = 0.05


class ControlClient:
    """Calls the daemon of a state directory, using one connection per call."""

    def __init__(
        self, state_dir: Path, timeout_s: float, *, starting_s: float = STARTING_S
    ) -> None:
        """Set the state directory, the response timeout and the wait for a starting daemon."""
        self._state_dir = state_dir.expanduser().absolute()
        self._timeout_s = timeout_s
        self._starting_s = starting_s

    def is_running(self) -> bool:
        """Return whether a daemon is listening on the socket; wait if one is starting."""
        try:
            with self._connect():
                return True
        except DaemonError as error:
            if error.exit_code == Exit.NOT_RUNNING:
                return False
            raise

    def call(self, name: str, /, **arguments: object) -> dict[str, Any]:
        """Make a call and return its result. The argument ``body`` holds binary data, if any.

        Raises:
            DaemonError: the daemon is not running, does not respond in time, or reports an error.
        """
        body = cast("bytes", arguments.pop("body", b""))
        request = json.dumps({"call": name, "args": arguments}).encode() + b"\n"
        if body:
            request = b"%b%d\n%b%b" % (BODY_PREFIX, len(body), request, body)
        with self._connect() as connection:
            try:
                connection.sendall(request)
                response = _read_line(connection, name, self._keeps_waiting)
            except TimeoutError:
                raise self._timeout_error(name) from None
            except OSError as error:
                raise _disconnect_error(name) from error
        return _result_of(response)

    def startup_progress(self) -> str:
        """Return the daemon's startup progress; empty if it is ready or does not respond."""
        try:
            return str(
                ControlClient(self._state_dir, _PROGRESS_TIMEOUT_S, starting_s=0).call(STARTING)[
                    "text"
                ]
            )
        except DaemonError:
            return ""

    def _keeps_waiting(self) -> bool:
        """Return whether to restart the timeout of the current call."""
        return False

    def _timeout_error(self, name: str) -> DaemonError:
        progress = "" if name == STARTING else self.startup_progress()
        text = f"the daemon did not answer {name!r} within {self._timeout_s:g} s"
        if progress:
            return DaemonError(
                f"{text}: {progress}", hint="try again later", exit_code=Exit.UNREACHABLE
            )
        return DaemonError(text, hint=_timeout_hint(name), exit_code=Exit.UNREACHABLE)

    @contextlib.contextmanager
    def _connect(self) -> Generator[socket.socket]:
        """Connect, waiting for a starting daemon to begin listening.

        Raises:
            DaemonError: no daemon is running (exit code 3), or the connection failed.
        """
        deadline_s = time.monotonic() + self._starting_s
        may_be_starting = None if self._starting_s > 0 else False
        while True:
            with contextlib.ExitStack() as stack:
                try:
                    connection = stack.enter_context(self._connect_once())
                except DaemonError as error:
                    is_timed_out = time.monotonic() >= deadline_s
                    if (
                        error.exit_code != Exit.NOT_RUNNING
                        or may_be_starting is False
                        or is_timed_out
                    ):
                        raise
                    if may_be_starting and (remote_error := remote_holder_error(self._state_dir)):
                        raise DaemonError(
                            str(remote_error), hint=remote_error.hint, exit_code=Exit.NOT_RUNNING
                        ) from error
                else:
                    yield connection
                    return
            # ``is_starting`` scans all processes, so call it only after a failed attempt. One more
            # attempt always follows, so a daemon that starts listening in between is still found.
            may_be_starting = is_starting(self._state_dir)
            if may_be_starting:
                time.sleep(_POLL_S)

    @contextlib.contextmanager
    def _connect_once(self) -> Generator[socket.socket]:
        """Connect to the control socket once, regardless of the length of its path."""
        with contextlib.ExitStack() as stack:
            try:
                directory = os.open(self._state_dir, os.O_DIRECTORY | os.O_CLOEXEC)
                stack.callback(os.close, directory)
                connection = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
                connection.settimeout(self._timeout_s)
                # Socket paths are limited to 107 bytes; the descriptor's path is always short.
                connection.connect(str(descriptor_path(directory) / CONTROL_SOCKET))
            except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
                raise DaemonError(
                    f"no daemon is running on {self._state_dir}",
                    hint=start_hint(self._state_dir),
                    exit_code=Exit.NOT_RUNNING,
                ) from None
            except PermissionError as error:
                raise DaemonError(
                    f"not permitted to connect to the daemon of {self._state_dir}: "
                    f"{error.strerror}",
                    hint="run the command as the user that the daemon runs as",
                    exit_code=Exit.REFUSED,
                ) from error
            except OSError as error:
                raise DaemonError(
                    f"cannot reach the daemon of {self._state_dir}: {error.strerror}",
                    exit_code=Exit.NOT_RUNNING,
                ) from error
            yield connection


def start_hint(state_dir: Path) -> str:
    """Return the commands that start a daemon on a state directory."""
    option = f" --state-dir {shlex.quote(str(state_dir))}"
    with contextlib.suppress(ConfigError):
        if state_dir.absolute() == default_state_dir().absolute():
            return f"start it: greedw up; or in the foreground: greedwd{option}"
    return f"start it: greedw up{option}; or in the foreground: greedwd{option}"


def prepare_init(
    state_dir: Path, cluster_name: str, *, name: str | None = None, programs: bool | None = None
) -> dict[str, Any]:
    """Found a cluster without a daemon, or delegate to a daemon that has just started.

    ``programs`` sets whether other members' programs may run here; None leaves it unchanged.

    Raises:
        DaemonError: the directory is unusable or already belongs to a cluster.
    """
    try:
        with _open_state_dir(state_dir, name) as directory:
            response = found_cluster(directory, cluster_name)
            _store_program_permission(directory, programs)
            return response
    except StateDirInUseError as error:
        return _delegate_to_daemon(state_dir, error, "init", name=cluster_name, programs=programs)


def prepare_join(
    state_dir: Path, token: str, *, name: str | None = None, programs: bool | None = None
) -> dict[str, Any]:
    """Join a cluster without a daemon, or delegate to a daemon that has just started.

    ``programs`` sets whether other members' programs may run here; None leaves it unchanged.

    Raises:
        DaemonError: the directory is unusable or already belongs to a cluster; the invitation is
            mistyped, refused or cannot be redeemed; or peers could not connect to a daemon with
            these settings.
    """
    try:
        with _open_state_dir(state_dir, name) as directory:
            settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
            # Use the same transport security as the daemon would.
            authenticator = TlsAuthenticator(insecure=settings.insecure)
            host = host_to_advertise(settings)
            joining = join_cluster(
                directory, token, UNKNOWN_ADDRESS, authenticator, planned_host=host
            )
            response = asyncio.run(joining)
            _store_program_permission(directory, programs)
            return response
    except StateDirInUseError as error:
        return _delegate_to_daemon(state_dir, error, "join", token=token, programs=programs)


def prepare_program_permission(state_dir: Path, *, programs: bool) -> dict[str, Any]:
    """Store the permission for other members' programs while no daemon is running.

    Raises:
        DaemonError: the directory is unusable.
    """
    try:
        with _open_state_dir(state_dir, None) as directory:
            _store_program_permission(directory, programs)
        return {
            "programs": read_settings(collect_raw_settings({"state-dir": str(state_dir)})).programs
        }
    except StateDirInUseError as error:
        return _delegate_to_daemon(state_dir, error, "consent", programs=programs)


def _store_program_permission(directory: StateDir, programs: bool | None) -> None:  # noqa: FBT001 - an option
    if programs is not None:
        write_program_permission(directory.path, allowed=programs)


def _delegate_to_daemon(
    state_dir: Path, error: StateDirInUseError, call: str, /, **arguments: object
) -> dict[str, Any]:
    """Forward the call to the daemon that holds the lock; fail if another process holds it."""
    try:
        client = ControlClient(state_dir, DELEGATE_TIMEOUT_S, starting_s=STARTING_S)
        return client.call(call, **arguments)
    except DaemonError as failure:
        if failure.exit_code != Exit.NOT_RUNNING:
            raise
        raise DaemonError(str(error), hint=error.hint) from error


@contextlib.contextmanager
def _open_state_dir(state_dir: Path, name: str | None) -> Generator[StateDir]:
    try:
        with StateDir.open(state_dir, name=name) as directory:
            yield directory
    except StateDirInUseError:
        raise
    except StateDirError as error:
        raise DaemonError(str(error), hint=error.hint) from error


def _read_line(connection: socket.socket, call: str, keeps_waiting: Callable[[], bool]) -> bytes:
    data = bytearray()
    while not data.endswith(b"\n"):
        try:
            piece = connection.recv(65_536)
        except TimeoutError:
            if keeps_waiting():
                continue
            raise
        if not piece:
            raise _disconnect_error(call)
        data += piece
        if len(data) > RESPONSE_BYTES_MAX:
            raise DaemonError("the daemon's response is far too long")
    return bytes(data)


def _timeout_hint(call: str) -> str:
    """Return the hint for a timed-out call, without suggesting the command that just failed."""
    if call in {"status", "topology", "events"}:
        return "the daemon or this machine is overloaded or stopped: check the log (greedw logs)"
    return "check the daemon's log; greedw status shows what it is waiting for"


def _disconnect_error(call: str) -> DaemonError:
    if call in _SUBMISSION_CALLS:
        return DaemonError(
            "the local daemon exited before it could confirm that the job had started",
            hint=(
                "check greedw jobs on another member. If the job is not listed, start it again "
                "there, or here once greedwd is running. The daemon's log shows why it exited"
            ),
            exit_code=Exit.NOT_RUNNING,
        )
    return DaemonError(
        "the daemon closed the connection before responding",
        hint="check its log: greedw logs",
        exit_code=Exit.NOT_RUNNING,
    )


def _result_of(line: bytes) -> dict[str, Any]:
    try:
        response: Any = json.loads(line)
        if response["ok"]:
            return cast("dict[str, Any]", response["result"])
        error = response["error"]
        failure = DaemonError(
            str(error["message"]), hint=str(error["hint"]), exit_code=int(error["exit_code"])
        )
    except (ValueError, KeyError, TypeError) as error:
        raise DaemonError(
            "the daemon's response cannot be parsed",
            hint="it probably runs another version of greedw: restart greedwd",
            exit_code=Exit.INCOMPATIBLE,
        ) from error
    raise failure
