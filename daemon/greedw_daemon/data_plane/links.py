"""One bulk connection, for one stripe: frames in, bodies straight into place; frames out, whole.

The link knows frames and nothing of attempts. For each frame it asks its owner where the body goes
and fills exactly that; what the owner does not want is read into a scratch buffer, and what it
cannot take yet is left in the socket, unread, until ``retry``. So the bytes that one link holds in
this process are bounded by one header.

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
from greedw_p2p.wire.framing import PREFIX_BYTES, Prefix, parse_prefix

SCRATCH_BYTES: Final = 64 * KIB
"""Unwanted bodies are read in pieces of this size. What is in it is never looked at, so one buffer
serves all links."""

STUCK_US: Final = 1_500_000
"""A connection that has bytes to deliver and gets none acknowledged for so long is of no use: after
a loss of the network TCP tries again ever more rarely, and a new connection is there much sooner.
A slow link acknowledges some in that time."""

LinkKey: TypeAlias = tuple[NodeId, int]
"""Which connections can take each other's place: the peer, and the number of the stripe."""

_SCRATCH: Final = memoryview(bytearray(SCRATCH_BYTES))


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
    and header. There are two of them where the peer sends both sums and results. Then the head is
    read in one go and compared, not parsed, and who expects the frame takes it without asking the
    owner. Should other frames come, shorter ones even, what was read too far is kept and read again
    from memory: frame by frame, part by part, as if it came from the socket only now.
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
        self._prefix_bytes = memoryview(bytearray(PREFIX_BYTES))
        self._prefix: Prefix | None = None
        self._head_bytes = memoryview(b"")
        self._target = self._prefix_bytes
        self._filled = 0
        self._is_at_due = False
        """What is being read is the head of a frame that is due."""

        self._on_whole: Callable[[], None] = self._prefix_whole
        self._ahead: bytes = b""
        self._held: bytes = b""
        self._to_skip = 0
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
        if not self._held:
            return
        try:
            self._judge(self._held, parse_prefix(self._held, BULK_LIMITS))
            self._read_ahead()
        except PeerError as error:
            self.drop(error)
        if not self._held and self.is_open:
            self._open_transport().resume_reading()

    def expect(self, taker: ChunkTaker, due: tuple[bytes, ...]) -> None:
        """Let ``taker`` have the frames with these heads, as soon as one of them comes."""
        self._taker, self._due = taker, due

    def forget(self) -> None:
        """Expect nothing, and skip the rest of a body that is coming in: its place is taken."""
        self._due = ()
        if self._on_whole in (self._chunk_whole, self._body_whole):
            self._skip(len(self._target) - self._filled)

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
        """Return where the next bytes go: exactly the rest of what is being read."""
        del sizehint  # the frame decides
        filled = self._filled
        return self._target[filled:] if filled else self._target

    def buffer_updated(self, nbytes: int) -> None:
        """Go on when what was being read is whole."""
        self.has_spoken = True
        self.received_bytes += nbytes
        self._filled = filled = self._filled + nbytes
        if filled < len(self._target) and not (self._is_at_due and self._is_other_head()):
            return
        try:
            self._on_whole()
            if self._ahead:
                self._read_ahead()
        except PeerError as error:
            self.drop(error)
        if self._held and self.is_open:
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
        is_at_head = self._on_whole in (self._prefix_whole, self._head_whole) and not self._held
        at = "" if is_at_head and not self._filled else " in the middle of a frame"
        self._lose(f"connection lost{at}: {exc}" if exc else f"the peer closed the connection{at}")

    # -- reading ----------------------------------------------------------------------------

    def _expect_frame(self) -> None:
        """Aim at the next head: at the whole of it if one is due, else at its prefix."""
        due = self._due
        if not due or self._ahead:
            self._aim(self._prefix_bytes, self._prefix_whole)
            return
        if len(self._head_bytes) != len(due[0]):
            self._head_bytes = memoryview(bytearray(len(due[0])))
        self._target, self._filled, self._on_whole = self._head_bytes, 0, self._head_whole
        self._is_at_due = True

    def _is_other_head(self) -> bool:
        """Tell whether what has come of a head shows already that it is none of those due."""
        begun = bytes(self._begun())
        return not any(head.startswith(begun) for head in self._due)

    def _head_whole(self) -> None:
        """Take a head that is due; anything else, whole or not, is read again part by part."""
        self._is_at_due = False
        head = bytes(self._head_bytes if self._filled == len(self._head_bytes) else self._begun())
        if head in self._due:
            self._take_due(head)
        else:
            self._ahead = head
            self._aim(self._prefix_bytes, self._prefix_whole)

    def _begun(self) -> memoryview:
        """Return what has come of a head so far."""
        return self._head_bytes[: self._filled]

    def _take_due(self, head: bytes) -> None:
        """Ask where the body of a frame goes that was due; or stop until ``retry``."""
        assert self._taker is not None
        answer = self._taker.chunk_began(self, head)
        if self._is_lost:
            return
        if answer is FrameVerdict.HOLD:
            self._held = head
        else:
            assert isinstance(answer, memoryview), "what is due is wanted"
            self._target, self._filled, self._on_whole = answer, 0, self._chunk_whole

    def _chunk_whole(self) -> None:
        """Pass the chunk on, and only then aim at the next head: now it is known what is due."""
        assert self._taker is not None
        self._on_whole = self._prefix_whole
        self._taker.chunk_ended(self)
        if not self._is_lost:
            self._expect_frame()

    def _prefix_whole(self) -> None:
        """Check what the prefix announces before anything is allocated, and aim at the header."""
        self._prefix = parse_prefix(self._prefix_bytes, BULK_LIMITS)
        self._aim(memoryview(bytearray(self._prefix.header_bytes)), self._header_whole)

    def _header_whole(self) -> None:
        """Join the parts of the head."""
        assert self._prefix is not None, "it came first"
        self._judge(bytes(self._prefix_bytes) + bytes(self._target), self._prefix)

    def _judge(self, head: bytes, prefix: Prefix) -> None:
        """Ask where the body goes, and aim there; or stop until ``retry``."""
        self._held = b""
        if head in self._due:
            self._take_due(head)
            return
        header = head[PREFIX_BYTES:]
        answer = self._owner.frame_announced(self, prefix.kind, header, prefix.body_bytes)
        if self._is_lost:
            return
        if isinstance(answer, memoryview):
            self._aim(answer, self._body_whole)
        elif answer is FrameVerdict.SKIP:
            self._skip(prefix.body_bytes)
        else:
            self._held = head

    def _body_whole(self) -> None:
        """Pass the frame on, and only then aim at the next head: now it is known what is due."""
        self._on_whole = self._prefix_whole
        self._owner.frame_received(self)
        if not self._is_lost:
            self._expect_frame()

    def _skip(self, nbytes: int) -> None:
        """Read ``nbytes`` of a body into the scratch buffer, a piece at a time."""
        if not nbytes:
            self._expect_frame()
            return
        piece = min(nbytes, SCRATCH_BYTES)
        self._to_skip = nbytes - piece
        self._aim(_SCRATCH[:piece], self._skipped_whole)

    def _skipped_whole(self) -> None:
        """Skip the rest."""
        self._skip(self._to_skip)

    def _read_ahead(self) -> None:
        """Read from memory what was taken from the socket too early."""
        while self._ahead and not self._held and not self._is_lost:
            room = len(self._target) - self._filled
            piece, self._ahead = self._ahead[:room], self._ahead[room:]
            self._target[self._filled : self._filled + len(piece)] = piece
            self._filled += len(piece)
            if self._filled == len(self._target):
                self._on_whole()

    def _aim(self, target: memoryview, on_whole: Callable[[], None]) -> None:
        """Read ``target`` full, then call ``on_whole``; at once if there is nothing to read."""
        self._target, self._filled, self._on_whole = target, 0, on_whole
        self._is_at_due = False
        if not target:
            on_whole()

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
        self._due, self._ahead, self._held = (), b"", b""
        self._aim(_SCRATCH, self._ignore)

    def _ignore(self) -> None:
        """Read over what a dying transport still delivers."""
        self._filled = 0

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
