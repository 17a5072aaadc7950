"""A TCP relay in front of a daemon that can hold, throttle, delay or cut its traffic.

A daemon advertises its relay's address, so every connection to the daemon passes through the relay.
The relay reads the dialer's Hello to learn the names of both ends. One ``RelayWay`` controls all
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

PIECE_BYTES: Final = 64 * 1024
"""Read size on a link without a bandwidth limit."""

LIMITED_PIECE_BYTES: Final = 8 * 1024
"""Read size on a limited link: 3 ms at 20 Mbit/s, so that connections share the link fairly."""

UNDER_WAY_MAX: Final = 64
"""Maximum reads in flight per connection and direction. With a long delay, this caps throughput."""

SOCKET_BYTES: Final = 256 * 1024
"""Socket buffer size: large enough for a fast link, too small to hide a slow one."""

LATE_S: Final = 0.01
"""Maximum timer lateness that is compensated, so that throughput reaches the configured limit."""

_RESET: Final = struct.pack("ii", 1, 0)


class Limit:
    """A bandwidth limit in bytes per second, shared by all callers of ``take``; 0 is no limit."""

    def __init__(self) -> None:
        self.bytes_per_s = 0.0
        self._free_at_s = 0.0

    def take(self, size: int, now_s: float) -> float:
        """Reserve transmission time for ``size`` bytes and return the time at which it ends."""
        if not self.bytes_per_s:
            return now_s
        self._free_at_s = max(now_s - LATE_S, self._free_at_s) + size / self.bytes_per_s
        return self._free_at_s


class RelayWay:
    """The one-directional path from one daemon to another, with its faults and limits."""

    def __init__(self, *limits: Limit) -> None:
        """Create a path that is subject to the limits of both ends' access links."""
        self.is_cut = False
        self.delay_s = 0.0
        self._limits = limits
        self._is_released = asyncio.Event()
        self._is_released.set()

    @property
    def piece_bytes(self) -> int:
        """The read size in bytes."""
        limited = any(limit.bytes_per_s for limit in self._limits)
        return LIMITED_PIECE_BYTES if limited else PIECE_BYTES

    def hold(self) -> None:
        """Block all traffic until ``release``."""
        self._is_released.clear()

    def release(self) -> None:
        """Unblock the path. Waiting data is delivered first."""
        self._is_released.set()

    async def is_released(self) -> None:
        """Wait until the path is not held."""
        await self._is_released.wait()

    async def pass_through(self, size: int) -> None:
        """Wait for the transmission time of ``size`` bytes, and then until the path is not held."""
        now_s = asyncio.get_running_loop().time()
        due_s = max((limit.take(size, now_s) for limit in self._limits), default=now_s)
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

    def __init__(self, ends: tuple[socket.socket, ...], ways: tuple[RelayWay, RelayWay]) -> None:
        self.ways = ways
        self._ends = ends
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Forward data in both directions until both ends have closed or one has failed.

        The caller owns the sockets and closes them.
        """
        try:
            async with asyncio.TaskGroup() as group:
                for end in (0, 1):
                    under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(UNDER_WAY_MAX)
                    group.create_task(self._take_in(end, under_way))
                    group.create_task(self._give_out(1 - end, under_way))
        except* _EndFailedError as failures:
            failure = failures.exceptions[0]
            assert isinstance(failure, _EndFailedError)
            # The reset travels over the same path as data, so it waits while the path is held.
            await self.ways[failure.end].is_released()
            self.end_with_reset()

    def end_with_reset(self) -> None:
        """Make both peers see a reset when the sockets are closed."""
        for end in self._ends:
            _end_with_reset(end)

    async def _take_in(self, end: int, under_way: asyncio.Queue[tuple[float, bytes]]) -> None:
        way = self.ways[end]
        data = b"."
        while data:
            await way.is_released()
            try:
                data = await self._loop.sock_recv(self._ends[end], way.piece_bytes)
            except OSError as error:
                raise _EndFailedError(end) from error
            await under_way.put((self._loop.time() + way.delay_s, data))

    async def _give_out(self, end: int, under_way: asyncio.Queue[tuple[float, bytes]]) -> None:
        way = self.ways[1 - end]
        while True:
            due_s, data = await under_way.get()
            if (left_s := due_s - self._loop.time()) > 0:
                await asyncio.sleep(left_s)
            await way.pass_through(len(data))
            try:
                if not data:
                    self._ends[end].shutdown(socket.SHUT_WR)
                    return
                await self._loop.sock_sendall(self._ends[end], data)
            except OSError as error:
                raise _EndFailedError(end) from error


class Relay:
    """The listening socket in front of one daemon, and its connections."""

    def __init__(self, name: str, way: Callable[[str, str], RelayWay]) -> None:
        """Listen on an ephemeral loopback port. ``serve`` starts accepting connections."""
        self._name = name
        self._way = way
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

    def lead_to(self, target: Address) -> None:
        """Set the daemon's listen address, which changes when the daemon restarts."""
        self._target = target

    def obey_cuts(self) -> None:
        """Reset the connections that use a cut path."""
        for connection, task in self._connections.items():
            if any(way.is_cut for way in connection.ways):
                connection.end_with_reset()
                task.cancel()

    async def close(self) -> None:
        """Close the listening socket and all connections."""
        await self._tasks.close()
        self._listening.close()

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            dialled, _ = await loop.sock_accept(self._listening)
            self._tasks.start(self._relay(dialled), f"connection to {self._name}")

    async def _relay(self, dialled: socket.socket) -> None:
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        with dialled, socket.socket(socket.AF_INET, kind) as onward:
            try:
                connection = await self._open(dialled, onward)
            except (OSError, PeerError):
                # The path is cut, the daemon is not listening, or the dialer disconnected or sent
                # no valid Hello.
                _end_with_reset(dialled)
                return
            task = asyncio.current_task()
            assert task is not None
            self._connections[connection] = task
            try:
                await connection.run()
            finally:
                del self._connections[connection]

    async def _open(self, dialled: socket.socket, onward: socket.socket) -> Connection:
        loop = asyncio.get_running_loop()
        dialler, first = await _read_hello(loop, dialled)
        ways = (self._way(dialler, self._name), self._way(self._name, dialler))
        await ways[0].pass_through(len(first))
        if self._target is None or any(way.is_cut for way in ways):
            raise ConnectionRefusedError
        _tune(onward)
        await loop.sock_connect(onward, (self._target.host, self._target.port))
        await loop.sock_sendall(onward, first)
        return Connection((dialled, onward), ways)


def _tune(end: socket.socket) -> None:
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        end.setsockopt(socket.SOL_SOCKET, option, SOCKET_BYTES)
    # Disable Nagle's algorithm, which would add 40 ms to each small write.
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _end_with_reset(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


async def _read_hello(loop: asyncio.AbstractEventLoop, dialled: socket.socket) -> tuple[str, bytes]:
    """Read the Hello frame and return the sender's name and the raw frame."""
    start = await _read_exactly(loop, dialled, PREFIX_BYTES)
    prefix = parse_prefix(start, HANDSHAKE_LIMITS)
    header = await _read_exactly(loop, dialled, prefix.header_bytes)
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
