"""How commands reach a daemon: calls on its control socket; and what they do without a daemon."""

import asyncio
import contextlib
import json
import os
import socket
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final, cast

from greedw_daemon.cluster.join import UNKNOWN_ADDRESS
from greedw_daemon.cluster.lock import holder_elsewhere
from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import CONTROL_SOCKET, StateDir
from greedw_daemon.configuration.consent import write_consent
from greedw_daemon.configuration.settings import host_for_peers, read_settings, told_settings
from greedw_daemon.control.starting import is_starting
from greedw_daemon.network.guard import Guard
from greedw_p2p.errors import DaemonError, Exit, StateDirError, StateDirInUseError

ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024
STARTING_S: Final = 20.0
"""How long a command waits for a daemon that was started and does not listen yet."""

PREPARED_S: Final = 60.0
"""How long a command that wanted to prepare a directory waits for a daemon that took it first."""

_BEGINNINGS: Final = frozenset({"train", "pagerank", "resume", "allreduce"})
"""Calls that are answered when a job is in the log: until then only this daemon holds it."""

STARTING: Final = "starting"
"""The call that is answered before the daemon is ready, with what it is doing."""

_ASK_S: Final = 1.0
_LOOK_S: Final = 0.05


class ControlClient:
    """Makes calls to the daemon of a state directory, one connection per call."""

    def __init__(
        self, state_dir: Path, timeout_s: float, *, starting_s: float = STARTING_S
    ) -> None:
        """Note where to call, and how long an answer and a daemon that starts may take."""
        self._state_dir = state_dir.expanduser().absolute()
        self._timeout_s = timeout_s
        self._starting_s = starting_s

    def is_running(self) -> bool:
        """Tell whether a daemon listens on the control socket; wait for one that is starting."""
        try:
            with self._connect():
                return True
        except DaemonError as error:
            if error.exit_code == Exit.NOT_RUNNING:
                return False
            raise

    def call(self, name: str, /, **arguments: object) -> dict[str, Any]:
        """Make a call and return its result.

        Raises:
            DaemonError: the daemon does not run, does not answer in time, or says that it failed.
        """
        request = json.dumps({"call": name, "args": arguments}).encode() + b"\n"
        with self._connect() as connection:
            try:
                connection.sendall(request)
                answer = _read_line(connection, name)
            except TimeoutError:
                raise self._unanswered(name) from None
            except OSError as error:
                raise _hung_up(name) from error
        return _result_of(answer)

    def starting(self) -> str:
        """Return what a daemon is doing that is not ready yet; empty if it is, or does not say."""
        try:
            return str(ControlClient(self._state_dir, _ASK_S, starting_s=0).call(STARTING)["text"])
        except DaemonError:
            return ""

    def _unanswered(self, name: str) -> DaemonError:
        doing = "" if name == STARTING else self.starting()
        text = f"the daemon did not answer {name!r} within {self._timeout_s:g} s"
        if doing:
            return DaemonError(
                f"{text}: {doing}", hint="try again later", exit_code=Exit.UNREACHABLE
            )
        return DaemonError(text, hint=_hint_on_silence(name), exit_code=Exit.UNREACHABLE)

    @contextlib.contextmanager
    def _connect(self) -> Generator[socket.socket]:
        """Connect, and if a daemon is starting wait until it listens.

        Raises:
            DaemonError: no daemon runs (exit 3), or it cannot be talked to.
        """
        deadline_s = time.monotonic() + self._starting_s
        may_come = None if self._starting_s > 0 else False
        while True:
            with contextlib.ExitStack() as stack:
                try:
                    connection = stack.enter_context(self._connect_now())
                except DaemonError as error:
                    is_over = time.monotonic() >= deadline_s
                    if error.exit_code != Exit.NOT_RUNNING or may_come is False or is_over:
                        raise
                    if may_come and (elsewhere := holder_elsewhere(self._state_dir)):
                        raise DaemonError(
                            str(elsewhere), hint=elsewhere.hint, exit_code=Exit.NOT_RUNNING
                        ) from error
                else:
                    yield connection
                    return
            # Only now, as it means to look at all processes; and before the next attempt: one that
            # begins to listen in between is found all the same.
            may_come = is_starting(self._state_dir)
            if may_come:
                time.sleep(_LOOK_S)

    @contextlib.contextmanager
    def _connect_now(self) -> Generator[socket.socket]:
        """Connect to the control socket, however long the directory's path is."""
        with contextlib.ExitStack() as stack:
            try:
                directory = os.open(self._state_dir, os.O_DIRECTORY | os.O_CLOEXEC)
                stack.callback(os.close, directory)
                connection = stack.enter_context(
                    socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
                )
                connection.settimeout(self._timeout_s)
                # A socket's path may have 107 bytes; this one is short whatever the directory is.
                connection.connect(f"/proc/self/fd/{directory}/{CONTROL_SOCKET}")
            except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
                raise DaemonError(
                    f"no daemon runs on {self._state_dir}",
                    hint=f"start it: greedwd --state-dir {self._state_dir}",
                    exit_code=Exit.NOT_RUNNING,
                ) from None
            except PermissionError as error:
                raise DaemonError(
                    f"may not talk to the daemon of {self._state_dir}: {error.strerror}",
                    hint="run the command as the user that the daemon runs as",
                    exit_code=Exit.REFUSED,
                ) from error
            except OSError as error:
                raise DaemonError(
                    f"cannot reach the daemon of {self._state_dir}: {error.strerror}",
                    exit_code=Exit.NOT_RUNNING,
                ) from error
            yield connection


def prepare_init(
    state_dir: Path, cluster_name: str, *, name: str | None = None, programs: bool | None = None
) -> dict[str, Any]:
    """Found a cluster in a directory whose daemon does not run; by a daemon that just came.

    ``programs`` tells whether other members' may run here; None leaves it open.

    Raises:
        DaemonError: the directory cannot be used, or belongs to a cluster already.
    """
    try:
        with _opened(state_dir, name) as directory:
            answer = found_cluster(directory, cluster_name)
            _keep_consent(directory, programs)
            return answer
    except StateDirInUseError as error:
        return _leave_to_daemon(state_dir, error, "init", name=cluster_name, programs=programs)


def prepare_join(
    state_dir: Path, token: str, *, name: str | None = None, programs: bool | None = None
) -> dict[str, Any]:
    """Redeem an invitation for a directory whose daemon does not run; by one that just came.

    ``programs`` tells whether other members' may run here; None leaves it open.

    Raises:
        DaemonError: the directory cannot be used or belongs to a cluster already, or the
            invitation is mistyped, refused, or cannot be redeemed; or the others could not dial
            a daemon with these settings.
    """
    try:
        with _opened(state_dir, name) as directory:
            settings = read_settings(told_settings({"state-dir": str(state_dir)}))
            # What secures connections as the daemon's would be.
            guard = Guard(insecure=settings.insecure)
            host = host_for_peers(settings)
            joining = join_cluster(directory, token, UNKNOWN_ADDRESS, guard, planned_host=host)
            answer = asyncio.run(joining)
            _keep_consent(directory, programs)
            return answer
    except StateDirInUseError as error:
        return _leave_to_daemon(state_dir, error, "join", token=token, programs=programs)


def prepare_consent(state_dir: Path, *, programs: bool) -> dict[str, Any]:
    """Keep whether other members' programs may run on a node whose daemon does not run.

    Raises:
        DaemonError: the directory cannot be used.
    """
    try:
        with _opened(state_dir, None) as directory:
            _keep_consent(directory, programs)
        return {"programs": read_settings(told_settings({"state-dir": str(state_dir)})).programs}
    except StateDirInUseError as error:
        return _leave_to_daemon(state_dir, error, "consent", programs=programs)


def _keep_consent(directory: StateDir, programs: bool | None) -> None:  # noqa: FBT001 - as told
    if programs is not None:
        write_consent(directory.path, allowed=programs)


def _leave_to_daemon(
    state_dir: Path, error: StateDirInUseError, call: str, /, **arguments: object
) -> dict[str, Any]:
    """Make the call of the daemon that holds the directory, where it is a daemon that does."""
    try:
        client = ControlClient(state_dir, PREPARED_S, starting_s=STARTING_S)
        return client.call(call, **arguments)
    except DaemonError as failure:
        if failure.exit_code != Exit.NOT_RUNNING:
            raise
        raise DaemonError(str(error), hint=error.hint) from error


@contextlib.contextmanager
def _opened(state_dir: Path, name: str | None) -> Generator[StateDir]:
    try:
        with StateDir.open(state_dir, name=name) as directory:
            yield directory
    except StateDirInUseError:
        raise
    except StateDirError as error:
        raise DaemonError(str(error), hint=error.hint) from error


def _read_line(connection: socket.socket, call: str) -> bytes:
    data = bytearray()
    while not data.endswith(b"\n"):
        piece = connection.recv(65_536)
        if not piece:
            raise _hung_up(call)
        data += piece
        if len(data) > ANSWER_BYTES_MAX:
            raise DaemonError("the daemon's answer is far too long")
    return bytes(data)


def _hint_on_silence(call: str) -> str:
    """Return what to do when a call was not answered; it says nothing to ask the same again."""
    if call in {"status", "topology", "events"}:
        return "the daemon or this machine is overloaded or stopped: look at its log (greedw logs)"
    return "look at its log; greedw status shows what it waits for"


def _hung_up(call: str) -> DaemonError:
    if call in _BEGINNINGS:
        return DaemonError(
            "the daemon of this machine ended before it could tell whether the job has begun",
            hint="unless greedw jobs on another member shows it, start the job again: there, or "
            "here once greedwd runs; the daemon's log says why it ended",
            exit_code=Exit.NOT_RUNNING,
        )
    return DaemonError(
        "the daemon hung up before it answered",
        hint="look at its log: greedw logs",
        exit_code=Exit.NOT_RUNNING,
    )


def _result_of(line: bytes) -> dict[str, Any]:
    try:
        answer: Any = json.loads(line)
        if answer["ok"]:
            return cast("dict[str, Any]", answer["result"])
        error = answer["error"]
        failure = DaemonError(
            str(error["message"]), hint=str(error["hint"]), exit_code=int(error["exit_code"])
        )
    except (ValueError, KeyError, TypeError) as error:
        raise DaemonError(
            "the daemon's answer cannot be read",
            hint="it probably runs another version of greedw: restart greedwd",
            exit_code=Exit.INCOMPATIBLE,
        ) from error
    raise failure
