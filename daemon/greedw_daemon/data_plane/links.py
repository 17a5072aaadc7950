"""A bulk connection for one stripe: receives frame bodies in place, sends whole frames.

The link handles frames and has no notion of attempts. For each frame, it asks its owner
(``LinkOwner``) for the destination of the body and fills exactly that buffer. The owner may instead
skip the frame, or hold it, which pauses reading until ``retry`` (backpressure). The received bytes
that a link buffers in this process are thus bounded by its read buffer, the inbox: ``INBOX_BYTES``,
or one head (frame prefix and header) if that is longer.

Each frame is written whole, in one call. A sender that aborts an attempt therefore never leaves a
partial frame, and the connection can carry the next attempt. However, a connection with frames
still queued in this process cannot be reused, because those frames are views of memory that the
next attempt overwrites.

A frame is passed to TLS only after the TLS write buffer has drained. TLS encrypts its input
immediately, so all chunks of the send window would otherwise be copied three times, outside the CPU
caches, before any of them is sent.
"""

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Final, Protocol, TypeAlias, cast

from greedw_daemon.system.tcp_info import TcpInfo, tcp_info_of, unacknowledged_bytes
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import KIB
from greedw_p2p.wire.codec import BULK_LIMITS
from greedw_p2p.wire.framing import PREFIX_BYTES, parse_prefix

INBOX_BYTES: Final = 32 * KIB
"""Maximum size of one read, regardless of frame boundaries. An event loop callback and a system
call for each head and body cost far more than copying this many bytes. The rest of a longer body is
read directly into its destination."""

STALL_TIMEOUT_US: Final = 1_500_000
"""Time without an acknowledgment after which a connection with pending bytes is unusable. After a
network outage, TCP retransmits with exponential backoff and a new connection is much faster. A slow
link still acknowledges some bytes within this time."""

LinkKey: TypeAlias = tuple[NodeId, int]
"""Peer and stripe number. Connections with the same key are interchangeable."""

_KEEPALIVE_S: Final = 20


class FrameVerdict(Enum):
    """The action for a frame that is given no destination buffer."""

    SKIP = auto()
    """Read and discard the body."""

    HOLD = auto()
    """Pause reading until ``retry`` is called."""


class LinkOwner(Protocol):
    """Handler for frames other than expected chunks. Raising PeerError drops the link."""

    def frame_announced(
        self, link: "BulkLink", kind: int, header: bytes, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Return the destination buffer (``body_bytes`` long) for a frame, or a verdict."""
        ...

    def frame_received(self, link: "BulkLink") -> None:
        """Handle a frame whose body has been read into the buffer from ``frame_announced``."""
        ...

    def link_lost(self, link: "BulkLink", reason: str) -> None:
        """Handle the loss of the connection. Called once, as the last callback."""
        ...


class ChunkReceiver(Protocol):
    """Handler for the expected chunks on a link. Raising PeerError drops the link."""

    def chunk_started(self, link: "BulkLink", head: bytes) -> memoryview | FrameVerdict:
        """Return the destination buffer for the chunk with this head, or ``HOLD``."""
        ...

    def chunk_ended(self, link: "BulkLink") -> None:
        """Handle a chunk whose body has been read into the buffer from ``chunk_started``."""
        ...


class BulkLink(asyncio.BufferedProtocol):
    """A bulk connection after its handshake.

    The complete head (prefix and header) of the next frame is almost always known in advance
    (``expect``). There are two candidates if the peer sends both partial sums and results. An
    expected head is compared instead of parsed, and its frame goes directly to the
    ``ChunkReceiver`` without consulting the owner.
    """

    def __init__(self, peer: NodeId, stripe: int, owner: LinkOwner) -> None:
        self.peer: Final = peer
        self.stripe: Final = stripe
        self.sent_bytes = 0
        self.received_bytes = 0
        self.is_superseded = False
        """Whether the peer has opened a newer connection and abandoned this one."""

        self.is_local = False
        """Whether this is a Unix socket, which has no TCP options and needs no acknowledgments."""

        self.has_received = False
        """Whether bytes have arrived since this flag was last cleared."""

        self._owner = owner
        self._expected_heads: tuple[bytes, ...] = ()
        self._receiver: ChunkReceiver | None = None
        self._transport: asyncio.Transport | None = None
        self._inbox = memoryview(bytearray(INBOX_BYTES))
        self._start = self._stop = 0
        """Range of the inbox that holds received but unprocessed bytes."""

        self._body_remaining = 0
        """Bytes of the current body that remain to be processed; 0 between frames."""

        self._body: memoryview | None = None
        """Destination of the whole current body, or None if the body is skipped."""

        self._on_complete: Callable[[BulkLink], None] = owner.frame_received
        self._is_direct = False
        """Whether the transport reads directly into the body's destination, not the inbox."""

        self._is_held = False
        self._send_buffer_bytes = 0
        self._is_encrypted = False
        self._is_tls_buffer_full = False
        """Whether the TLS write buffer is full, so that frames queue in ``_unsent``."""

        self._unsent: deque[tuple[bytes | memoryview, ...]] = deque()
        self._unsent_bytes = 0
        self._is_lost = False
        self._closed = asyncio.Event()
        self._delivered_bytes = 0
        self._delivered_us: int | None = None

    @property
    def queued_bytes(self) -> int:
        """Number of bytes still queued for sending in this process."""
        if not self.is_open:
            return 0
        return self._unsent_bytes + self._open_transport().get_write_buffer_size()

    def tcp_info(self) -> TcpInfo | None:
        """Return the kernel's TCP statistics for the connection, or None if unavailable."""
        return tcp_info_of(self._open_transport()) if self.is_open else None

    def is_delivering(self, now_us: int) -> bool:
        """Return whether sent bytes are being acknowledged. Must be polled to track progress."""
        if not self.is_open or self.is_local:
            return self.is_open
        transport = self._open_transport()
        sock = _socket_of(transport)
        if sock is None:
            return False
        pending_bytes = (
            self._unsent_bytes + transport.get_write_buffer_size() + unacknowledged_bytes(sock)
        )
        delivered = self.sent_bytes - pending_bytes
        if not pending_bytes or self._delivered_us is None or delivered != self._delivered_bytes:
            self._delivered_bytes, self._delivered_us = delivered, now_us
        return now_us - self._delivered_us < STALL_TIMEOUT_US

    @property
    def is_held(self) -> bool:
        """Whether reading is paused, so that the end of the connection would go unnoticed."""
        return self._is_held

    @property
    def is_open(self) -> bool:
        """Whether frames can still be sent."""
        transport = self._transport
        return not self._is_lost and transport is not None and not transport.is_closing()

    def attach(self, transport: asyncio.Transport) -> None:
        """Take over a transport whose reading is paused, and start reading."""
        self._transport = transport
        transport.set_protocol(self)
        sock = _socket_of(transport)
        if sock is None or transport.is_closing():
            # The loss was reported to the previous protocol and will not be reported again.
            self._mark_lost("the connection was closed right after the handshake")
            self._closed.set()
            return
        self.is_local = sock.family == socket.AF_UNIX
        if not self.is_local:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # A NAT would forget a connection that waits for a rank's long evaluation.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                sock.setsockopt(socket.IPPROTO_TCP, option, _KEEPALIVE_S)
        # With a limit of 0, uvloop writes immediately instead of after all reads of the loop
        # iteration. This cuts the time to send 0.8 MB up and down a four-node chain on loopback
        # from 10 ms to 6.5 ms. With TLS, a limit of 0 would report an empty buffer as full.
        self._is_encrypted = transport.get_extra_info("ssl_object") is not None
        transport.set_write_buffer_limits(high=1 if self._is_encrypted else 0)
        transport.resume_reading()

    def set_send_buffer(self, nbytes: int) -> None:
        """Limit the kernel's send buffer; 0 keeps the current size (initially autotuned).

        The kernel doubles the value for its bookkeeping. The buffer always fits two TCP segments,
        because otherwise the peer's delayed acknowledgments limit the bandwidth. On loopback a
        segment is 64 KiB, and a buffer of half a segment made an all-reduce 100 times slower.
        """
        if not nbytes or nbytes == self._send_buffer_bytes or not self.is_open:
            return
        sock = _socket_of(self._open_transport())
        if sock is not None and not self.is_local:
            self._send_buffer_bytes = nbytes
            segment = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, max(nbytes, 2 * segment))

    def send(self, head: bytes, body: memoryview | None = None) -> None:
        """Queue one whole frame. ``body`` is not copied and must not change until it is sent."""
        transport = self._transport
        if self._is_lost or transport is None or transport.is_closing():
            return
        frame = (head,) if body is None else (head, body)
        nbytes = len(head) if body is None else len(head) + len(body)
        self.sent_bytes += nbytes
        if self._is_tls_buffer_full:
            self._unsent.append(frame)
            self._unsent_bytes += nbytes
        else:
            transport.writelines(frame)

    def _send_oldest(self) -> None:
        """Pass the oldest queued frame to the transport."""
        frame = self._unsent.popleft()
        self._unsent_bytes -= sum(map(len, frame))
        self._open_transport().writelines(frame)

    def retry(self) -> None:
        """Offer the held frame to its handler again; do nothing if no frame is held."""
        if not self._is_held:
            return
        self._is_held = False
        self._process_inbox()
        if not self._is_held and self.is_open:
            self._open_transport().resume_reading()

    def expect(self, receiver: ChunkReceiver, heads: tuple[bytes, ...]) -> None:
        """Route frames with the heads in ``heads`` directly to ``receiver``."""
        self._receiver, self._expected_heads = receiver, heads

    def cancel_receive(self) -> None:
        """Clear the expected heads and skip the rest of the current body; its buffer is reused."""
        self._expected_heads, self._body = (), None

    def drop(self, error: PeerError) -> None:
        """Abort the connection because of ``error`` and notify the owner."""
        if self._is_lost:
            return
        transport = self._open_transport()
        # uvloop closes an aborted socket only in the next loop iteration. Until then, libuv would
        # keep writing queued data from memory that is about to be reused.
        sock = _socket_of(transport)
        if sock is not None:
            _shut_down(sock)
        transport.abort()
        self._mark_lost(f"{type(error).__name__}: {error}")

    async def close(self, timeout_s: float) -> None:
        """Flush, close and wait until the socket is closed; abort after ``timeout_s``."""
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
        """Return the buffer for the next read: the rest of a long body, or the inbox."""
        del sizehint  # the frame determines the size
        self._is_direct = self._body_remaining >= INBOX_BYTES and self._body is not None
        if self._is_direct:
            assert self._body is not None
            return self._body[-self._body_remaining :]
        if self._start == self._stop:
            self._start = self._stop = 0
            return self._inbox
        self._move_to_front(self._inbox)
        return self._inbox[self._stop :]

    def buffer_updated(self, nbytes: int) -> None:
        """Process newly received bytes."""
        if self._is_lost:
            return  # a closing transport may still deliver data
        self.has_received = True
        self.received_bytes += nbytes
        if not self._is_direct:
            self._stop += nbytes
            self._process_inbox()
        else:
            self._body_remaining -= nbytes
            if not self._body_remaining:
                try:
                    self._end_body()
                except PeerError as error:
                    self.drop(error)
        if self._is_held and self.is_open:
            self._open_transport().pause_reading()

    def pause_writing(self) -> None:
        """Hold back further frames from TLS. A plain transport queues them without copying."""
        self._is_tls_buffer_full = self._is_encrypted

    def resume_writing(self) -> None:
        """Pass queued frames to the transport until its buffer is full again."""
        self._is_tls_buffer_full = False
        while self._unsent and not self._is_tls_buffer_full and self.is_open:
            self._send_oldest()

    def eof_received(self) -> bool:
        """Close the connection at EOF; bulk connections do not use half-close."""
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the owner, unless the owner closed the link itself."""
        self._closed.set()
        at = " in the middle of a frame" if self._body_remaining or self._start < self._stop else ""
        self._mark_lost(
            f"connection lost{at}: {exc}" if exc else f"the peer closed the connection{at}"
        )

    # -- reading ----------------------------------------------------------------------------

    def _process_inbox(self) -> None:
        """Process the inbox until it is empty, a head is incomplete, or a frame is held."""
        try:
            while self._start < self._stop and not self._is_held:
                if self._body_remaining:
                    self._process_body()
                elif not self._process_head():
                    return
        except PeerError as error:
            self.drop(error)

    def _process_head(self) -> bool:
        """Dispatch the next frame in the inbox; return whether its head was complete."""
        buffered = self._inbox[self._start : self._stop]
        for head in self._expected_heads:
            if buffered[: len(head)].tobytes() == head:
                assert self._receiver is not None
                self._on_complete = self._receiver.chunk_ended
                self._begin_body(self._receiver.chunk_started(self, head), len(head))
                return True
        if len(buffered) < PREFIX_BYTES:
            return False
        prefix = parse_prefix(buffered, BULK_LIMITS)  # checks limits before allocating
        head_bytes = PREFIX_BYTES + prefix.header_bytes
        if len(buffered) < head_bytes:
            if head_bytes > len(self._inbox):
                self._move_to_front(memoryview(bytearray(head_bytes)))
            return False
        header = buffered[PREFIX_BYTES:head_bytes].tobytes()
        self._on_complete = self._owner.frame_received
        answer = self._owner.frame_announced(self, prefix.kind, header, prefix.body_bytes)
        self._begin_body(answer, head_bytes, prefix.body_bytes)
        return True

    def _begin_body(
        self, answer: memoryview | FrameVerdict, head_bytes: int, body_bytes: int = 0
    ) -> None:
        """Apply the handler's answer to a frame. A held frame's head stays in the inbox."""
        if self._is_lost:
            return
        if isinstance(answer, memoryview):
            self._start += head_bytes
            self._body, self._body_remaining = answer, len(answer)
            if not answer:
                self._end_body()
        elif answer is FrameVerdict.SKIP:
            self._start += head_bytes
            self._body_remaining = body_bytes
        else:
            self._is_held = True

    def _process_body(self) -> None:
        """Copy the body bytes in the inbox to their destination."""
        start, body = self._start, self._body
        count = min(self._stop - start, self._body_remaining)
        if body is not None:
            filled = len(body) - self._body_remaining
            body[filled : filled + count] = self._inbox[start : start + count]
        self._start += count
        self._body_remaining -= count
        if not self._body_remaining:
            self._end_body()

    def _end_body(self) -> None:
        """Notify the handler that the body is complete, unless it was skipped."""
        if self._body is not None:
            self._body = None
            self._on_complete(self)

    def _move_to_front(self, inbox: memoryview) -> None:
        """Move the unprocessed bytes to the start of ``inbox`` and make it the current inbox."""
        left = self._stop - self._start
        inbox[:left] = self._inbox[self._start : self._stop]
        self._inbox, self._start, self._stop = inbox, 0, left

    # -- shutdown ---------------------------------------------------------------------------

    def _mark_lost(self, reason: str) -> None:
        """Notify the owner, exactly once, that the link is lost."""
        if self._is_lost:
            return
        self._stop_reading()
        self._owner.link_lost(self, reason)

    def _stop_reading(self) -> None:
        """Stop receiving, because the destination buffer may be reused soon."""
        self._is_lost = True
        self._unsent.clear()
        self.cancel_receive()
        self._start = self._stop = 0
        self._is_held = False

    def _open_transport(self) -> asyncio.Transport:
        """Return the transport, which is available after ``attach``."""
        assert self._transport is not None
        return self._transport


def _socket_of(transport: asyncio.Transport) -> socket.socket | None:
    """Return the transport's socket, for socket options only, or None if it is gone.

    With TLS, uvloop drops the socket one loop iteration before it calls ``connection_lost``.
    """
    # uvloop returns a proxy that has the methods of a socket but not its type.
    found: Any = transport.get_extra_info("socket")
    return None if found is None or found.fileno() < 0 else cast("socket.socket", found)


def _shut_down(sock: socket.socket) -> None:
    """Shut down both directions; bytes already in the kernel are still delivered."""
    # uvloop's proxy has no shutdown(), and dup() could fail if descriptors are exhausted.
    with contextlib.suppress(OSError):
        same = socket.socket(fileno=sock.fileno())
        try:
            same.shutdown(socket.SHUT_RDWR)
        finally:
            same.detach()
