"""The control socket client of commands and scripts."""

import contextlib
import copy
import json
import os
import shlex
import socket
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, Final, Self, cast

from greedw_daemon.cluster.lock import remote_holder_error
from greedw_daemon.cluster.state_dir import CONTROL_SOCKET
from greedw_daemon.configuration.settings import (
    default_state_dir,
)
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.server import BODY_PREFIX
from greedw_daemon.control.starting import is_starting
from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.errors import Cause, ConfigError, DaemonError, Exit

RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
STARTING_S: Final = 20.0
"""Maximum wait for a daemon that has been started but is not listening yet."""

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

    def with_longer_timeout(self, added_s: float) -> Self:
        """Return a copy that waits longer for each response."""
        client = copy.copy(self)
        client._timeout_s += added_s  # noqa: SLF001 - an instance of this class
        return client

    def is_running(self) -> bool:
        """Return whether a daemon is listening on the socket; wait if one is starting."""
        try:
            with self._connect():
                return True
        except DaemonError as error:
            if error.exit_code == Exit.NOT_RUNNING:
                return False
            raise

    def send(self, call: Call[ReplyT]) -> ReplyT:
        """Make a call and return its reply.

        Raises:
            DaemonError: the daemon is not running, does not respond in time, or reports an error.
        """
        return call.parse_reply(self.send_unchecked(call))

    def send_unchecked(self, call: Call[Any]) -> dict[str, Any]:
        """Like ``send``, but return the reply's JSON, even if this version cannot interpret it."""
        return self._exchange(type(call), call.arguments())

    def _exchange(self, call: type[Call[Any]], arguments: dict[str, Any]) -> dict[str, Any]:
        body = cast("bytes", arguments.pop("body", b""))
        request = json.dumps({"call": call.NAME, "args": arguments}).encode() + b"\n"
        if body:
            request = b"%b%d\n%b" % (BODY_PREFIX, len(body), request)
        with self._connect() as connection:
            try:
                connection.sendall(request)
                if body:
                    connection.sendall(body)
                response = _read_line(connection, call, self._keeps_waiting)
            except TimeoutError:
                raise self._timeout_error(call.NAME) from None
            except OSError as error:
                raise _disconnect_error(call) from error
        return _result_of(response)

    def startup_progress(self) -> str:
        """Return the daemon's startup progress; empty if it is ready or does not respond."""
        try:
            client = ControlClient(self._state_dir, _PROGRESS_TIMEOUT_S, starting_s=0)
            return client.send(calls.GetStartupProgress()).text
        except DaemonError:
            return ""

    def _keeps_waiting(self) -> bool:
        """Return whether to restart the timeout of the current call."""
        return False

    def _timeout_error(self, name: str) -> DaemonError:
        progress = "" if name == calls.GetStartupProgress.NAME else self.startup_progress()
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


def _read_line(
    connection: socket.socket, call: type[Call[Any]], keeps_waiting: Callable[[], bool]
) -> bytes:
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
    if call in {calls.GetStatus.NAME, calls.GetTopology.NAME, calls.GetEvents.NAME}:
        return "the daemon or this machine is overloaded or stopped: check the log (greedw logs)"
    return "check the daemon's log; greedw status shows what it is waiting for"


def _disconnect_error(call: type[Call[Any]]) -> DaemonError:
    if call.SUBMITS_JOB:
        return DaemonError(
            "the local daemon exited before it could confirm that the job had started",
            hint=(
                "check greedw jobs on another machine. If the job is not listed, start it again "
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
            str(error["message"]),
            hint=str(error["hint"]),
            exit_code=int(error["exit_code"]),
            cause=Cause.named(error.get("cause")),
            subject=str(error.get("subject", "")),
        )
    except (ValueError, KeyError, TypeError) as error:
        raise DaemonError(
            "the daemon's response cannot be parsed",
            hint="it probably runs another version of greedw: restart greedwd",
            exit_code=Exit.INCOMPATIBLE,
        ) from error
    raise failure
