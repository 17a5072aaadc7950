"""An asyncio transport that emulates a slow link by queuing writes, as a network card would.

In a lab, it sits between a protocol and the socket's transport. Written data waits, piece by piece,
for tokens from the sender's and the receiver's token bucket before it goes to the kernel; reads are
unaffected. On a real link, the kernel would report the connection as busy during that wait. This
transport therefore synthesizes the busy time and the delivery rate (``tcp_info``), so that
bandwidth estimation works the same in a lab as on a real network.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, TypeAlias

from greedw_daemon.emulation.conditions import LabNodeContext, current_lab_node
from greedw_daemon.emulation.token_bucket import SECOND_NS
from greedw_daemon.system.tcp_info import TcpInfo, read_tcp_info

Data: TypeAlias = bytes | bytearray | memoryview

RETRY_DELAY_S: Final = 0.001
"""Retry delay if the token buckets are locked or the receiver is not reading.

This is the resolution of the event loop's timers.
"""

CATCH_UP_NS_MAX: Final = 200_000_000
"""Maximum time for which the emulated link keeps sending while this process is descheduled.

Pieces that were scheduled in that time are sent immediately afterward. Otherwise the links of a
busy lab would be slower than configured, and would be measured as such.
"""

_MS_NS: Final = 1_000_000
_US_NS: Final = 1000


def with_emulated_link(peer: str, transport: asyncio.Transport) -> asyncio.Transport:
    """Return ``transport``, wrapped in link emulation if this node and ``peer`` are in a lab."""
    lab_node = current_lab_node()
    if lab_node is None or peer not in lab_node.conditions.names:
        return transport
    return SlowTransport(transport, lab_node, peer)


class SlowTransport(asyncio.Transport):
    """A transport that limits writes to the bandwidth of the path between two lab nodes."""

    def __init__(self, inner: asyncio.Transport, lab_node: LabNodeContext, peer: str) -> None:
        super().__init__()
        self._inner = inner
        self._conditions = lab_node.conditions
        self._path = lab_node.node, peer
        self._loop = asyncio.get_running_loop()
        self._queue: deque[memoryview] = deque()
        self._queued_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._reservation: tuple[memoryview, int] | None = None
        """The piece whose tokens are reserved, and the time at which it may be sent."""

        self._next_request_ns: int | None = None
        """The earliest time at which the next piece could have requested tokens; None if idle."""

        self._is_closing = False
        self._is_eof_requested = False
        self._link_stats = _EmulatedLinkStats()

    # -- writing ------------------------------------------------------------------------------

    def write(self, data: Data) -> None:
        """Queue bytes without copying them."""
        self.writelines((data,))

    def writelines(self, list_of_data: Iterable[Data]) -> None:
        """Queue several buffers without copying them."""
        if self.is_closing() or self._is_eof_requested:
            return
        for data in list_of_data:
            if len(data):
                self._queue.append(memoryview(data).cast("B"))
                self._queued_bytes += len(self._queue[-1])
        if self._timer is None:
            self._flush()

    def write_eof(self) -> None:
        """Close the write end after the queued data has been sent."""
        self._is_eof_requested = True
        self._finish_if_empty()

    def can_write_eof(self) -> bool:
        """Return whether the write end can be closed."""
        return self._inner.can_write_eof()

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes buffered in this transport and the inner one."""
        return self._queued_bytes + self._inner.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the limits on the inner transport, whose buffer alone pauses the protocol."""
        self._inner.set_write_buffer_limits(high, low)

    def _flush(self) -> None:
        """Send the pieces whose send time has passed, and set a timer for the rest."""
        self._timer = None
        while self._queue and not self._inner.is_closing():
            now_ns = time.monotonic_ns()
            if self._inner.get_write_buffer_size():
                # The receiver is not reading, so this wait does not count as link busy time.
                self._link_stats.mark_idle(now_ns)
                self._next_request_ns = None
                self._timer = self._loop.call_later(RETRY_DELAY_S, self._flush)
                return
            reservation = self._reservation = self._reservation or self._take_piece(now_ns)
            if reservation is None or reservation[1] > now_ns:
                self._link_stats.mark_busy(now_ns)
                wait_ms = 1 if reservation is None else -((now_ns - reservation[1]) // _MS_NS)
                self._timer = self._loop.call_later(wait_ms / 1000, self._flush)
                return
            self._send_piece(*reservation)
        # End the busy period at the last piece's scheduled send time, as a network card would, even
        # if this process ran late.
        self._link_stats.mark_idle(self._next_request_ns or time.monotonic_ns())
        self._next_request_ns = None
        if self._inner.is_closing():
            self._drop_queue()
        self._finish_if_empty()

    def _take_piece(self, now_ns: int) -> tuple[memoryview, int] | None:
        """Reserve tokens for the next piece; return None if the caller must retry."""
        size = self._conditions.piece_bytes(*self._path)
        piece = self._queue[0][: size or None]
        requested_ns = max(self._next_request_ns or now_ns, now_ns - CATCH_UP_NS_MAX)
        send_at_ns = (
            self._conditions.take(*self._path, len(piece), requested_ns) if size else now_ns
        )
        return None if send_at_ns is None else (piece, send_at_ns)

    def _send_piece(self, piece: memoryview, send_at_ns: int) -> None:
        self._reservation = None
        self._next_request_ns = send_at_ns
        whole = self._queue.popleft()
        if len(piece) < len(whole):
            self._queue.appendleft(whole[len(piece) :])
        self._queued_bytes -= len(piece)
        self._link_stats.record_sent(len(piece), send_at_ns)
        self._inner.write(piece)

    def _drop_queue(self) -> None:
        self._queue.clear()
        self._queued_bytes = 0
        self._reservation = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _finish_if_empty(self) -> None:
        if self._queue or self._inner.is_closing():
            return
        if self._is_closing:
            self._inner.close()
        elif self._is_eof_requested:
            self._inner.write_eof()

    # -- other transport methods --------------------------------------------------------------

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._is_closing or self._inner.is_closing()

    def close(self) -> None:
        """Close the transport after the queued data has been sent."""
        self._is_closing = True
        self._finish_if_empty()

    def abort(self) -> None:
        """Close the transport immediately and discard the queued data."""
        self._is_closing = True
        self._drop_queue()
        self._inner.abort()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Set the protocol that receives incoming data."""
        self._inner.set_protocol(protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol that receives incoming data."""
        return self._inner.get_protocol()

    def is_reading(self) -> bool:
        """Return whether the transport is receiving data."""
        return self._inner.is_reading()

    def pause_reading(self) -> None:
        """Pause receiving data."""
        self._inner.pause_reading()

    def resume_reading(self) -> None:
        """Resume receiving data."""
        self._inner.resume_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:  # noqa: ANN401 - asyncio's type
        """Return ``tcp_info`` adjusted for the emulated link; other values are unchanged."""
        if name != "tcp_info":
            return self._inner.get_extra_info(name, default)
        if self._reservation is not None and self._reservation[1] <= time.monotonic_ns():
            # The timer is late because this process was descheduled; catch up with the link.
            if self._timer is not None:
                self._timer.cancel()
            self._flush()
        sock = self._inner.get_extra_info("socket")
        info = None if sock is None else read_tcp_info(sock)  # the socket may have just closed
        return (
            default if info is None else self._link_stats.adjust_tcp_info(info, time.monotonic_ns())
        )


class _EmulatedLinkStats:
    """The busy time and delivery rate that the kernel would report if the link were real."""

    def __init__(self) -> None:
        self._busy_ns = 0
        self._busy_since_ns: int | None = None
        """The time since which bytes have been waiting for the link; None if it is idle."""

        self._first_send_ns = 0
        self._last_send_ns = 0
        self._sent_bytes = 0
        """Bytes sent after the first piece of the latest busy period."""

    def mark_busy(self, now_ns: int) -> None:
        """Record that bytes are waiting for the link."""
        if self._busy_since_ns is None:
            self._busy_since_ns, self._first_send_ns, self._sent_bytes = now_ns, 0, 0

    def record_sent(self, nbytes: int, now_ns: int) -> None:
        """Count bytes for the delivery rate, except a burst that did not wait for the link."""
        if self._busy_since_ns is None:
            return
        if not self._first_send_ns:
            self._first_send_ns, self._sent_bytes = now_ns, 0
        else:
            self._sent_bytes += nbytes
        self._last_send_ns = now_ns

    def mark_idle(self, now_ns: int) -> None:
        """Record that no more bytes are waiting for the link."""
        if self._busy_since_ns is not None:
            self._busy_ns += max(now_ns - self._busy_since_ns, 0)
            self._busy_since_ns = None

    def adjust_tcp_info(self, info: TcpInfo, now_ns: int) -> TcpInfo:
        """Return the kernel's statistics with the emulated busy time and delivery rate."""
        waiting_ns = 0 if self._busy_since_ns is None else now_ns - self._busy_since_ns
        elapsed_ns = self._last_send_ns - self._first_send_ns if self._sent_bytes else 0
        rate = self._sent_bytes * SECOND_NS // elapsed_ns if elapsed_ns else 0
        busy_us = info.busy_us + (self._busy_ns + waiting_ns) // _US_NS
        return info._replace(busy_us=busy_us, delivery_rate=rate)
