"""Aligning the trace spans of nodes, connected in memory, to one clock."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable

import pytest

from greedw_daemon.events import spans
from greedw_daemon.events.spans import SpanKind, SpanRecorder, unpack
from greedw_daemon.network import tracing
from greedw_daemon.network.tracing import NodeTrace, PeerTracer
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import DaemonError, PeerError
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.wire.messages import ContentMessage, TraceRequest, TraceResponse
from tests.support.idle_clock import run_on_idle_clock


def member(number: int) -> Member:
    node = NodeId(f"{number:032x}")
    return Member(node, Incarnation(1), f"lab-{number}", Address("192.0.2.1", 7000 + number))


REQUESTER, RESPONDER = member(1), member(2)
AHEAD_US = 7_000_000


class Pair:
    """A tracing node and a peer whose clock is ahead, with varying message latency."""

    def __init__(self) -> None:
        self.now_us = 1_000_000
        self.delays_us = itertools.cycle([900, 100, 3_000, 140, 120])
        self.recorders = SpanRecorder(), SpanRecorder()
        self.requester = PeerTracer(
            self.recorders[0], self._to_responder, self._fetch, clock_us=lambda: self.now_us
        )
        self.responder = PeerTracer(
            self.recorders[1],
            self._to_requester,
            self._fetch,
            clock_us=lambda: self.now_us + AHEAD_US,
        )

    def _to_responder(self, _: MemberId, message: ContentMessage, body: bytes) -> None:
        assert isinstance(message, TraceRequest)
        assert not body
        self.now_us += next(self.delays_us)
        self.responder.handle_message(REQUESTER.id, message)

    def _to_requester(self, _: MemberId, message: ContentMessage, body: bytes) -> None:
        assert isinstance(message, TraceResponse)
        assert not body
        self.now_us += next(self.delays_us)
        self.requester.handle_message(RESPONDER.id, message)

    async def _fetch(self, _: NodeId, digest: bytes, target: memoryview) -> None:
        content = self.responder.content(digest)
        if content is None:
            raise PeerError("the peer does not have it")
        target[:] = content

    async def run_rounds(self) -> None:
        """Run rounds on both nodes, with the peer initially one entry behind."""
        for entry in itertools.count(1):
            await asyncio.sleep(0)
            for ahead_us, recorder in zip((0, AHEAD_US), self.recorders, strict=True):
                recorder.on_round_start()
                recorder.add(SpanKind.ROUND, self.now_us + ahead_us, entry)
            self.now_us += 10_000


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(tracing, "REPLY_TIMEOUT_S", 0.05)


def traced(
    pair: Pair,
    rounds: Callable[[], Awaitable[None]],
    count: int = 3,
    is_busy: Callable[[], bool] = lambda: False,
) -> list[NodeTrace]:
    async def main() -> list[NodeTrace]:
        running = asyncio.ensure_future(rounds())
        try:
            return await pair.requester.trace(REQUESTER, [RESPONDER], count, is_busy=is_busy)
        finally:
            running.cancel()

    return run_on_idle_clock(main())


def test_spans_of_the_same_rounds_are_collected_and_aligned_to_the_requesters_clock() -> None:
    pair = Pair()
    mine, theirs = traced(pair, pair.run_rounds)
    assert (mine.name, theirs.name, theirs.missing) == ("lab-1", "lab-2", "")
    assert [span.entry for span in mine.spans] == [span.entry for span in theirs.spans]
    assert len(mine.spans) == 3
    assert abs(theirs.ahead_us - AHEAD_US) <= theirs.exact_us <= 130
    for one, other in zip(mine.spans, theirs.spans, strict=True):
        assert abs(one.start_us - other.start_us) <= theirs.exact_us


def test_peer_that_lost_its_spans_is_reported_with_the_reason() -> None:
    pair = Pair()
    pair.responder.content = lambda _: None  # type: ignore[assignment, method-assign]
    mine, theirs = traced(pair, pair.run_rounds)
    assert len(mine.spans) == 3
    assert (theirs.spans, theirs.missing) == ((), "the peer does not have it")


def test_trace_fails_when_no_round_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "IDLE_TIMEOUT_S", 0.1)
    pair = Pair()
    with pytest.raises(DaemonError, match="no round has started"):
        traced(pair, lambda: asyncio.sleep(1))
    assert not pair.recorders[0].is_recording


def test_evaluation_does_not_trigger_the_idle_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "IDLE_TIMEOUT_S", 0.1)
    pair = Pair()
    evaluating = True

    async def evaluate_first() -> None:
        nonlocal evaluating
        started_us = pair.now_us
        for _ in range(2_000):
            await asyncio.sleep(0)
        assert pair.now_us - started_us > 1_000_000
        evaluating = False
        await pair.run_rounds()

    mine, _ = traced(pair, evaluate_first, is_busy=lambda: evaluating)
    assert len(mine.spans) == 3


def test_spans_are_bounded_and_dropped_spans_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spans, "SPANS_MAX", 5)
    recorder = SpanRecorder()
    recorder.start(1)
    recorder.add(SpanKind.SUM, 0, 1)  # before the first round
    recorder.on_round_start()
    for _ in range(8):
        recorder.add(SpanKind.SUM, 0, 1)
    recorder.on_round_start()
    recorder.add(SpanKind.SUM, 0, 2)  # after the last one
    recorded = unpack(recorder.take())
    assert (len(recorded.spans), recorded.dropped) == (5, 3)
