"""A control connection of the mesh between two specific node incarnations."""

import asyncio
from collections.abc import Callable
from typing import Final

from greedw_daemon.network.handshake import reason_of
from greedw_daemon.system.tcp_info import TcpInfo, limit_unacknowledged_time, tcp_info_of
from greedw_p2p.cluster.membership.detector import SUSPECT_US_MAX
from greedw_p2p.config import Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import CONTROL_HEADER_BYTES_MAX
from greedw_p2p.wire.codec import CONTROL_LIMITS
from greedw_p2p.wire.framing import Frame, FrameDecoder
from greedw_p2p.wire.messages import ContentMessage, ControlMessage

QUEUE_BYTES_MAX: Final = 8 * CONTROL_HEADER_BYTES_MAX
"""Send queue limit per peer: eight maximum-size messages. A peer that exceeds it is not reading."""

RETIRE_S: Final = 3.0
"""How long a duplicate connection stays open to deliver messages already sent on it."""

UNACKNOWLEDGED_S_MAX: Final = SUSPECT_US_MAX / 1e6
"""Time without a TCP acknowledgment after which a connection ends, so that the node dials again.

TCP doubles the pause between retransmissions, up to two minutes. The old connection would therefore
stay silent after an outage, for up to the outage's own length.
"""

AnyMessage = ControlMessage | ContentMessage


class ControlConnection(asyncio.Protocol):
    """One control connection after its handshake."""

    def __init__(
        self,
        member: Member,
        process: bytes,
        transport: asyncio.Transport,
        *,
        dialled_by: NodeId,
        on_frame: "Callable[[ControlConnection, Frame], None]",
        on_closed: "Callable[[ControlConnection, str], None]",
    ) -> None:
        self.member = member
        self.process = process
        self.dialled_by = dialled_by
        self.dials_directly = dialled_by != member.node
        """Whether this node dials bulk connections itself, instead of asking the peer to dial."""

        self.request_deadlines_s: dict[int, float] = {}
        """The loop time at which each stripe's unanswered request to dial expires."""

        self.is_open = True
        self._loop = asyncio.get_running_loop()  # cached: each lookup makes a system call
        self.last_received_s = self._loop.time()
        self.has_received = False
        """Whether bytes have arrived since this flag was last cleared."""

        self._transport = transport
        self._decoder = FrameDecoder(CONTROL_LIMITS)
        self._on_frame = on_frame
        self._on_closed = on_closed
        self._retirement: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Take over the transport from the handshake."""
        limit_unacknowledged_time(self._transport, UNACKNOWLEDGED_S_MAX)
        self._transport.set_protocol(self)
        self._transport.resume_reading()

    def send(self, frame: bytes, body: bytes) -> None:
        """Send a frame followed by its body; drop both if the connection has ended."""
        if not self.is_open or self._transport.is_closing():
            return
        self._transport.write(frame)
        if body:
            self._transport.write(body)
        queued = self._transport.get_write_buffer_size()
        if queued > QUEUE_BYTES_MAX:
            self.abort(f"the peer is not reading: {queued} bytes were queued for it")

    def data_received(self, data: bytes) -> None:
        """Decode the received bytes and dispatch each complete frame."""
        self.last_received_s = self._loop.time()
        self.has_received = True
        try:
            for frame in self._decoder.feed(data):
                if not self.is_open:
                    return
                self._on_frame(self, frame)
        except PeerError as error:
            self.abort(str(error))

    def eof_received(self) -> bool:
        """Report the disconnection and let the transport close itself."""
        self._end("it closed the connection")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the disconnection, with its cause if there is one."""
        if self._retirement is not None:
            self._retirement.cancel()
        self._end(reason_of(exc) if exc is not None else "the connection was closed")

    def tcp_info(self) -> TcpInfo | None:
        """Return the kernel's TCP statistics for the connection, or None if unavailable."""
        return tcp_info_of(self._transport)

    def retire(self) -> None:
        """Half-close the connection and keep delivering messages until the peer closes too."""
        if self._transport.is_closing():
            return
        if self._transport.can_write_eof():
            self._transport.write_eof()
        self._retirement = self._loop.call_later(RETIRE_S, self._transport.abort)

    def abort(self, reason: str) -> None:
        """Drop the connection immediately and report ``reason``."""
        self._end(reason)
        self._transport.abort()

    def close(self, reason: str) -> None:
        """Close the connection after flushing the send queue, and report ``reason``."""
        self._end(reason)
        self._transport.close()

    def pause_reading(self) -> None:
        """Stop reading until ``resume_reading`` is called."""
        if not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading after ``pause_reading``."""
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _end(self, reason: str) -> None:
        if self.is_open:
            self.is_open = False
            self._on_closed(self, reason)
