"""The control socket server: requests from local commands, one JSON object per line.

Each connection has its own task, which answers requests in order. A slow request (``train`` loads
data and compiles) blocks only its own connection.

A request with binary data starts with the line ``body SIZE``, and the data follows its JSON line.
The handler receives the data as the argument ``body``.
"""

import asyncio
import json
import os
import socket
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from greedw_daemon.cluster.state_dir import CONTROL_SOCKET
from greedw_daemon.control.call import Call
from greedw_daemon.system import proc_files
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.system_calls import peer_uid
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import ConfigError, DaemonError, Exit, GreedwError, StateDirError

LINE_BYTES_MAX: Final = 64 * 1024
BODY_PREFIX: Final = b"body "
BODY_BYTES_MAX: Final = 4 * 1024 * 1024
CONNECTIONS_MAX: Final = 64
ROOT: Final = 0
IDLE_S: Final = 60.0
"""Idle time after which a connection is closed."""

WRITE_S: Final = 10.0
KEEPALIVE_S: Final = 30.0
"""Keepalive interval of calls that may take hours, such as waiting for a job's data.

Until the response is ready, the server sends a space character at this interval. A command's read
timeout must be longer.
"""

Handler = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]

log = get_logger()


class _Request(NamedTuple):
    """A line of JSON and its body. They stay apart, because each copy of a body takes time."""

    line: bytes
    body: bytes = b""


_Reading = asyncio.Future[_Request | None]


class ControlServer:
    """Serves the control socket in a state directory."""

    def __init__(
        self, directory: Path, handler: Handler, calls: Collection[type[Call[Any]]] = ()
    ) -> None:
        """Dispatch calls to ``handler``.

        The declarations in ``calls`` determine the keepalives, and the effect of a disconnect.
        """
        self._path = directory / CONTROL_SOCKET
        self._handler = handler
        self._cancel_on_disconnect = {call.NAME for call in calls if call.CANCELS_ON_DISCONNECT}
        self._with_keepalives = {call.NAME for call in calls if call.SENDS_KEEPALIVES}
        self._server: asyncio.Server | None = None
        self._is_closed = False
        self._tasks = TaskSet()
        self._file: tuple[int, int] | None = None

    async def open(self) -> None:
        """Start listening. The caller holds the directory lock, so any existing socket is stale.

        Raises:
            StateDirError: the socket cannot be created.
        """
        try:
            listening = bind_private(self._path)
            self._file = _file_id(self._path)
        except OSError as error:
            raise StateDirError(
                f"cannot create the control socket {self._path}: {error.strerror}",
                hint=proc_files.mount_hint(),
            ) from error
        self._server = await asyncio.start_unix_server(
            self._on_connection, sock=listening, limit=LINE_BYTES_MAX
        )

    async def close(self) -> None:
        """Stop serving, cancel the requests in progress, and remove the socket."""
        self._is_closed = True
        if self._server is not None:
            self._server.close()
            self._server = None
            if self.is_in_place():  # another daemon may have replaced the directory
                self._path.unlink(missing_ok=True)
        await self._tasks.close()

    def is_in_place(self) -> bool:
        """Return whether the socket file in the directory is still the one being served."""
        return self._file is not None and _file_id(self._path) == self._file

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_closed:  # the loop accepted the connection just before
            writer.close()
            return
        uid = peer_uid(writer.get_extra_info("socket"))
        if uid not in {os.geteuid(), ROOT}:
            log.warning("control connection refused", uid=uid)
            writer.close()
            return
        if len(self._tasks) >= CONNECTIONS_MAX:
            log.warning("control connection refused", reason="too many", limit=CONNECTIONS_MAX)
            writer.close()
            return
        task = self._tasks.start(self._serve(reader, writer), "control connection")
        # A task that is canceled before its first step runs no ``finally`` block.
        task.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        next_request = asyncio.ensure_future(_read_request(reader))
        try:
            while request := await _with_timeout(IDLE_S, next_request):
                # Keep reading during the call to detect a closed connection.
                next_request = asyncio.ensure_future(_read_request(reader))
                writer.write(await self._respond(request, next_request, writer))
                async with asyncio.timeout(WRITE_S):
                    await writer.drain()
        except TimeoutError:
            pass  # the client is idle or is not reading its response
        except ValueError:
            writer.write(
                _error_response(DaemonError("the request is too long", exit_code=Exit.WRONG_USAGE))
            )
        except OSError:
            pass  # the command was interrupted
        finally:
            next_request.cancel()

    async def _respond(
        self, request: _Request, next_request: _Reading, writer: asyncio.StreamWriter
    ) -> bytes:
        try:
            name, arguments = _parse(*request)
            result = await self._execute(name, arguments, next_request, writer)
        except GreedwError as error:
            return _error_response(error)
        except ConnectionAbortedError:
            raise
        except Exception as error:
            # An internal error: log the traceback, and still send the client a response.
            log.exception("call failed")
            return _error_response(
                DaemonError(
                    f"internal error of the daemon: {error!r}",
                    hint="the daemon's log has the details; please report this bug",
                )
            )
        return json.dumps({"ok": True, "result": result}).encode() + b"\n"

    async def _execute(
        self,
        name: str,
        arguments: dict[str, Any],
        next_request: _Reading,
        writer: asyncio.StreamWriter,
    ) -> dict[str, Any]:
        """Run the call, canceling it on disconnection if its declaration says so."""
        call = asyncio.ensure_future(self._handler(name, arguments))
        try:
            if name in self._cancel_on_disconnect:
                either, first = (call, next_request), asyncio.FIRST_COMPLETED
                while not (await asyncio.wait(either, timeout=KEEPALIVE_S, return_when=first))[0]:
                    writer.write(b" ")
                if not call.done() and _is_closed(next_request):
                    log.info("call abandoned", call=name)
                    raise ConnectionAbortedError
            elif name in self._with_keepalives:
                while not (await asyncio.wait((call,), timeout=KEEPALIVE_S))[0]:
                    if not writer.is_closing():
                        writer.write(b" ")
            return await call
        finally:
            call.cancel()
            await asyncio.wait((call,))


async def _read_request(reader: asyncio.StreamReader) -> _Request | None:
    """Return the next request; None if the connection is closed.

    Raises:
        ValueError: the line or the body is too long.
    """
    line = await reader.readline()
    if not line.startswith(BODY_PREFIX):
        return _Request(line) if line else None
    if not 0 <= (nbytes := int(line.removeprefix(BODY_PREFIX))) <= BODY_BYTES_MAX:
        raise ValueError(nbytes)
    try:
        return _Request(await reader.readline(), await reader.readexactly(nbytes))
    except asyncio.IncompleteReadError:
        return None


async def _with_timeout(limit_s: float, reading: _Reading) -> _Request | None:
    async with asyncio.timeout(limit_s):
        return await reading


def _is_closed(reading: _Reading) -> bool:
    """Return whether the pending read shows that the connection was closed."""
    if not reading.done():
        return False
    return reading.cancelled() or reading.exception() is not None or not reading.result()


def _parse(line: bytes, body: bytes) -> tuple[str, dict[str, Any]]:
    try:
        request: Any = json.loads(line)
        name, arguments = request["call"], request.get("args", {})
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        raise DaemonError("the request cannot be read", exit_code=Exit.INCOMPATIBLE) from None
    if not isinstance(name, str) or not isinstance(arguments, dict):
        raise DaemonError("the request cannot be read", exit_code=Exit.INCOMPATIBLE)
    return name, cast("dict[str, Any]", arguments) | ({"body": body} if body else {})


def _error_response(error: GreedwError) -> bytes:
    hint = error.hint if isinstance(error, DaemonError | ConfigError) else ""
    exit_code = error.exit_code if isinstance(error, DaemonError) else 1
    described = {"message": str(error), "hint": hint, "exit_code": exit_code}
    if error.cause:
        described |= {"cause": error.cause, "subject": error.subject}
    return json.dumps({"ok": False, "error": described}).encode() + b"\n"


def _file_id(path: Path) -> tuple[int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


def bind_private(path: Path) -> socket.socket:
    """Bind the socket with mode 0600 from the start, regardless of the length of its path."""
    directory = os.open(path.parent, os.O_DIRECTORY | os.O_CLOEXEC)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        path.unlink(missing_ok=True)
        # On Linux, the socket file inherits the mode of the socket.
        os.fchmod(listening.fileno(), 0o600)
        listening.bind(str(proc_files.descriptor_path(directory) / path.name))
    except OSError:
        listening.close()
        raise
    finally:
        os.close(directory)
    return listening
