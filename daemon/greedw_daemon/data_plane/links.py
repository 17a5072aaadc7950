"""One bulk connection, for one stripe: frames in, bodies into place; frames out, whole.

The link knows frames and nothing of attempts. For each frame it asks its owner where the body goes
and fills exactly that; what the owner does not want is passed over, and at what it cannot take yet
reading stops until ``retry``. So the bytes that one link holds in this process are bounded by its
inbox: ``INBOX_BYTES``, or one head where that is longer.

Frames are written whole and in one call. A sender that gives up an attempt therefore never leaves
half a frame behind, and the connection can carry the next one, unless frames still wait in this
process: they are views of memory that the next attempt writes.

TLS gets a frame only when the one before has left it. It encrypts at once whatever it is given: a
whole window would be copied three times through memory that no cache holds, before any of it left.
"""

import array
import asyncio
import contextlib
import fcntl
import socket
import termios
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Final, Protocol, TypeAlias, cast

from greedw_daemon.system.tcp_info import TcpInfo, tcp_info_of
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import KIB
from greedw_p2p.wire.codec import BULK_LIMITS
from greedw_p2p.wire.framing import PREFIX_BYTES, parse_prefix

INBOX_BYTES: Final = 32 * KIB
"""What has come is read in one go, up to this, whatever frames it is: a call of the loop and of the
kernel for each head and each body took far longer than to copy so much. The rest of a longer body
is read straight into its place."""

STUCK_US: Final = 1_500_000
"""A connection that has bytes to deliver and gets none acknowledged for so long is of no use: after
a loss of the network TCP tries again ever more rarely, and a new connection is there much sooner.
A slow link acknowledges some in that time."""

LinkKey: TypeAlias = tuple[NodeId, int]
"""Which connections can take each other's place: the peer, and the number of the stripe."""


class FrameVerdict(Enum):
    """What to do with a frame that gets no destination."""

    SKIP = auto()
    """Read its body and forget it."""

    HOLD = auto()
    """Read no further until ``retry`` is called."""


class LinkOwner(Protocol):
    """Who decides what frames mean that were not due. A PeerError raised here drops the link."""

    def frame_announced(
        self, link: "BulkLink", kind: int, header: bytes, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Return where a frame's body goes (``body_bytes`` long), or what to do."""
        ...

    def frame_received(self, link: "BulkLink") -> None:
        """Take note that the body of such a frame is whole in its destination."""
        ...

    def link_lost(self, link: "BulkLink", reason: str) -> None:
        """Take note that the connection is gone. Called once; nothing comes after it."""
        ...


class ChunkTaker(Protocol):
    """Who takes the frames that were due on a link. A PeerError raised here drops the link."""

    def chunk_began(self, link: "BulkLink", head: bytes) -> memoryview | FrameVerdict:
        """Return where the body of the frame with this head goes, or that it must wait."""
        ...

    def chunk_ended(self, link: "BulkLink") -> None:
        """Take note that its body is whole in its destination."""
        ...


class BulkLink(asyncio.BufferedProtocol):
    """A bulk connection whose handshake is done.

    Nearly always it is known which frames can come next (``expect``): by their whole heads, prefix
    and header. There are two of them where the peer sends both sums and results. Such a head is
    compared, not parsed, and who expects the frame takes it without asking the owner.
    """

    def __init__(self, peer: NodeId, stripe: int, owner: LinkOwner) -> None:
        self.peer: Final = peer
        self.stripe: Final = stripe
        self.sent_bytes = 0
        self.received_bytes = 0
        self.is_superseded = False
        """The peer has opened another connection since: this one is a dead end to it."""

        self.has_spoken = False
        """Bytes have come in since this was last set to False."""

        self._owner = owner
        self._due: tuple[bytes, ...] = ()
        self._taker: ChunkTaker | None = None
        self._transport: asyncio.Transport | None = None
        self._inbox = memoryview(bytearray(INBOX_BYTES))
        self._start = self._stop = 0
        """What is in the inbox between them has come, and was not taken yet."""

        self._missing = 0
        """Bytes of a body that are still to be taken; 0 between frames."""

        self._body: memoryview | None = None
        """Where that body goes, whole; None if it is passed over."""

        self._on_whole: Callable[[BulkLink], None] = owner.frame_received
        self._is_direct = False
        """The transport was given the body's place, not the inbox."""

        self._is_held = False
        self._send_buffer_bytes = 0
        self._is_encrypted = False
        self._is_full = False
        """TLS has bytes that it cannot pass on: frames wait in ``_unsent``."""

        self._unsent: deque[tuple[bytes | memoryview, ...]] = deque()
        self._unsent_bytes = 0
        self._is_lost = False
        self._closed = asyncio.Event()
        self._delivered_bytes = 0
        self._delivered_us: int | None = None

    @property
    def queued_bytes(self) -> int:
        """Bytes that still wait in this process."""
        if not self.is_open:
            return 0
        return self._unsent_bytes + self._open_transport().get_write_buffer_size()

    def tcp_info(self) -> TcpInfo | None:
        """Return what the kernel tells of the connection, None if it tells nothing."""
        return tcp_info_of(self._open_transport()) if self.is_open else None

    def delivers(self, now_us: int) -> bool:
        """Tell whether what was sent arrives; to be asked now and then, as it looks for changes."""
        if not self.is_open:
            return False
        transport = self._open_transport()
        sock = _socket_of(transport)
        if sock is None:
            return False
        waiting = (
            self._unsent_bytes + transport.get_write_buffer_size() + _unacknowledged_bytes(sock)
        )
        delivered = self.sent_bytes - waiting
        if not waiting or self._delivered_us is None or delivered != self._delivered_bytes:
            self._delivered_bytes, self._delivered_us = delivered, now_us
        return now_us - self._delivered_us < STUCK_US

    @property
    def is_open(self) -> bool:
        """Tell whether frames can still be sent."""
        transport = self._transport
        return not self._is_lost and transport is not None and not transport.is_closing()

    def attach(self, transport: asyncio.Transport) -> None:
        """Take over a transport whose reading is paused, and start to read it."""
        self._transport = transport
        transport.set_protocol(self)
        sock = _socket_of(transport)
        if sock is None or transport.is_closing():
            # The old protocol has been told; nobody would ever tell this one.
            self._lose("the connection was closed right after the handshake")
            self._closed.set()
            return
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # uvloop then writes at once instead of at the end of the loop's turn, when all that can be
        # read has been: 6.5 instead of 10 ms for 0.8 MB down and up a chain of four on loopback.
        # For TLS that would say that it is full while it is empty.
        self._is_encrypted = transport.get_extra_info("ssl_object") is not None
        transport.set_write_buffer_limits(high=1 if self._is_encrypted else 0)
        transport.resume_reading()

    def set_send_buffer(self, nbytes: int) -> None:
        """Bound the bytes in the kernel's queue; 0 leaves that as it is, at first to the kernel.

        The kernel doubles the value, for its own needs. Two segments fit in any case: with less,
        the peer's delayed acknowledgements set the pace. On loopback a segment has 64 KiB, and with
        half of that an all-reduce took a hundred times as long.
        """
        if not nbytes or nbytes == self._send_buffer_bytes or not self.is_open:
            return
        sock = _socket_of(self._open_transport())
        if sock is not None:
            self._send_buffer_bytes = nbytes
            segment = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, max(nbytes, 2 * segment))

    def send(self, head: bytes, body: memoryview | None = None) -> None:
        """Queue one whole frame. ``body`` is not copied: it must stay as it is until sent."""
        transport = self._transport
        if self._is_lost or transport is None or transport.is_closing():
            return
        frame = (head,) if body is None else (head, body)
        nbytes = len(head) if body is None else len(head) + len(body)
        self.sent_bytes += nbytes
        if self._is_full:
            self._unsent.append(frame)
            self._unsent_bytes += nbytes
        else:
            transport.writelines(frame)

    def _send_oldest(self) -> None:
        """Give the transport the frame that has waited longest."""
        frame = self._unsent.popleft()
        self._unsent_bytes -= sum(map(len, frame))
        self._open_transport().writelines(frame)

    def retry(self) -> None:
        """Ask the owner again about the frame that was held; nothing happens if there is none."""
        if not self._is_held:
            return
        self._is_held = False
        self._take_all()
        if not self._is_held and self.is_open:
            self._open_transport().resume_reading()

    def expect(self, taker: ChunkTaker, due: tuple[bytes, ...]) -> None:
        """Let ``taker`` have the frames with these heads, as soon as one of them comes."""
        self._taker, self._due = taker, due

    def forget(self) -> None:
        """Expect nothing, and skip the rest of a body that is coming in: its place is taken."""
        self._due, self._body = (), None

    def drop(self, error: PeerError) -> None:
        """Cut the connection because of what the peer did, and tell the owner."""
        if self._is_lost:
            return
        transport = self._open_transport()
        # uvloop closes an aborted socket only when the loop comes round, and until then libuv goes
        # on writing what waits: memory that is about to have another use.
        sock = _socket_of(transport)
        if sock is not None:
            _shut_down(sock)
        transport.abort()
        self._lose(f"{type(error).__name__}: {error}")

    async def close(self, timeout_s: float) -> None:
        """Send what is queued, close, and wait until the socket is gone; abort after a while."""
        if self._transport is None or self._closed.is_set():
            return
        while self._unsent and self.is_open:
            self._send_oldest()
        self._stop_reading()
        self._transport.close()
        try:
            async with asyncio.timeout(timeout_s):
                await self._closed.wait()
        except TimeoutError:
            self._transport.abort()
            await self._closed.wait()

    # -- asyncio.BufferedProtocol -----------------------------------------------------------

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where the next bytes go: the rest of a long body, or the inbox."""
        del sizehint  # the frame decides
        self._is_direct = self._missing >= INBOX_BYTES and self._body is not None
        if self._is_direct:
            assert self._body is not None
            return self._body[-self._missing :]
        if self._start == self._stop:
            self._start = self._stop = 0
            return self._inbox
        self._move_to_front(self._inbox)
        return self._inbox[self._stop :]

    def buffer_updated(self, nbytes: int) -> None:
        """Take what has come."""
        if self._is_lost:
            return  # a dying transport may still deliver
        self.has_spoken = True
        self.received_bytes += nbytes
        if not self._is_direct:
            self._stop += nbytes
            self._take_all()
        else:
            self._missing -= nbytes
            if not self._missing:
                try:
                    self._end_body()
                except PeerError as error:
                    self.drop(error)
        if self._is_held and self.is_open:
            self._open_transport().pause_reading()

    def pause_writing(self) -> None:
        """Keep further frames from TLS. Without it the transport keeps them, and copies none."""
        self._is_full = self._is_encrypted

    def resume_writing(self) -> None:
        """Pass on frames that have waited, until it is full again."""
        self._is_full = False
        while self._unsent and not self._is_full and self.is_open:
            self._send_oldest()

    def eof_received(self) -> bool:
        """Close at end of file: a bulk connection has no use for half of one."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the owner, unless the end was its own wish."""
        self._closed.set()
        at = " in the middle of a frame" if self._missing or self._start < self._stop else ""
        self._lose(f"connection lost{at}: {exc}" if exc else f"the peer closed the connection{at}")

    # -- reading ----------------------------------------------------------------------------

    def _take_all(self) -> None:
        """Take from the inbox until it is empty, a head is not whole, or a frame must wait."""
        try:
            while self._start < self._stop and not self._is_held:
                if self._missing:
                    self._take_body()
                elif not self._take_head():
                    return
        except PeerError as error:
            self.drop(error)

    def _take_head(self) -> bool:
        """Ask what is to become of the frame at the front; tell whether its head is whole."""
        come = self._inbox[self._start : self._stop]
        for head in self._due:
            if come[: len(head)].tobytes() == head:
                assert self._taker is not None
                self._on_whole = self._taker.chunk_ended
                self._begin_body(self._taker.chunk_began(self, head), len(head))
                return True
        if len(come) < PREFIX_BYTES:
            return False
        prefix = parse_prefix(come, BULK_LIMITS)  # before anything is allocated
        head_bytes = PREFIX_BYTES + prefix.header_bytes
        if len(come) < head_bytes:
            if head_bytes > len(self._inbox):
                self._move_to_front(memoryview(bytearray(head_bytes)))
            return False
        header = come[PREFIX_BYTES:head_bytes].tobytes()
        self._on_whole = self._owner.frame_received
        answer = self._owner.frame_announced(self, prefix.kind, header, prefix.body_bytes)
        self._begin_body(answer, head_bytes, prefix.body_bytes)
        return True

    def _begin_body(
        self, answer: memoryview | FrameVerdict, head_bytes: int, body_bytes: int = 0
    ) -> None:
        """Go on behind a head as was answered; one that must wait stays in the inbox."""
        if self._is_lost:
            return
        if isinstance(answer, memoryview):
            self._start += head_bytes
            self._body, self._missing = answer, len(answer)
            if not answer:
                self._end_body()
        elif answer is FrameVerdict.SKIP:
            self._start += head_bytes
            self._missing = body_bytes
        else:
            self._is_held = True

    def _take_body(self) -> None:
        """Move what the inbox has of a body into its place."""
        start, body = self._start, self._body
        count = min(self._stop - start, self._missing)
        if body is not None:
            filled = len(body) - self._missing
            body[filled : filled + count] = self._inbox[start : start + count]
        self._start += count
        self._missing -= count
        if not self._missing:
            self._end_body()

    def _end_body(self) -> None:
        """Tell of a body that is whole in its place."""
        if self._body is not None:
            self._body = None
            self._on_whole(self)

    def _move_to_front(self, inbox: memoryview) -> None:
        """Put what was not taken yet at the beginning of this inbox, and go on with that."""
        left = self._stop - self._start
        inbox[:left] = self._inbox[self._start : self._stop]
        self._inbox, self._start, self._stop = inbox, 0, left

    # -- the end ----------------------------------------------------------------------------

    def _lose(self, reason: str) -> None:
        """Tell the owner, once, that this link is gone."""
        if self._is_lost:
            return
        self._stop_reading()
        self._owner.link_lost(self, reason)

    def _stop_reading(self) -> None:
        """Take nothing in any more: what was aimed at may soon have another use."""
        self._is_lost = True
        self._unsent.clear()
        self.forget()
        self._start = self._stop = 0
        self._is_held = False

    def _open_transport(self) -> asyncio.Transport:
        """Return the transport, which is there from ``attach`` on."""
        assert self._transport is not None
        return self._transport


def _socket_of(transport: asyncio.Transport) -> socket.socket | None:
    """Return the transport's socket, for options only; None if it has none any more.

    With TLS, uvloop drops it one turn of the loop before it calls ``connection_lost``.
    """
    # uvloop gives a stand-in that has the methods of a socket but not its type.
    found: Any = transport.get_extra_info("socket")
    return None if found is None or found.fileno() < 0 else cast("socket.socket", found)


def _shut_down(sock: socket.socket) -> None:
    """Let not a byte more in or out; what the kernel has taken is still delivered."""
    # uvloop's stand-in has no shutdown(). A copy of the descriptor could fail: all may be in use.
    with contextlib.suppress(OSError):
        same = socket.socket(fileno=sock.fileno())
        try:
            same.shutdown(socket.SHUT_RDWR)
        finally:
            same.detach()


def _unacknowledged_bytes(sock: socket.socket) -> int:
    """Return the bytes in the kernel's queue that the peer's kernel has not acknowledged."""
    count = array.array("i", [0])
    fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, count)
    return count[0]
