"""Fetch states and results by digest, in pieces, over a peer's control connection.

The holder answers each request with one piece, in order, on the connection that also carries
heartbeats, so a heartbeat can be delayed by all bytes in flight. The client therefore uses
delay-based congestion control (LEDBAT, RFC 6817): it grows its window while the latency of pieces
stays near the observed minimum and shrinks it when the latency rises. The window is megabytes on a
fast link and tens of KiB at 1 Mbit/s. A slow link never causes a timeout; only a lack of replies
does.

The caller must verify the digest before it trusts the content.

Content of gigabytes is fetched part by part, so that it need not fit in memory. All parts share one
window.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import MemberId, short
from greedw_p2p.limits import CONTROL_BODY_BYTES_MAX, KIB, MIB
from greedw_p2p.wire.messages import Bytes, ContentMessage, GetBytes

PIECE_BYTES_MAX: Final = CONTROL_BODY_BYTES_MAX
PIECE_BYTES_MIN: Final = 8 * KIB
"""Bounds of the piece size. A piece is 1/8 of the window, so several are always in flight."""

WINDOW_BYTES_FIRST: Final = 64 * KIB
WINDOW_BYTES_MIN: Final = 32 * KIB
"""Takes 0.25 s at 1 Mbit/s, which delays a heartbeat by one tick."""

WINDOW_BYTES_MAX: Final = 8 * MIB
"""Fills 1 Gbit/s at a 64 ms round trip; a quarter of the mesh's per-peer queue limit."""

QUEUE_US_MAX: Final = 80_000
"""Target queuing delay in the network: a third of a heartbeat interval."""

SILENCE_S: Final = 2.0
"""Time without a reply after which all pieces in flight are requested again."""

SILENCES_MAX: Final = 5
"""Consecutive timeouts after which the fetch fails."""

RETRY_S: Final = 0.1
REFUSALS_MAX: Final = 5
"""Maximum number of requests, with exponential backoff, to a holder that does not have the content
yet. There is no retry if the holder had the content and lost it."""

Send = Callable[[MemberId, ContentMessage, bytes], None]
Find = Callable[[bytes], memoryview | None]


class ContentServer:
    """Serves this node's content to peers.

    ``find`` is called for every piece, because content can be discarded at any time.
    """

    def __init__(self, send: Send, find: Find) -> None:
        self._send = send
        self._find = find

    def requested(self, peer: MemberId, request: GetBytes) -> None:
        """Send the requested piece, or an empty reply if the content is not available."""
        content = self._find(request.digest)
        if content is None or request.offset >= len(content):
            self._send(peer, Bytes(request.digest, request.offset, 0), b"")
            return
        size = min(request.size, PIECE_BYTES_MAX)
        # Copy, because the buffer may be overwritten before the piece is sent.
        piece = bytes(content[request.offset : request.offset + size])
        self._send(peer, Bytes(request.digest, request.offset, len(content)), piece)


class FetchWindow:
    """Congestion window for one holder, with ``queue_us`` as the target queuing delay."""

    def __init__(self) -> None:
        self.queue_us = QUEUE_US_MAX
        self.begin()

    def begin(self) -> None:
        """Restart in slow start and discard the latency estimate for the path."""
        self.size = float(WINDOW_BYTES_FIRST)
        self._least_us: int | None = None
        self._is_starting = True

    def arrived(self, nbytes: int, took_us: int) -> None:
        """Update the window for a piece that arrived ``took_us`` after its request."""
        self._least_us = took_us if self._least_us is None else min(self._least_us, took_us)
        room = 1.0 - (took_us - self._least_us) / self.queue_us
        if self._is_starting and room > 0.5:
            self.size += nbytes
        else:
            self._is_starting = False
            # Per window of received data, grow by at most one piece or shrink by at most half.
            step = PIECE_BYTES_MAX / self.size if room > 0 else 0.5
            self.size += step * max(room, -1.0) * nbytes
        self.size = min(max(self.size, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)

    @property
    def piece_bytes(self) -> int:
        """Number of bytes to request at a time."""
        return int(min(max(self.size / 8, PIECE_BYTES_MIN), PIECE_BYTES_MAX))


@dataclass(frozen=True, slots=True)
class ContentPart:
    """The part of the content to fetch: it begins at ``start``, out of ``total`` bytes."""

    start: int
    total: int
    window: FetchWindow


@dataclass(slots=True)
class _Asked:
    size: int
    sent_us: int


class _Fetch:
    """A fetch in progress. Requests one piece first, then as many as the window allows."""

    def __init__(
        self,
        holder: MemberId,
        digest: bytes,
        target: memoryview,
        send: Send,
        refusals_max: int,
        part: ContentPart,
    ) -> None:
        self.holder: Final = holder
        self.digest: Final = digest
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.answers = 0
        self.came = 0
        self._target = target
        self._send = send
        self._window = part.window
        self._start: Final = part.start
        self._total: Final = part.total
        self._under_way: dict[int, _Asked] = {}
        self._bytes_under_way = 0
        self._next = part.start
        self._refusals = 0
        self._refusals_max: Final = refusals_max
        self._retry: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Request the first piece."""
        self._ask_next()

    def arrived(self, piece: Bytes, body: bytes) -> None:
        """Handle a reply, dropping pieces that were not requested."""
        asked = self._under_way.get(piece.offset)
        if self.ended.done() or asked is None:
            return
        if piece.total == 0:
            self._refused()
        elif piece.total != self._total:
            self.fail(f"the peer has {piece.total} bytes, {self._total} were expected")
        elif len(body) == asked.size:  # otherwise it is a reply to an earlier fetch
            self._take(piece.offset, body)

    def ask_again(self) -> None:
        """Repeat all requests in flight and reset the window, as the path may have changed."""
        self._window.begin()
        for offset in sorted(self._under_way):
            self._request(offset)

    def fail(self, reason: str) -> None:
        """Fail the fetch with a ``PeerError``."""
        if not self.ended.done():
            what = f"cannot fetch content {short(self.digest)}"
            self.ended.set_exception(PeerError(f"{what}: {reason}"))

    def close(self) -> None:
        """Cancel the fetch and any pending retry."""
        self.ended.cancel()
        if self._retry is not None:
            self._retry.cancel()

    def _take(self, offset: int, body: bytes) -> None:
        asked = self._under_way.pop(offset)
        place = offset - self._start
        self._target[place : place + asked.size] = body
        self.answers += 1
        self.came += asked.size
        self._bytes_under_way -= asked.size
        self._window.arrived(asked.size, monotonic_us() - asked.sent_us)
        while self._left and self._bytes_under_way < self._window.size:
            self._ask_next()
        if not self._under_way:
            self.ended.set_result(None)

    def _refused(self) -> None:
        self.answers += 1
        self._refusals += 1
        if self.came:
            self.fail("the peer no longer has it")
        elif self._refusals >= self._refusals_max:
            self.fail(f"the peer does not have it, asked {_often(self._refusals)}")
        else:
            pause_s = RETRY_S * 2 ** (self._refusals - 1)
            loop = asyncio.get_running_loop()
            self._retry = loop.call_later(pause_s, self.ask_again)

    @property
    def _left(self) -> int:
        return self._start + len(self._target) - self._next

    def _ask_next(self) -> None:
        size = min(self._window.piece_bytes, self._left)
        self._under_way[self._next] = _Asked(size, 0)
        self._bytes_under_way += size
        self._request(self._next)
        self._next += size

    def _request(self, offset: int) -> None:
        asked = self._under_way[offset]
        asked.sent_us = monotonic_us()
        self._send(self.holder, GetBytes(self.digest, offset, asked.size), b"")


def _often(times: int) -> str:
    return "once" if times == 1 else f"{times} times"


class ContentClient:
    """Fetches content from peers."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._fetches: list[_Fetch] = []
        self._came_before = 0

    @property
    def progress(self) -> int:
        """Total number of bytes received; never decreases."""
        return self._came_before + sum(fetch.came for fetch in self._fetches)

    async def fetch(
        self,
        holder: MemberId,
        digest: bytes,
        target: memoryview,
        *,
        has_had: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with the content, or a part of it, without verifying the digest.

        After cancellation, nothing more is written to ``target``. ``has_had`` means that the holder
        is known to have had the content, so a refusal means that it was discarded and is not
        retried.

        Raises:
            PeerError: the holder lacks the content, reports a different size, does not answer, or
                disconnects.
        """
        if not target:
            return
        refusals = 1 if has_had else REFUSALS_MAX
        wanted = part or ContentPart(0, len(target), FetchWindow())
        fetch = _Fetch(holder, digest, target, self._send, refusals, wanted)
        self._fetches.append(fetch)
        try:
            fetch.begin()
            await _watch(fetch)
        finally:
            self._fetches.remove(fetch)
            self._came_before += fetch.came
            fetch.close()

    def arrived(self, peer: MemberId, piece: Bytes, body: bytes) -> None:
        """Pass a piece to the fetches that are waiting for it, if any."""
        for fetch in self._fetches:
            if (fetch.holder, fetch.digest) == (peer, piece.digest):
                fetch.arrived(piece, body)

    def peer_lost(self, peer: MemberId, reason: str) -> None:
        """Fail all fetches from a disconnected peer."""
        for fetch in self._fetches:
            if fetch.holder == peer:
                fetch.fail(f"the connection ended: {reason}")


async def _watch(fetch: _Fetch) -> None:
    """Wait until the fetch ends, retrying after timeouts and failing after too many."""
    silences = 0
    while True:
        answers = fetch.answers
        ended, _ = await asyncio.wait((fetch.ended,), timeout=SILENCE_S)
        if ended:
            fetch.ended.result()
            return
        silences = silences + 1 if fetch.answers == answers else 0
        if silences >= SILENCES_MAX:
            fetch.fail(f"the peer did not answer within {SILENCES_MAX * SILENCE_S:g} s")
        elif silences:
            fetch.ask_again()
