"""One control connection of the mesh, between two exact lives, after its handshake."""

import asyncio
from collections.abc import Callable
from typing import Final

from greedw_daemon.network.handshake import reason_of
from greedw_daemon.system.tcp_info import TcpInfo, tcp_info_of
from greedw_p2p.config import Member
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import LineageId, NodeId
from greedw_p2p.limits import CONTROL_HEADER_BYTES_MAX
from greedw_p2p.wire.codec import CONTROL_LIMITS
from greedw_p2p.wire.framing import Frame, FrameDecoder
from greedw_p2p.wire.messages import ContentMessage, ControlMessage

QUEUE_BYTES_MAX: Final = 8 * CONTROL_HEADER_BYTES_MAX
"""Bytes that may wait for one peer: eight of the largest messages. More means it does not read."""

RETIRE_S: Final = 3.0
"""How long the losing one of two connections stays to deliver what was sent on it."""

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
        decode: Callable[[Frame], tuple[LineageId, AnyMessage]],
        received: "Callable[[ControlConnection, LineageId, AnyMessage, bytes], None]",
        ended: "Callable[[ControlConnection, str], None]",
    ) -> None:
        self.member = member
        self.process = process
        self.dialled_by = dialled_by
        self.is_open = True
        self._loop = asyncio.get_running_loop()  # each such call asks the kernel
        self.heard_s = self._loop.time()
        self.has_spoken = False
        """Bytes have come in since this was last set to False."""

        self._transport = transport
        self._decoder = FrameDecoder(CONTROL_LIMITS)
        self._decode = decode
        self._received = received
        self._ended = ended
        self._retirement: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Take the transport over from the handshake."""
        self._transport.set_protocol(self)
        self._transport.resume_reading()

    def send(self, frame: bytes, body: bytes) -> None:
        """Send a frame whose body follows it; dropped if the connection has ended."""
        if not self.is_open or self._transport.is_closing():
            return
        self._transport.write(frame)
        if body:
            self._transport.write(body)
        queued = self._transport.get_write_buffer_size()
        if queued > QUEUE_BYTES_MAX:
            self.abort(f"it does not read: {queued} bytes were waiting for it")

    def data_received(self, data: bytes) -> None:
        """Take in what has come, message by message."""
        self.heard_s = self._loop.time()
        self.has_spoken = True
        try:
            for frame in self._decoder.feed(data):
                if not self.is_open:
                    return
                lineage, message = self._decode(frame)
                self._received(self, lineage, message, frame.body)
        except PeerError as error:
            self.abort(str(error))

    def eof_received(self) -> bool:
        """Note the end; the transport closes itself."""
        self._end("it closed the connection")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Note the end, with its reason if there is one."""
        if self._retirement is not None:
            self._retirement.cancel()
        self._end(reason_of(exc) if exc is not None else "the connection was closed")

    def tcp_info(self) -> TcpInfo | None:
        """Return what the kernel tells of the connection, None where it does not."""
        return tcp_info_of(self._transport)

    def retire(self) -> None:
        """Send nothing more, deliver what comes until the peer has closed its half too."""
        if self._transport.is_closing():
            return
        if self._transport.can_write_eof():
            self._transport.write_eof()
        self._retirement = self._loop.call_later(RETIRE_S, self._transport.abort)

    def abort(self, reason: str) -> None:
        """Drop the connection and tell why."""
        self._end(reason)
        self._transport.abort()

    def close(self, reason: str) -> None:
        """Close the connection after what is queued, and tell why."""
        self._end(reason)
        self._transport.close()

    def pause_reading(self) -> None:
        """Take in nothing more for now."""
        if not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Go on after ``pause_reading``."""
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def _end(self, reason: str) -> None:
        if self.is_open:
            self.is_open = False
            self._ended(self, reason)
