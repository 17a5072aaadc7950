"""A TCP relay in front of a daemon that can hold, throttle, delay or cut its traffic.

A daemon advertises its relay's address, so every connection to the daemon passes through the relay.
The relay reads the dialer's Hello to learn the names of both ends. One ``RelayPath`` controls all
bytes from one name to another, regardless of which end dialed. No privileges are needed.

- A *held* path is silent: data, end of file and resets all wait, and no connection opens or closes
  over it. This emulates total packet loss. On release, the waiting data arrives late.
- A *cut* path resets the connections that use it and refuses new ones.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable
from typing import Final

from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.config import Address
from greedw_p2p.errors import PeerError
from greedw_p2p.wire.codec import HANDSHAKE_LIMITS, decode
from greedw_p2p.wire.framing import PREFIX_BYTES, parse_prefix
from greedw_p2p.wire.messages import Hello

READ_BYTES: Final = 64 * 1024
"""Read size on a link without a bandwidth limit."""

LIMITED_READ_BYTES: Final = 8 * 1024
"""Read size on a limited link: 3 ms at 20 Mbit/s, so that connections share the link fairly."""

IN_FLIGHT_MAX: Final = 64
"""Maximum reads in flight per connection and direction. With a long delay, this caps throughput."""

SOCKET_BYTES: Final = 256 * 1024
"""Socket buffer size: large enough for a fast link, too small to hide a slow one."""

TIMER_SLACK_S: Final = 0.01
"""Maximum timer lateness that is compensated, so that throughput reaches the configured limit."""

_RESET: Final = struct.pack("ii", 1, 0)


class RelayBandwidthLimit:
    """A bandwidth limit in bytes per second, shared by all callers; 0 is no limit."""

    def __init__(self) -> None:
        self.bytes_per_s = 0.0
        self._free_at_s = 0.0

    def reserve(self, size: int, now_s: float) -> float:
        """Reserve transmission time for ``size`` bytes and return the time at which it ends."""
        if not self.bytes_per_s:
            return now_s
        self._free_at_s = max(now_s - TIMER_SLACK_S, self._free_at_s) + size / self.bytes_per_s
        return self._free_at_s


class RelayPath:
    """The one-directional path from one daemon to another, with its faults and limits."""

    def __init__(self, *limits: RelayBandwidthLimit) -> None:
        """Create a path that is subject to the limits of both ends' access links."""
        self.is_cut = False
        self.delay_s = 0.0
        self._limits = limits
        self._is_released = asyncio.Event()
        self._is_released.set()

    @property
    def read_bytes(self) -> int:
        """The read size in bytes."""
        limited = any(limit.bytes_per_s for limit in self._limits)
        return LIMITED_READ_BYTES if limited else READ_BYTES

    def hold(self) -> None:
        """Block all traffic until ``release``."""
        self._is_released.clear()

    def release(self) -> None:
        """Unblock the path. Waiting data is delivered first."""
        self._is_released.set()

    async def wait_until_released(self) -> None:
        """Wait until the path is not held."""
        await self._is_released.wait()

    async def transmit(self, size: int) -> None:
        """Wait for the transmission time of ``size`` bytes, and then until the path is not held."""
        now_s = asyncio.get_running_loop().time()
        due_s = max((limit.reserve(size, now_s) for limit in self._limits), default=now_s)
        if due_s > now_s:
            await asyncio.sleep(due_s - now_s)
        await self._is_released.wait()


class _EndFailedError(Exception):
    """One of a connection's sockets failed."""

    def __init__(self, end: int) -> None:
        super().__init__(end)
        self.end = end


class Connection:
    """A relayed connection. End 0 is the dialer, end 1 the daemon; path n starts at end n."""

    def __init__(self, ends: tuple[socket.socket, ...], paths: tuple[RelayPath, RelayPath]) -> None:
        self.paths = paths
        self._ends = ends
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Forward data in both directions until both ends have closed or one has failed.

        The caller owns the sockets and closes them.
        """
        try:
            async with asyncio.TaskGroup() as group:
                for end in (0, 1):
                    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(IN_FLIGHT_MAX)
                    group.create_task(self._receive(end, in_flight))
                    group.create_task(self._forward(1 - end, in_flight))
        except* _EndFailedError as failures:
            failure = failures.exceptions[0]
            assert isinstance(failure, _EndFailedError)
            # The reset travels over the same path as data, so it waits while the path is held.
            await self.paths[failure.end].wait_until_released()
            self.reset_on_close()

    def reset_on_close(self) -> None:
        """Make both peers see a reset when the sockets are closed."""
        for end in self._ends:
            _reset_on_close(end)

    async def _receive(self, end: int, in_flight: asyncio.Queue[tuple[float, bytes]]) -> None:
        path = self.paths[end]
        data = b"."
        while data:
            await path.wait_until_released()
            try:
                data = await self._loop.sock_recv(self._ends[end], path.read_bytes)
            except OSError as error:
                raise _EndFailedError(end) from error
            await in_flight.put((self._loop.time() + path.delay_s, data))

    async def _forward(self, end: int, in_flight: asyncio.Queue[tuple[float, bytes]]) -> None:
        path = self.paths[1 - end]
        while True:
            due_s, data = await in_flight.get()
            if (remaining_s := due_s - self._loop.time()) > 0:
                await asyncio.sleep(remaining_s)
            await path.transmit(len(data))
            try:
                if not data:
                    self._ends[end].shutdown(socket.SHUT_WR)
                    return
                await self._loop.sock_sendall(self._ends[end], data)
            except OSError as error:
                raise _EndFailedError(end) from error


class Relay:
    """The listening socket in front of one daemon, and its connections."""

    def __init__(self, name: str, path: Callable[[str, str], RelayPath]) -> None:
        """Listen on an ephemeral loopback port. ``serve`` starts accepting connections."""
        self._name = name
        self._path = path
        self._target: Address | None = None
        self._connections: dict[Connection, asyncio.Task[None]] = {}
        self._tasks = TaskSet()
        self._listening = socket.create_server(("127.0.0.1", 0))
        _tune(self._listening)  # accepted sockets inherit these options
        self._listening.settimeout(0)
        self.address = Address("127.0.0.1", int(self._listening.getsockname()[1]))

    def serve(self) -> None:
        """Start accepting connections."""
        self._tasks.start(self._accept(), f"relay of {self._name}")

    def set_target(self, target: Address) -> None:
        """Set the daemon's listen address, which changes when the daemon restarts."""
        self._target = target

    def reset_cut_connections(self) -> None:
        """Reset the connections that use a cut path."""
        for connection, task in self._connections.items():
            if any(path.is_cut for path in connection.paths):
                connection.reset_on_close()
                task.cancel()

    async def close(self) -> None:
        """Close the listening socket and all connections."""
        await self._tasks.close()
        self._listening.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            inbound, _ = await loop.sock_accept(self._listening)
            self._tasks.start(self._relay(inbound), f"connection to {self._name}")

    async def _relay(self, inbound: socket.socket) -> None:
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        with inbound, socket.socket(socket.AF_INET, kind) as outbound:
            try:
                connection = await self._open(inbound, outbound)
            except (OSError, PeerError):
                # The path is cut, the daemon is not listening, or the dialer disconnected or sent
                # no valid Hello.
                _reset_on_close(inbound)
                return
            task = asyncio.current_task()
            assert task is not None
            self._connections[connection] = task
            try:
                await connection.run()
            finally:
                del self._connections[connection]

    async def _open(self, inbound: socket.socket, outbound: socket.socket) -> Connection:
        loop = asyncio.get_running_loop()
        dialer, first = await _read_hello(loop, inbound)
        paths = (self._path(dialer, self._name), self._path(self._name, dialer))
        await paths[0].transmit(len(first))
        if self._target is None or any(path.is_cut for path in paths):
            raise ConnectionRefusedError
        _tune(outbound)
        await loop.sock_connect(outbound, (self._target.host, self._target.port))
        await loop.sock_sendall(outbound, first)
        return Connection((inbound, outbound), paths)


def _tune(end: socket.socket) -> None:
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        end.setsockopt(socket.SOL_SOCKET, option, SOCKET_BYTES)
    # Disable Nagle's algorithm, which would add 40 ms to each small write.
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _reset_on_close(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


async def _read_hello(loop: asyncio.AbstractEventLoop, inbound: socket.socket) -> tuple[str, bytes]:
    """Read the Hello frame and return the sender's name and the raw frame."""
    start = await _read_exactly(loop, inbound, PREFIX_BYTES)
    prefix = parse_prefix(start, HANDSHAKE_LIMITS)
    header = await _read_exactly(loop, inbound, prefix.header_bytes)
    hello = decode(prefix.kind, header, (Hello,))
    assert isinstance(hello, Hello)
    return hello.member.name, start + header


async def _read_exactly(loop: asyncio.AbstractEventLoop, source: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await loop.sock_recv(source, size - len(data))
        if not more:
            raise ConnectionResetError("connection closed before the Hello was complete")
        data += more
    return data
