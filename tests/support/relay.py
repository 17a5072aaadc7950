"""A relay in front of a daemon's port: it can hold, slow down, delay or cut what peers send.

A daemon advertises its relay's address, so every connection to it comes by here. The relay reads
the Hello of whoever dials, and so knows the two ends by name; what happens to the bytes from one
name to another is the business of one ``RelayWay``, whoever dialled. Nothing here needs privileges.

- A way that is *held* is silent: bytes on it wait, as do an end of file and a reset, and no
  connection is opened or closed by it. That is how a link looks whose packets are all lost, and
  when it is released, what waited comes late.
- A way that is *cut* resets the connections that use it and refuses new ones.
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
"""Read at a time from a link without a limit."""

LIMITED_PIECE_BYTES: Final = 8 * 1024
"""Read at a time from a limited one: 3 ms at 20 Mbit/s, so that connections share it fairly."""

UNDER_WAY_MAX: Final = 64
"""Pieces that may be on their way on one connection; a longer delay than that allows slows down."""

SOCKET_BYTES: Final = 256 * 1024
"""The kernel's buffers: as large as a good link needs, too small to hide a slow one."""

LATE_S: Final = 0.01
"""What a timer that fires late makes up for; else less would get through than a limit says."""

_RESET: Final = struct.pack("ii", 1, 0)


class Limit:
    """A rate in bytes per second that all who ``take`` from it share; 0 is none."""

    def __init__(self) -> None:
        self.bytes_per_s = 0.0
        self._free_at_s = 0.0

    def take(self, size: int, now_s: float) -> float:
        """Reserve the time for ``size`` bytes; return when the last of them is through."""
        if not self.bytes_per_s:
            return now_s
        self._free_at_s = max(now_s - LATE_S, self._free_at_s) + size / self.bytes_per_s
        return self._free_at_s


class RelayWay:
    """What happens to bytes from one daemon to another."""

    def __init__(self, *limits: Limit) -> None:
        """Take the limits of both ends' access links."""
        self.is_cut = False
        self.delay_s = 0.0
        self._limits = limits
        self._is_released = asyncio.Event()
        self._is_released.set()

    @property
    def piece_bytes(self) -> int:
        """How much to read at a time."""
        limited = any(limit.bytes_per_s for limit in self._limits)
        return LIMITED_PIECE_BYTES if limited else PIECE_BYTES

    def hold(self) -> None:
        """Let nothing pass until ``release``."""
        self._is_released.clear()

    def release(self) -> None:
        """Let everything pass again, what waited first."""
        self._is_released.set()

    async def is_released(self) -> None:
        """Wait while the way is held."""
        await self._is_released.wait()

    async def pass_through(self, size: int) -> None:
        """Wait as long as ``size`` bytes take at the limits, and while the way is held."""
        now_s = asyncio.get_running_loop().time()
        due_s = max((limit.take(size, now_s) for limit in self._limits), default=now_s)
        if due_s > now_s:
            await asyncio.sleep(due_s - now_s)
        await self._is_released.wait()


class _EndFailedError(Exception):
    """A socket of a connection broke."""

    def __init__(self, end: int) -> None:
        super().__init__(end)
        self.end = end


class Connection:
    """One relayed connection: end 0 dialled, end 1 is the daemon; way n leads from end n."""

    def __init__(self, ends: tuple[socket.socket, ...], ways: tuple[RelayWay, RelayWay]) -> None:
        self.ways = ways
        self._ends = ends
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Carry bytes both ways until both ends have closed, or one has broken.

        The sockets stay open: whoever opened them closes them.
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
            # The other end learns of it as it learns of everything: by the way between them.
            await self.ways[failure.end].is_released()
            self.end_with_reset()

    def end_with_reset(self) -> None:
        """Let the peers at both ends see a reset when the sockets are closed."""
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
    """The port in front of one daemon."""

    def __init__(self, name: str, way: Callable[[str, str], RelayWay]) -> None:
        """Listen on a loopback port that the system chooses; ``serve`` accepts."""
        self._name = name
        self._way = way
        self._target: Address | None = None
        self._connections: dict[Connection, asyncio.Task[None]] = {}
        self._tasks = TaskSet()
        self._listening = socket.create_server(("127.0.0.1", 0))
        _tune(self._listening)  # inherited by what is accepted
        self._listening.settimeout(0)
        self.address = Address("127.0.0.1", int(self._listening.getsockname()[1]))

    def serve(self) -> None:
        """Accept connections from now on."""
        self._tasks.start(self._accept(), f"relay of {self._name}")

    def lead_to(self, target: Address) -> None:
        """Name the port that the daemon listens on; after a restart it is another one."""
        self._target = target

    def obey_cuts(self) -> None:
        """Reset the connections whose way is cut now."""
        for connection, task in self._connections.items():
            if any(way.is_cut for way in connection.ways):
                connection.end_with_reset()
                task.cancel()

    async def close(self) -> None:
        """Close the port and all connections."""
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
                # Refused, the daemon does not listen, or who dialled is gone or speaks otherwise.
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
    # Pieces are passed on as they come; holding small ones back would add 40 ms each.
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _end_with_reset(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


async def _read_hello(loop: asyncio.AbstractEventLoop, dialled: socket.socket) -> tuple[str, bytes]:
    """Read the first frame; return the name of who sent it, and the frame."""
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
            raise ConnectionResetError("closed before its Hello was whole")
        data += more
    return data
