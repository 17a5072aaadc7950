"""Linux's statistics of a TCP connection, and its limit on retransmissions.

Reading TCP_INFO takes microseconds and no privileges. Other systems have no equivalent, and very
old kernels return a shorter struct. In both cases the result is None.
"""

import array
import asyncio
import contextlib
import fcntl
import socket
import struct
import termios
from typing import Any, Final, NamedTuple

_OPTION: Final[int | None] = getattr(socket, "TCP_INFO", None)
_USER_TIMEOUT: Final[int | None] = getattr(socket, "TCP_USER_TIMEOUT", None)

_FIELDS: Final = struct.Struct("=7x B 112x Q Q 8x I I 8x Q Q Q")
"""Byte offsets in struct tcp_info (linux/tcp.h): delivery_rate_app_limited in bit 0 of byte 7,
bytes_acked at 120, bytes_received at 128, notsent_bytes at 144, min_rtt at 148, delivery_rate at
160, busy_time at 168, rwnd_limited at 176. Later fields are not needed."""

_NO_RTT: Final = 2**32 - 1
"""The kernel's value for a round-trip time that has not been measured."""

assert _FIELDS.size == 184


class TcpInfo(NamedTuple):
    """Counters since the connection was opened; times in microseconds."""

    acked_bytes: int
    received_bytes: int
    unsent_bytes: int
    min_rtt_us: int
    """Minimum round-trip time of the last few minutes; 0 if not measured."""

    delivery_rate: int
    """Latest delivery rate in bytes per second; 0 if the sample was application-limited."""

    busy_us: int
    window_limited_us: int


def read_tcp_info(sock: socket.socket) -> TcpInfo | None:
    """Return the kernel's statistics for a TCP socket, or None if unavailable."""
    if _OPTION is None:
        return None
    try:
        raw = sock.getsockopt(socket.IPPROTO_TCP, _OPTION, _FIELDS.size)
    except OSError:  # already closed, or not TCP
        return None
    return parse_tcp_info(raw)


def parse_tcp_info(raw: bytes) -> TcpInfo | None:
    """Parse the kernel's struct; return None if it is too short for the required fields."""
    if len(raw) < _FIELDS.size:
        return None
    flags, acked, received, unsent, min_rtt_us, rate, busy_us, limited_us = _FIELDS.unpack_from(raw)
    rtt_us = 0 if min_rtt_us == _NO_RTT else min_rtt_us
    rate = 0 if flags & 1 else rate
    return TcpInfo(acked, received, unsent, rtt_us, rate, busy_us, limited_us)


def tcp_info_of(transport: asyncio.Transport) -> TcpInfo | None:
    """Return the TCP statistics of a transport's connection, or None if unavailable."""
    if transport.is_closing():
        return None
    # An emulated link supplies its own statistics (``emulation``).
    emulated: TcpInfo | None = transport.get_extra_info("tcp_info")
    # uvloop returns a proxy that has the methods of a socket but not its type.
    sock: Any = transport.get_extra_info("socket")
    return emulated if emulated is not None or sock is None else read_tcp_info(sock)


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return the number of bytes in the kernel's send queue that are not yet acknowledged."""
    count = array.array("i", [0])
    fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, count)
    return count[0]


def limit_unacknowledged_time(transport: asyncio.Transport, limit_s: float) -> None:
    """Let the kernel end a connection whose sent bytes stay unacknowledged, if it supports that."""
    sock: Any = transport.get_extra_info("socket")
    if sock is not None and _USER_TIMEOUT is not None and not transport.is_closing():
        with contextlib.suppress(OSError):  # already closed, or not TCP
            sock.setsockopt(socket.IPPROTO_TCP, _USER_TIMEOUT, round(1000 * limit_s))
