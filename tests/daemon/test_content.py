import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from greedw_daemon.network import content as content
from greedw_daemon.network.content import (
    PIECE_BYTES_MAX,
    QUEUE_US_MAX,
    WINDOW_BYTES_INITIAL,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    ContentClient,
    ContentServer,
    FetchWindow,
)
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.wire.messages import Bytes, ContentMessage, GetBytes

HOLDER = MemberId(NodeId("a" * 32), Incarnation(1))
FETCHER = MemberId(NodeId("b" * 32), Incarnation(1))
DIGEST = b"d" * 16
CONTENT = bytes(range(256)) * 1025


class Wire:
    """Carries messages between a server and a client, and may lose some."""

    def __init__(self, *, lose: Callable[[ContentMessage], bool] = lambda _: False) -> None:
        self.stored: dict[bytes, memoryview] = {DIGEST: memoryview(CONTENT)}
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
            asyncio.get_running_loop().call_soon(self.client.arrived, HOLDER, message, body)


def run(scene: Coroutine[Any, Any, None]) -> None:
    async def main() -> None:
        async with asyncio.timeout(20):
            await scene

    asyncio.run(main())


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content, "REPLY_TIMEOUT_S", 0.05)
    monkeypatch.setattr(content, "RETRY_S", 0.01)


def test_content_arrives_whole_in_pieces_that_do_not_overlap() -> None:
    async def scene() -> None:
        wire = Wire()
        assert await wire.fetch() == CONTENT
        asked = sorted((request.offset, request.size) for request in wire.requests)
        ends = [0, *(offset + size for offset, size in asked)]
        assert ends[:-1] == [offset for offset, _ in asked]
        assert ends[-1] == len(CONTENT)
        assert wire.client.progress == len(CONTENT)

    run(scene())


def test_nothing_is_asked_for_where_nothing_is_to_come() -> None:
    async def scene() -> None:
        wire = Wire()
        assert await wire.fetch(0) == b""
        assert wire.requests == []

    run(scene())


def test_lost_requests_and_answers_are_asked_for_again() -> None:
    async def scene() -> None:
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

    run(scene())


def test_holder_that_never_answers_is_given_up() -> None:
    async def scene() -> None:
        wire = Wire(lose=lambda _: True)
        with pytest.raises(PeerError, match="did not answer"):
            await wire.fetch()

    run(scene())


def test_holder_without_the_content_is_asked_a_few_times() -> None:
    async def scene() -> None:
        wire = Wire()
        wire.stored.clear()
        with pytest.raises(PeerError, match="it does not have it, asked 5 times"):
            await wire.fetch()
        # It may have it a moment later.
        fetching = asyncio.ensure_future(wire.fetch())
        await asyncio.sleep(0)
        wire.stored[DIGEST] = memoryview(CONTENT)
        assert await fetching == CONTENT

    run(scene())


def test_content_of_another_size_than_expected_is_refused() -> None:
    async def scene() -> None:
        wire = Wire()
        wrong = f"it has {len(CONTENT)} bytes there, 1000 were expected"
        with pytest.raises(PeerError, match=wrong):
            await wire.fetch(1000)

    run(scene())


def test_loss_of_the_holder_ends_the_fetch_with_the_reason() -> None:
    async def scene() -> None:
        wire = Wire(lose=lambda _: True)
        fetching = asyncio.ensure_future(wire.fetch())
        await asyncio.sleep(0)
        wire.client.peer_lost(FETCHER, "somebody else")
        wire.client.peer_lost(HOLDER, "it closed the connection")
        with pytest.raises(PeerError, match="it closed the connection"):
            await fetching

    run(scene())


def test_holder_that_loses_the_content_meanwhile_is_given_up_at_once() -> None:
    async def scene() -> None:
        wire = Wire()

        def forget(message: ContentMessage) -> bool:
            assert isinstance(message, GetBytes | Bytes)
            if message.offset:
                wire.stored.clear()
            return False

        wire.lose = forget
        with pytest.raises(PeerError, match="it has it no more"):
            await wire.fetch()

    run(scene())


def test_a_piece_is_as_the_content_was_when_it_was_asked_for() -> None:
    async def scene() -> None:
        sent: list[bytes] = []
        memory = bytearray(b"before")
        server = ContentServer(lambda _to, _message, body: sent.append(body), lambda _: memory_view)
        memory_view = memoryview(memory)
        server.handle_request(FETCHER, GetBytes(DIGEST, 0, 100))
        memory[:] = b"behind"
        assert sent == [b"before"]

    run(scene())


def test_nothing_is_written_after_a_fetch_was_cancelled_and_it_can_begin_anew() -> None:
    async def scene() -> None:
        wire = Wire()
        target = bytearray(len(CONTENT))
        fetching = asyncio.ensure_future(wire.client.fetch(HOLDER, DIGEST, memoryview(target)))
        await asyncio.sleep(0)
        fetching.cancel()
        await asyncio.wait((fetching,))
        before = bytes(target)
        assert await wire.fetch() == CONTENT
        assert target == before

    run(scene())


def test_two_fetches_of_the_same_content_both_get_it() -> None:
    async def scene() -> None:
        wire = Wire()
        both = await asyncio.gather(wire.fetch(), wire.fetch())
        assert list(both) == [CONTENT, CONTENT]

    run(scene())


class Link:
    """A holder behind a link of so many bytes a second, in virtual time."""

    def __init__(self, rate: float, rtt_us: int) -> None:
        self.rate, self.rtt_us = rate, rtt_us
        self.window = FetchWindow()
        self.now_us, self.free_us = 0.0, 0.0
        self.under_way = deque[tuple[float, float, int]]()
        self.under_way_bytes = 0
        self.queues_us: list[float] = []

    def run(self, seconds: float) -> float:
        """Keep the window full; return the bytes a second that came in the last half."""
        came, began = 0, seconds * 1e6 / 2
        while self.now_us < seconds * 1e6:
            while self.under_way_bytes < self.window.size:
                self.ask()
            self.now_us, sent_us, size = self.under_way.popleft()
            self.under_way_bytes -= size
            self.window.arrived(size, int(self.now_us - sent_us))
            came += size if self.now_us > began else 0
        return came / (seconds / 2)

    def ask(self) -> None:
        size = self.window.piece_bytes
        reached = self.now_us + self.rtt_us / 2
        self.queues_us.append(max(self.free_us - reached, 0.0))
        self.free_us = max(reached, self.free_us) + size / self.rate * 1e6
        self.under_way.append((self.free_us + self.rtt_us / 2, self.now_us, size))
        self.under_way_bytes += size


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
    assert max(link.queues_us) < 250_000, "a heartbeat waited for a whole tick"


def test_window_of_a_slow_link_is_the_least_and_pieces_are_small() -> None:
    link = Link(125_000, 30_000)  # 1 Mbit/s
    assert link.run(30.0) > 0.9 * 125_000
    assert link.window.size == WINDOW_BYTES_MIN
    assert link.window.piece_bytes < PIECE_BYTES_MAX / 4


def test_window_shrinks_when_the_link_becomes_slow_and_grows_again() -> None:
    link = Link(12_500_000, 10_000)
    link.run(5.0)
    wide = link.window.size
    link.rate = 125_000.0
    link.run(link.now_us / 1e6 + 20.0)
    assert link.window.size == WINDOW_BYTES_MIN < wide
    link.rate = 12_500_000.0
    link.run(link.now_us / 1e6 + 20.0)
    assert link.window.size > wide / 2


def test_window_never_leaves_its_bounds() -> None:
    window = FetchWindow()
    assert window.size == WINDOW_BYTES_INITIAL
    for _ in range(1000):
        window.arrived(PIECE_BYTES_MAX, 1000)
    assert window.size == WINDOW_BYTES_MAX
    for _ in range(1000):
        window.arrived(PIECE_BYTES_MAX, 10_000_000)
    assert window.size == WINDOW_BYTES_MIN


def test_piece_that_nobody_asked_for_is_dropped() -> None:
    async def scene() -> None:
        wire = Wire()
        wire.client.arrived(HOLDER, Bytes(DIGEST, 0, 5), b"bytes")
        fetching = asyncio.ensure_future(wire.fetch())
        await asyncio.sleep(0)
        wire.client.arrived(FETCHER, Bytes(DIGEST, 0, len(CONTENT)), bytes(PIECE_BYTES_MAX))
        wire.client.arrived(HOLDER, Bytes(DIGEST, 7, len(CONTENT)), bytes(PIECE_BYTES_MAX))
        assert await fetching == CONTENT

    run(scene())


def test_request_beyond_the_end_is_answered_with_nothing() -> None:
    async def scene() -> None:
        sent: list[tuple[ContentMessage, bytes]] = []
        server = ContentServer(
            lambda _, message, body: sent.append((message, body)), lambda _: memoryview(b"abc")
        )
        server.handle_request(FETCHER, GetBytes(DIGEST, 3, 10))
        server.handle_request(FETCHER, GetBytes(DIGEST, 1, 65_536))
        assert sent == [(Bytes(DIGEST, 3, 0), b""), (Bytes(DIGEST, 1, 3), b"bc")]

    run(scene())
