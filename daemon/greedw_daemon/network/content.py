"""Fetch states and results by digest, in pieces, over a peer's control connection.

The holder answers each request with one piece, in order, on the connection that also carries
heartbeats, so a heartbeat can be delayed by all bytes in flight. The client therefore uses
delay-based congestion control (LEDBAT, RFC 6817): it grows its window while the latency of pieces
stays near the observed minimum and shrinks it when the latency rises. The window is megabytes on a
fast link and tens of KiB at 1 Mbit/s. A slow link never causes a timeout; only a lack of replies
does. A holder that is still writing the content replies that it is pending, and is asked again for
as long as it does so.

The caller must verify the digest before it trusts the content.

Content of gigabytes is fetched part by part, so that it need not fit in memory. All parts share one
window.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.errors import CheckpointError, PeerError
from greedw_p2p.ids import MemberId, short
from greedw_p2p.limits import CONTROL_BODY_BYTES_MAX, KIB, MIB
from greedw_p2p.wire.messages import Bytes, ContentMessage, GetBytes

PIECE_BYTES_MAX: Final = CONTROL_BODY_BYTES_MAX
PIECE_BYTES_MIN: Final = 8 * KIB
"""Bounds of the piece size. A piece is 1/8 of the window, so several are always in flight."""

WINDOW_BYTES_INITIAL: Final = 64 * KIB
WINDOW_BYTES_MIN: Final = 32 * KIB
"""Minimum window. It takes 0.25 s at 1 Mbit/s, which delays a heartbeat by one tick."""

WINDOW_BYTES_MAX: Final = 8 * MIB
"""Maximum window: 1 Gbit/s at a 64 ms round trip, and a quarter of a peer's send queue limit."""

QUEUE_US_MAX: Final = 80_000
"""Target queuing delay in the network: a third of a heartbeat interval."""

REPLY_TIMEOUT_S: Final = 2.0
"""Time without a reply after which all pieces in flight are requested again."""

TIMEOUTS_MAX: Final = 5
"""Consecutive timeouts after which the fetch fails."""

RETRY_S: Final = 0.1
REFUSALS_MAX: Final = 5
"""Maximum number of requests, with exponential backoff, to a holder that does not have the content
yet. There is no retry if the holder had the content and discarded it."""

PENDING_RETRY_S_MIN: Final = 0.005
PENDING_RETRY_S_MAX: Final = 0.2
"""Bounds of the backoff after a pending reply. It starts short, because a round may be blocked on
the content.
"""

FILE_REQUESTS_MAX: Final = 2 * WINDOW_BYTES_MAX // PIECE_BYTES_MAX
"""Maximum number of a peer's queued requests for snapshots. Further ones are dropped."""

PIECES_PER_READ: Final = 32
"""Maximum number of adjacent pieces that are read from a snapshot in one system call."""


@dataclass(frozen=True, slots=True)
class Pending:
    """Content that this node is still writing or verifying."""


Content = memoryview | Snapshot | Pending
Send = Callable[[MemberId, ContentMessage, bytes], None]
Find = Callable[[bytes], Content | None]
_FileRequest = tuple[Snapshot, GetBytes]


class ContentServer:
    """Serves this node's content to peers.

    ``find`` is called for every piece, because content can be discarded at any time. Snapshots are
    read in a thread, as they may be on a slow disk.
    """

    def __init__(self, send: Send, find: Find) -> None:
        self._send = send
        self._find = find
        self._file_requests: dict[MemberId, deque[_FileRequest]] = {}
        self._tasks = TaskSet()

    def handle_request(self, peer: MemberId, request: GetBytes) -> None:
        """Send the requested piece, or an empty reply if the content is not available."""
        content = self._find(request.digest)
        if isinstance(content, Pending):
            self._send(peer, Bytes(request.digest, request.offset, 0, is_pending=True), b"")
        elif content is None or request.offset >= content.nbytes:
            self._send(peer, Bytes(request.digest, request.offset, 0), b"")
        elif isinstance(content, Snapshot):
            queue = self._file_requests.get(peer)
            if queue is None:
                queue = self._file_requests[peer] = deque()
                self._tasks.start(self._serve_files(peer, queue), "serve a snapshot")
            if len(queue) < FILE_REQUESTS_MAX:
                queue.append((content, request))
        else:
            # Copy, because the buffer may be overwritten before the piece is sent.
            piece = bytes(content[request.offset : request.offset + _piece_bytes(request)])
            self._send(peer, Bytes(request.digest, request.offset, len(content)), piece)

    async def close(self) -> None:
        """Stop serving snapshots."""
        await self._tasks.close()

    async def _serve_files(self, peer: MemberId, queue: deque[_FileRequest]) -> None:
        """Answer a peer's requests in order until its queue is empty."""
        try:
            while queue:
                snapshot, requests = _take_adjacent(queue)
                pieces = await asyncio.to_thread(_read_adjacent, snapshot, requests)
                for request, piece in zip(requests, pieces, strict=True):
                    total = snapshot.nbytes if piece else 0
                    self._send(peer, Bytes(request.digest, request.offset, total), piece)
        finally:
            del self._file_requests[peer]


def _piece_bytes(request: GetBytes) -> int:
    return min(request.size, PIECE_BYTES_MAX)


def _take_adjacent(queue: deque[_FileRequest]) -> tuple[Snapshot, list[GetBytes]]:
    """Remove the first request, and the following ones that continue its range."""
    snapshot, first = queue.popleft()
    requests = [first]
    while queue and len(requests) < PIECES_PER_READ:
        other, request = queue[0]
        if other is not snapshot or request.offset != requests[-1].offset + requests[-1].size:
            break
        requests.append(queue.popleft()[1])
    return snapshot, requests


def _read_adjacent(snapshot: Snapshot, requests: Sequence[GetBytes]) -> list[bytes]:
    """Return the requested pieces, which are empty if the file cannot be read.

    They are read with one system call, because after each call the thread may have to wait for a
    busy event loop to release the GIL.
    """
    start, last = requests[0].offset, requests[-1]
    try:
        data = memoryview(
            snapshot.read(start, min(last.offset + last.size, snapshot.nbytes) - start)
        )
    except CheckpointError:
        return [b""] * len(requests)
    return [bytes(data[request.offset - start :][: _piece_bytes(request)]) for request in requests]


class FetchWindow:
    """Congestion window for one holder, with ``queue_us`` as the target queuing delay."""

    def __init__(self) -> None:
        self.queue_us = QUEUE_US_MAX
        self.reset()

    def reset(self) -> None:
        """Restart in slow start and discard the latency estimate for the path."""
        self.size = float(WINDOW_BYTES_INITIAL)
        self._min_latency_us: int | None = None
        self._is_slow_start = True

    def record_piece(self, nbytes: int, latency_us: int) -> None:
        """Update the window for a piece that arrived ``latency_us`` after its request."""
        self._min_latency_us = (
            latency_us if self._min_latency_us is None else min(self._min_latency_us, latency_us)
        )
        headroom = 1.0 - (latency_us - self._min_latency_us) / self.queue_us
        if self._is_slow_start and headroom > 0.5:
            self.size += nbytes
        else:
            self._is_slow_start = False
            # Per window of received data, grow by at most one piece or shrink by at most half.
            step = PIECE_BYTES_MAX / self.size if headroom > 0 else 0.5
            self.size += step * max(headroom, -1.0) * nbytes
        self.size = min(max(self.size, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)

    @property
    def piece_bytes(self) -> int:
        """Number of bytes to request at a time."""
        return int(min(max(self.size / 8, PIECE_BYTES_MIN), PIECE_BYTES_MAX))


@dataclass(slots=True)
class ContentPart:
    """The part of the content to fetch: it begins at ``start``, out of ``total`` bytes.

    If ``total`` is 0, the fetch sets it from the first reply, and fills only as much of its target
    as the content has.
    """

    start: int
    total: int
    window: FetchWindow


@dataclass(slots=True)
class _PendingRequest:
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
        self.completion: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.replies = 0
        self.received_bytes = 0
        self._target = target
        self._send = send
        self._window = part.window
        self._start: Final = part.start
        self._part: Final = part
        self._pending_retry_s = PENDING_RETRY_S_MIN
        self._in_flight: dict[int, _PendingRequest] = {}
        self._bytes_in_flight = 0
        self._next_offset = part.start
        self._refusals = 0
        self._refusals_max: Final = refusals_max
        self._retry: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Request the first piece."""
        self._request_next()

    def handle_piece(self, piece: Bytes, body: bytes) -> None:
        """Handle a reply, dropping pieces that were not requested."""
        pending = self._in_flight.get(piece.offset)
        if self.completion.done() or pending is None:
            return
        if piece.total > self._start and not self._part.total:
            self._part.total = piece.total
            self._target = self._target[: piece.total - self._start]
            # The first piece is the only one in flight.
            self._bytes_in_flight = pending.size = min(pending.size, len(self._target))
            self._next_offset = self._start + pending.size
        if piece.is_pending:
            self.replies += 1
            self._retry_after(self._pending_retry_s)
            self._pending_retry_s = min(1.5 * self._pending_retry_s, PENDING_RETRY_S_MAX)
        elif piece.total == 0:
            self._handle_refusal()
        elif piece.total != self._part.total:
            self.fail(f"the peer has {piece.total} bytes, {self._part.total} were expected")
        elif len(body) == pending.size:  # otherwise it is a reply to an earlier fetch
            self._store_piece(piece.offset, body)

    def resend_requests(self) -> None:
        """Repeat all requests in flight and reset the window, as the path may have changed."""
        self._window.reset()
        for offset in sorted(self._in_flight):
            self._request(offset)

    def fail(self, reason: str) -> None:
        """Fail the fetch with a ``PeerError``."""
        if not self.completion.done():
            problem = f"cannot fetch content {short(self.digest)}"
            self.completion.set_exception(PeerError(f"{problem}: {reason}"))

    def close(self) -> None:
        """Cancel the fetch and any pending retry."""
        self.completion.cancel()
        if self._retry is not None:
            self._retry.cancel()

    def _store_piece(self, offset: int, body: bytes) -> None:
        pending = self._in_flight.pop(offset)
        target_offset = offset - self._start
        self._target[target_offset : target_offset + pending.size] = body
        self.replies += 1
        self.received_bytes += pending.size
        self._bytes_in_flight -= pending.size
        self._window.record_piece(pending.size, monotonic_us() - pending.sent_us)
        while self._unrequested_bytes and self._bytes_in_flight < self._window.size:
            self._request_next()
        if not self._in_flight:
            self.completion.set_result(None)

    def _handle_refusal(self) -> None:
        self.replies += 1
        self._refusals += 1
        if self.received_bytes:
            self.fail("the peer no longer has it")
        elif self._refusals >= self._refusals_max:
            self.fail(f"the peer does not have it, asked {_format_times(self._refusals)}")
        else:
            self._retry_after(RETRY_S * 2 ** (self._refusals - 1))

    def _retry_after(self, pause_s: float) -> None:
        if self._retry is not None:
            self._retry.cancel()
        self._retry = asyncio.get_running_loop().call_later(pause_s, self.resend_requests)

    @property
    def _unrequested_bytes(self) -> int:
        return self._start + len(self._target) - self._next_offset

    def _request_next(self) -> None:
        size = min(self._window.piece_bytes, self._unrequested_bytes)
        self._in_flight[self._next_offset] = _PendingRequest(size, 0)
        self._bytes_in_flight += size
        self._request(self._next_offset)
        self._next_offset += size

    def _request(self, offset: int) -> None:
        pending = self._in_flight[offset]
        pending.sent_us = monotonic_us()
        self._send(self.holder, GetBytes(self.digest, offset, pending.size), b"")


def _format_times(times: int) -> str:
    return "once" if times == 1 else f"{times} times"


class ContentClient:
    """Fetches content from peers."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._fetches: list[_Fetch] = []
        self._past_fetch_bytes = 0

    @property
    def progress(self) -> int:
        """Total number of bytes received; never decreases."""
        return self._past_fetch_bytes + sum(fetch.received_bytes for fetch in self._fetches)

    async def fetch(
        self,
        holder: MemberId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with the content, or a part of it, without verifying the digest.

        After cancellation, nothing more is written to ``target``. ``was_available`` means that the
        holder is known to have had the content. A refusal then shows that the content was
        discarded, so the request is not retried.

        Raises:
            PeerError: the holder lacks the content, reports a different size, does not answer, or
                disconnects.
        """
        if not target:
            return
        refusals = 1 if was_available else REFUSALS_MAX
        requested_part = part or ContentPart(0, len(target), FetchWindow())
        fetch = _Fetch(holder, digest, target, self._send, refusals, requested_part)
        self._fetches.append(fetch)
        try:
            fetch.start()
            await _wait_for_fetch(fetch)
        finally:
            self._fetches.remove(fetch)
            self._past_fetch_bytes += fetch.received_bytes
            fetch.close()

    def handle_piece(self, peer: MemberId, piece: Bytes, body: bytes) -> None:
        """Pass a piece to the fetches that are waiting for it, if any."""
        for fetch in self._fetches:
            if (fetch.holder, fetch.digest) == (peer, piece.digest):
                fetch.handle_piece(piece, body)

    def peer_lost(self, peer: MemberId, reason: str) -> None:
        """Fail all fetches from a disconnected peer."""
        for fetch in self._fetches:
            if fetch.holder == peer:
                fetch.fail(f"the connection ended: {reason}")


async def _wait_for_fetch(fetch: _Fetch) -> None:
    """Wait until the fetch ends, retrying after timeouts and failing after too many."""
    timeouts = 0
    while True:
        replies = fetch.replies
        ended, _ = await asyncio.wait((fetch.completion,), timeout=REPLY_TIMEOUT_S)
        if ended:
            fetch.completion.result()
            return
        timeouts = timeouts + 1 if fetch.replies == replies else 0
        if timeouts >= TIMEOUTS_MAX:
            fetch.fail(f"the peer did not answer within {TIMEOUTS_MAX * REPLY_TIMEOUT_S:g} s")
        elif timeouts:
            fetch.resend_requests()
