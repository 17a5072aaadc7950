import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from greedw_daemon.network import content
from greedw_daemon.network.content import (
    PIECE_BYTES_MAX,
    QUEUE_US_MAX,
    WINDOW_BYTES_INITIAL,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    ContentClient,
    ContentPart,
    ContentServer,
    FetchWindow,
    Pending,
)
from greedw_daemon.worker.snapshot_files import store_snapshot
from greedw_p2p.compute.snapshot import SnapshotArray, SnapshotContent
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import Incarnation, MemberId, NodeId, StateDigest
from greedw_p2p.wire.messages import Bytes, ContentMessage, GetBytes
from tests.daemon.snapshots import file_bytes
from tests.support.idle_clock import run_on_idle_clock

HOLDER = MemberId(NodeId("a" * 32), Incarnation(1))
FETCHER = MemberId(NodeId("b" * 32), Incarnation(1))
DIGEST = b"d" * 16
CONTENT = bytes(range(256)) * 1025


class Wire:
    """An in-memory link between a content server and a client that can drop messages."""

    def __init__(self, *, lose: Callable[[ContentMessage], bool] = lambda _: False) -> None:
        self.stored: dict[bytes, content.Content] = {DIGEST: memoryview(CONTENT)}
        self.requests: list[GetBytes] = []
        self.lose = lose
        self.server = ContentServer(self._to_client, self.stored.get)
        self.client = ContentClient(self._to_server)

    async def fetch(self, size: int = len(CONTENT)) -> bytes:
        target = bytearray(size)
        await self.client.fetch(HOLDER, DIGEST, memoryview(target))
        return bytes(target)

    def _to_server(self, to: MemberId, message: ContentMessage, body: bytes) -> None:
        assert (to, body) == (HOLDER, b"")
        assert isinstance(message, GetBytes)
        self.requests.append(message)
        if not self.lose(message):
            asyncio.get_running_loop().call_soon(self.server.handle_request, FETCHER, message)

    def _to_client(self, to: MemberId, message: ContentMessage, body: bytes) -> None:
        assert to == FETCHER
        assert isinstance(message, Bytes)
        if not self.lose(message):
            asyncio.get_running_loop().call_soon(self.client.handle_piece, HOLDER, message, body)


def run(scenario: Coroutine[Any, Any, None]) -> None:
    async def main() -> None:
        async with asyncio.timeout(20):
            await scenario

    run_on_idle_clock(main())


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content, "REPLY_TIMEOUT_S", 0.05)
    monkeypatch.setattr(content, "RETRY_S", 0.01)


def test_content_is_fetched_completely_in_disjoint_pieces() -> None:
    async def scenario() -> None:
        wire = Wire()
        assert await wire.fetch() == CONTENT
        requested = sorted((request.offset, request.size) for request in wire.requests)
        ends = [0, *(offset + size for offset, size in requested)]
        assert ends[:-1] == [offset for offset, _ in requested]
        assert ends[-1] == len(CONTENT)
        assert wire.client.progress == len(CONTENT)

    run(scenario())


def test_fetch_of_empty_content_sends_no_request() -> None:
    async def scenario() -> None:
        wire = Wire()
        assert await wire.fetch(0) == b""
        assert wire.requests == []

    run(scenario())


def test_lost_requests_and_responses_are_retried() -> None:
    async def scenario() -> None:
        lost: set[tuple[str, int]] = set()

        def lose_each_once(message: ContentMessage) -> bool:
            assert isinstance(message, GetBytes | Bytes)
            key = (type(message).__name__, message.offset)
            first = key not in lost
            lost.add(key)
            return first

        wire = Wire(lose=lose_each_once)
        assert await wire.fetch() == CONTENT
        assert {kind for kind, _ in lost} == {"GetBytes", "Bytes"}

    run(scenario())


def test_fetch_fails_when_the_holder_never_responds() -> None:
    async def scenario() -> None:
        wire = Wire(lose=lambda _: True)
        with pytest.raises(PeerError, match="did not answer"):
            await wire.fetch()

    run(scenario())


def test_fetch_retries_a_few_times_when_the_holder_lacks_the_content() -> None:
    async def scenario() -> None:
        wire = Wire()
        wire.stored.clear()
        with pytest.raises(PeerError, match="the peer does not have it, asked 5 times"):
            await wire.fetch()
        # The holder may obtain the content between retries.
        fetching = asyncio.ensure_future(wire.fetch())
        await asyncio.sleep(0)
        wire.stored[DIGEST] = memoryview(CONTENT)
        assert await fetching == CONTENT

    run(scenario())


def test_pending_content_outlasts_the_limits_on_refusals_and_timeouts() -> None:
    async def scenario() -> None:
        def finish_late(_message: ContentMessage) -> bool:
            if len(wire.requests) > content.REFUSALS_MAX + content.TIMEOUTS_MAX:
                wire.stored[DIGEST] = memoryview(CONTENT)
            return False

        wire = Wire(lose=finish_late)
        wire.stored[DIGEST] = Pending()
        assert await wire.fetch() == CONTENT

    run(scenario())


@pytest.mark.parametrize("nbytes", [1, 20_000, len(CONTENT)])
def test_size_of_a_snapshot_is_learned_from_the_first_reply(nbytes: int) -> None:
    array = SnapshotArray("a", "U8", (nbytes,), lambda: [memoryview(CONTENT)[:nbytes]])
    snapshot = store_snapshot(None, SnapshotContent([array]), StateDigest(DIGEST))

    async def scenario() -> None:
        wire, target = Wire(), bytearray(2 * len(CONTENT))
        wire.stored[DIGEST], part = snapshot, ContentPart(0, 0, FetchWindow())
        await wire.client.fetch(HOLDER, DIGEST, memoryview(target), part=part)
        assert target[: part.total] == file_bytes(snapshot)

    run(scenario())


def test_content_of_unexpected_size_is_rejected() -> None:
    async def scenario() -> None:
        wire = Wire()
        wrong = f"the peer has {len(CONTENT)} bytes, 1000 were expected"
        with pytest.raises(PeerError, match=wrong):
            await wire.fetch(1000)

    run(scenario())


def test_losing_the_holder_fails_the_fetch_with_the_reason() -> None:
    async def scenario() -> None:
        wire = Wire(lose=lambda _: True)
        fetching = asyncio.ensure_future(wire.fetch())
        await asyncio.sleep(0)
        wire.client.peer_lost(FETCHER, "an unrelated peer")
        wire.client.peer_lost(HOLDER, "it closed the connection")
        with pytest.raises(PeerError, match="it closed the connection"):
            await fetching

    run(scenario())


def test_fetch_fails_immediately_when_the_holder_discards_the_content() -> None:
    async def scenario() -> None:
        wire = Wire()

        def discard_content(message: ContentMessage) -> bool:
            assert isinstance(message, GetBytes | Bytes)
            if message.offset:
                wire.stored.clear()
            return False

        wire.lose = discard_content
        with pytest.raises(PeerError, match="the peer no longer has it"):
            await wire.fetch()

    run(scenario())


def test_piece_is_a_snapshot_of_the_content_at_request_time() -> None:
    async def scenario() -> None:
        sent: list[bytes] = []
        memory = bytearray(b"before")
        server = ContentServer(lambda _to, _message, body: sent.append(body), lambda _: memory_view)
        memory_view = memoryview(memory)
        server.handle_request(FETCHER, GetBytes(DIGEST, 0, 100))
        memory[:] = b"behind"
        assert sent == [b"before"]

    run(scenario())


def test_cancelled_fetch_writes_nothing_more_and_can_be_restarted() -> None:
    async def scenario() -> None:
        wire = Wire()
        target = bytearray(len(CONTENT))
        fetching = asyncio.ensure_future(wire.client.fetch(HOLDER, DIGEST, memoryview(target)))
        await asyncio.sleep(0)
        fetching.cancel()
        await asyncio.wait((fetching,))
        before = bytes(target)
        assert await wire.fetch() == CONTENT
        assert target == before

    run(scenario())


def test_concurrent_fetches_of_the_same_content_both_succeed() -> None:
    async def scenario() -> None:
        wire = Wire()
        both = await asyncio.gather(wire.fetch(), wire.fetch())
        assert list(both) == [CONTENT, CONTENT]

    run(scenario())


class Link:
    """A holder behind a link with a given bandwidth in bytes/s, in virtual time."""

    def __init__(self, bandwidth: float, rtt_us: int) -> None:
        self.bandwidth, self.rtt_us = bandwidth, rtt_us
        self.window = FetchWindow()
        self.now_us, self.free_us = 0.0, 0.0
        self.in_flight = deque[tuple[float, float, int]]()
        self.in_flight_bytes = 0
        self.queues_us: list[float] = []

    def run(self, seconds: float) -> float:
        """Keep the window full; return the bytes/s received in the second half of the run."""
        received, halfway_us = 0, seconds * 1e6 / 2
        while self.now_us < seconds * 1e6:
            while self.in_flight_bytes < self.window.size:
                self.request_piece()
            self.now_us, sent_us, size = self.in_flight.popleft()
            self.in_flight_bytes -= size
            self.window.record_piece(size, int(self.now_us - sent_us))
            received += size if self.now_us > halfway_us else 0
        return received / (seconds / 2)

    def request_piece(self) -> None:
        size = self.window.piece_bytes
        reached = self.now_us + self.rtt_us / 2
        self.queues_us.append(max(self.free_us - reached, 0.0))
        self.free_us = max(reached, self.free_us) + size / self.bandwidth * 1e6
        self.in_flight.append((self.free_us + self.rtt_us / 2, self.now_us, size))
        self.in_flight_bytes += size


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("mbit", "rtt_us"),
    [(1000, 200), (1000, 40_000), (100, 1000), (100, 80_000), (10, 20_000), (10, 200_000)],
)
def test_window_fills_a_link_without_a_queue_that_would_delay_a_heartbeat(
    mbit: int, rtt_us: int
) -> None:
    link = Link(mbit * 125_000, rtt_us)
    assert link.run(20.0) > 0.85 * mbit * 125_000
    assert max(link.queues_us[len(link.queues_us) // 2 :]) < 1.5 * QUEUE_US_MAX
    assert max(link.queues_us) < 250_000, "a heartbeat was delayed by a whole tick"


def test_slow_link_uses_the_minimum_window_and_small_pieces() -> None:
    link = Link(125_000, 30_000)  # 1 Mbit/s
    assert link.run(30.0) > 0.9 * 125_000
    assert link.window.size == WINDOW_BYTES_MIN
    assert link.window.piece_bytes < PIECE_BYTES_MAX / 4


def test_window_shrinks_when_the_link_becomes_slow_and_grows_again() -> None:
    link = Link(12_500_000, 10_000)
    link.run(5.0)
    wide = link.window.size
    link.bandwidth = 125_000.0
    link.run(link.now_us / 1e6 + 20.0)
    assert link.window.size == WINDOW_BYTES_MIN < wide
    link.bandwidth = 12_500_000.0
    link.run(link.now_us / 1e6 + 20.0)
    assert link.window.size > wide / 2


def test_window_stays_within_its_bounds() -> None:
    window = FetchWindow()
    assert window.size == WINDOW_BYTES_INITIAL
    for _ in range(1000):
        window.record_piece(PIECE_BYTES_MAX, 1000)
    assert window.size == WINDOW_BYTES_MAX
    for _ in range(1000):
        window.record_piece(PIECE_BYTES_MAX, 10_000_000)
    assert window.size == WINDOW_BYTES_MIN


def test_unrequested_piece_is_dropped() -> None:
    async def scenario() -> None:
        wire = Wire()
        wire.client.handle_piece(HOLDER, Bytes(DIGEST, 0, 5), b"bytes")
        fetching = asyncio.ensure_future(wire.fetch())
        await asyncio.sleep(0)
        wire.client.handle_piece(FETCHER, Bytes(DIGEST, 0, len(CONTENT)), bytes(PIECE_BYTES_MAX))
        wire.client.handle_piece(HOLDER, Bytes(DIGEST, 7, len(CONTENT)), bytes(PIECE_BYTES_MAX))
        assert await fetching == CONTENT

    run(scenario())


def test_request_beyond_the_end_gets_an_empty_response() -> None:
    async def scenario() -> None:
        sent: list[tuple[ContentMessage, bytes]] = []
        server = ContentServer(
            lambda _, message, body: sent.append((message, body)), lambda _: memoryview(b"abc")
        )
        server.handle_request(FETCHER, GetBytes(DIGEST, 3, 10))
        server.handle_request(FETCHER, GetBytes(DIGEST, 1, 65_536))
        assert sent == [(Bytes(DIGEST, 3, 0), b""), (Bytes(DIGEST, 1, 3), b"bc")]

    run(scenario())
