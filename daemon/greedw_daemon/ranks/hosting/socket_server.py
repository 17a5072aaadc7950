"""The daemon's end of the rank socket."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.control.server import ROOT, bind_private
from greedw_daemon.ranks import protocol
from greedw_daemon.system.system_calls import peer_uid
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.ranks.sums import FILE_MESSAGE_BYTES_MAX
from greedw_p2p.errors import DaemonError

_MESSAGE_BYTES_MAX: Final = (protocol.FILE_REQUESTS_MAX + 1) * FILE_MESSAGE_BYTES_MAX


class Client:
    """A connected supervisor, or a process of a rank."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def receive(self) -> protocol.LocalMessage:
        """Wait for a message; raises EOFError and DaemonError."""
        nbytes = int.from_bytes(await self._reader.readexactly(protocol.LENGTH_BYTES))
        if nbytes > _MESSAGE_BYTES_MAX:
            raise DaemonError(f"a message of {nbytes:,} bytes is too long for the daemon")
        try:
            return protocol.decode(await self._reader.readexactly(nbytes))
        except msgspec.DecodeError as error:
            raise DaemonError(
                f"the daemon cannot read a message: {error}",
                hint="if the script's Python has another greedw than the daemon: greedw upgrade",
            ) from error

    def send(self, message: protocol.LocalMessage) -> None:
        """Send a message, unless the connection is closed."""
        if not self._writer.is_closing():
            self._writer.write(protocol.encode(message))

    def send_descriptor(self, message: protocol.LocalMessage, descriptor: int) -> None:
        """Send the connection's first message, with a file descriptor."""
        own = self._writer.get_extra_info("socket").fileno()
        with socket.socket(fileno=os.dup(own)) as duplicate:
            socket.send_fds(duplicate, [protocol.encode(message)], [descriptor])

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()


class SocketServer:
    """Passes each connection of this user to ``serve``, whose DaemonError becomes the reply."""

    def __init__(self, state_dir: Path, serve: Callable[[Client], Awaitable[None]]) -> None:
        self._path, self._serve = state_dir / protocol.SOCKET_NAME, serve
        self._server: asyncio.Server | None = None
        self._tasks = TaskSet()

    async def open(self) -> None:
        """Listen, unless the server does so already; raises DaemonError."""
        if self._server is None:
            try:
                listening = bind_private(self._path)
            except OSError as error:
                raise DaemonError(f"cannot create {self._path}: {error.strerror}") from error
            self._server = await asyncio.start_unix_server(self._accept, sock=listening)

    async def close(self) -> None:
        """Close all connections, and remove the socket."""
        if self._server is not None:
            self._server.close()
            with contextlib.suppress(OSError):
                self._path.unlink()
        await self._tasks.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if peer_uid(writer.get_extra_info("socket")) in {os.geteuid(), ROOT}:
            self._tasks.start(self._serve_until_closed(Client(reader, writer)), "rank connection")
        else:
            writer.close()

    async def _serve_until_closed(self, client: Client) -> None:
        try:
            await self._serve(client)
        except DaemonError as error:
            client.send(protocol.LocalFailure(str(error), error.hint))
        except (EOFError, ConnectionError):
            pass
        finally:
            client.close()
