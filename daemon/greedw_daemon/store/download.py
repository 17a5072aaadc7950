"""Download of byte ranges from one member, in parts of bounded size.

A part is written in a thread while the next one arrives, so two parts are in memory at most.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from greedw_daemon.network.content import QUEUE_US_MAX, ContentPart, FetchWindow
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.compute.shipping.manifest import Ranges
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import KIB, MIB

PART_WINDOWS: Final = 16
"""Maximum size of a file part, as a multiple of the congestion window (``FetchWindow``). The link
is idle for one round trip between two parts."""

PART_BYTES_MIN: Final = 256 * KIB
PART_BYTES_MAX: Final = 8 * MIB

THROTTLED_QUEUE_US: Final = 5_000
"""Maximum queueing delay that a fetch may cause while a job is running, since all-reduce traffic
waits in the same network queue."""

PAUSE_FACTOR: Final = 3
"""Pause after each part while a job is running, as a multiple of the part's transfer time. Without
pauses, rounds took 50% longer on 100 Mbit/s links."""

PAUSE_S_MAX: Final = 10.0
"""Maximum pause between two parts of a download. Only a very slow sender reaches this limit."""

PART_RANGES_MAX: Final = 64
"""Maximum number of small ranges that are fetched concurrently, as one part."""


class Fetch(Protocol):
    """Function that fetches content from another node into a buffer; raises PeerError."""

    async def __call__(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with the content, or with the given ``part`` of it."""
        ...


class DataDownload:
    """A download from one member. ``is_busy`` returns whether rounds are using the network."""

    def __init__(self, fetch: Fetch, holder: NodeId, is_busy: Callable[[], bool]) -> None:
        self._fetch, self._holder, self._is_busy = fetch, holder, is_busy
        self._window = FetchWindow()
        self._received_bytes = 0
        self._pause_s = 0.0

    async def start(self, key: bytes) -> tuple[int, memoryview]:
        """Return the size and the first part of content of unknown size; raises PeerError."""
        content, part = memoryview(bytearray(PART_BYTES_MAX)), ContentPart(0, 0, self._window)
        await self._fetch(self._holder, key, content, was_available=True, part=part)
        self._received_bytes = min(part.total, len(content))
        return part.total, content[: part.total]

    async def run(
        self,
        key: bytes,
        total: int,
        ranges: Ranges,
        write: Callable[[memoryview], None],
        on_written: Callable[[], None],
    ) -> None:
        """Fetch ranges of the content with a key, which has ``total`` bytes.

        ``write`` receives the parts in order, in a thread, and its exceptions propagate.
        ``on_written`` is called after each part.

        Raises:
            PeerError: the member does not deliver a part. All earlier parts have been written.
        """
        remaining = deque((start, nbytes) for start, nbytes in ranges if nbytes)
        part = await self._fetch_part(key, total, remaining)
        while part:
            following = asyncio.ensure_future(self._fetch_part(key, total, remaining))
            try:
                await asyncio.to_thread(write, part)
                on_written()
                part = await following
            finally:
                following.cancel()
                await asyncio.gather(following, return_exceptions=True)

    async def _fetch_part(
        self, key: bytes, total: int, remaining: deque[tuple[int, int]]
    ) -> memoryview:
        """Fetch and remove the first bytes of ``remaining``. The result is empty at the end."""
        if not remaining:
            return memoryview(b"")
        await asyncio.sleep(self._pause_s)
        is_throttled, started_us = self._is_busy(), monotonic_us()
        self._window.queue_us = THROTTLED_QUEUE_US if is_throttled else QUEUE_US_MAX
        ranges = self._take_part(remaining)
        content, offset = memoryview(bytearray(sum(nbytes for _, nbytes in ranges))), 0
        fetches: list[Awaitable[None]] = []
        for start, nbytes in ranges:
            target, part = (
                content[offset : offset + nbytes],
                ContentPart(start, total, self._window),
            )
            fetches.append(self._fetch(self._holder, key, target, was_available=True, part=part))
            offset += nbytes
        for failure in await asyncio.gather(*fetches, return_exceptions=True):
            if failure is not None:
                raise failure
        self._received_bytes += len(content)
        elapsed_s = (monotonic_us() - started_us) / 1e6
        self._pause_s = min(PAUSE_FACTOR * elapsed_s, PAUSE_S_MAX) if is_throttled else 0.0
        return content

    def _take_part(self, remaining: deque[tuple[int, int]]) -> Ranges:
        """Remove the start of a large range, or as many small ranges as fit into the window."""
        window = int(self._window.size)
        ramp = max(self._received_bytes, PART_BYTES_MIN)
        start, nbytes = remaining.popleft()
        size = min(nbytes, PART_WINDOWS * window, ramp, PART_BYTES_MAX)
        ranges = [(start, size)]
        if size < nbytes:
            remaining.appendleft((start + size, nbytes - size))
            return ranges
        while remaining and size + remaining[0][1] <= window and len(ranges) < PART_RANGES_MAX:
            ranges.append(remaining.popleft())
            size += ranges[-1][1]
        return ranges
