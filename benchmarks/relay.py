"""Add delay and a bandwidth limit between two TAP interfaces, in each direction.

    python benchmarks/relay.py gbed-t0 gbed-t1 --delay-ms 20 --mbit 60

A replacement for netem on kernels without it. Needs root. A frame sent to one interface waits in a
rate-limited drop-tail queue, is delayed, and leaves the other interface. Frames are forwarded
unchanged, so TCP sees the round trips, windows and losses of a long link, which a TCP proxy would
hide.

Prints "ready" once the interfaces exist, and exits with its parent process or on SIGTERM.
"""

import argparse
import ctypes
import fcntl
import os
import select
import signal
import struct
import sys
import time
from collections import deque
from dataclasses import dataclass, field
from typing import Final

TUN: Final = "/dev/net/tun"
TUNSETIFF: Final = 0x400454CA
TUNSETOFFLOAD: Final = 0x400454D0
IFF_TAP: Final = 0x0002
IFF_NO_PI: Final = 0x1000
IFF_VNET_HDR: Final = 0x4000
OFFLOADS: Final = 0x01 | 0x02
"""Checksum and TCP segmentation offload; the receiver needs neither operation."""

VNET_HEADER: Final = struct.Struct("=BBHHHH")
"""The virtio-net header: flags, GSO type, header length, segment size, checksum start and offset.
"""

FRAME_BYTES_MAX: Final = 65_536 + 128
READS_MAX: Final = 64
"""Maximum number of frames read from one interface before polling the other."""

PR_SET_PDEATHSIG: Final = 1


@dataclass(slots=True)
class DelayQueue:
    """One link direction: a rate-limited queue followed by a delay."""

    bytes_per_s: float
    queue_s: float
    delay_s: float
    dropped: int = 0
    _free_at_s: float = 0.0
    _in_flight: deque[tuple[float, bytes]] = field(default_factory=deque[tuple[float, bytes]])

    def enqueue(self, packet: bytes, now_s: float) -> None:
        """Queue a packet, or drop it if the queue is full."""
        begin_s = max(now_s, self._free_at_s)
        if begin_s - now_s > self.queue_s:
            self.dropped += 1
            return
        if self.bytes_per_s:
            begin_s += wire_bytes(packet) / self.bytes_per_s
        self._free_at_s = begin_s
        self._in_flight.append((begin_s + self.delay_s, packet))

    def pop_arrived(self, now_s: float) -> bytes | None:
        """Remove and return a packet that has arrived by ``now_s``, or return None."""
        if self._in_flight and self._in_flight[0][0] <= now_s:
            return self._in_flight.popleft()[1]
        return None

    def next_s(self) -> float | None:
        """Return when the next packet arrives, or None if none is in flight."""
        return self._in_flight[0][0] if self._in_flight else None


def wire_bytes(packet: bytes) -> int:
    """Return a packet's size on the wire, where each frame has its own headers."""
    fields: tuple[int, ...] = VNET_HEADER.unpack_from(packet)
    _, _, headers, payload, _, _ = fields
    whole = len(packet) - VNET_HEADER.size
    if not payload:
        return whole
    frames = -(-(whole - headers) // payload)
    return whole + (frames - 1) * headers


def create_tap(name: str) -> int:
    """Create a TAP interface and return its file descriptor."""
    tap = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
    flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode("ascii"), flags))
    fcntl.ioctl(tap, TUNSETOFFLOAD, OFFLOADS)
    return tap


def serve(cards: tuple[int, int], lines: tuple[DelayQueue, DelayQueue]) -> None:
    """Forward frames forever. Line n carries frames from interface n to the other one."""
    while True:
        arrivals = [at_s for line in lines if (at_s := line.next_s()) is not None]
        wait_s = max(0.0, min(arrivals) - time.monotonic()) if arrivals else None
        readable, _, _ = select.select(cards, [], [], wait_s)
        for tap, line in zip(cards, lines, strict=True):
            if tap in readable:
                read_frames(tap, line)
        for line, target in zip(lines, reversed(cards), strict=True):
            while (packet := line.pop_arrived(time.monotonic())) is not None:
                write_frame(target, packet)


def read_frames(tap: int, line: DelayQueue) -> None:
    """Queue the frames that an interface has received."""
    for _ in range(READS_MAX):
        try:
            packet = os.read(tap, FRAME_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:  # the interface is not up yet
            time.sleep(0.01)
            return
        line.enqueue(packet, time.monotonic())


def write_frame(tap: int, packet: bytes) -> None:
    """Write a packet to an interface, or drop it if the write fails."""
    try:
        os.write(tap, packet)
    except OSError:
        return


def exit_with_parent() -> None:
    """Make the kernel terminate this process when its parent exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    # Ctrl-C reaches the whole process group; the parent stops the relay during its cleanup.
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def main() -> int:
    """Create the interfaces and forward frames."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cards", nargs=2, metavar="NAME", help="two interfaces to create")
    parser.add_argument("--delay-ms", type=float, default=0.0, help="in each direction")
    parser.add_argument("--mbit", type=float, default=0.0, help="in each direction; 0: no limit")
    parser.add_argument("--queue-ms", type=float, default=50.0, help="queue capacity")
    options = parser.parse_args()
    exit_with_parent()
    try:
        one, other = (create_tap(name) for name in options.cards)
    except OSError as error:
        sys.stderr.write(f"relay: cannot create the interfaces with {TUN}: {error.strerror}\n")
        return 1
    rate = options.mbit * 1e6 / 8
    lines = (
        DelayQueue(rate, options.queue_ms / 1000, options.delay_ms / 1000),
        DelayQueue(rate, options.queue_ms / 1000, options.delay_ms / 1000),
    )
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    serve((one, other), lines)
    return 0


if __name__ == "__main__":
    sys.exit(main())
