"""``greedw trace``: record every node's spans for the next rounds on a common clock.

The node that receives the command asks all peers to record spans and polls their clocks throughout.
As in NTP, each reply gives the clock offset to within half the round-trip time, and the fastest
reply is used. The recorded spans are then fetched by digest (``content.py``).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from greedw_daemon.events.spans import (
    SPANS_BYTES_MAX,
    RecordedSpans,
    Span,
    SpanKind,
    SpanRecorder,
    digest_of,
    unpack,
)
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.config import Member
from greedw_p2p.errors import DaemonError, Exit, PeerError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.wire.messages import ContentMessage, TraceRequest, TraceResponse

POLL_INTERVAL_S: Final = 0.05
"""Interval between clock polls."""

CLOCK_SAMPLES: Final = 10
IDLE_TIMEOUT_S: Final = 10.0
"""Idle time after which recording stops, because the job has ended or is stalled."""

REPLY_TIMEOUT_S: Final = 3.0
ROUNDS_MAX: Final = 1000


class NodeTrace(msgspec.Struct, frozen=True):
    """One node's spans, on the clock of the requesting node.

    ``ahead_us`` is the offset of the node's clock, with an error of at most ``exact_us``.
    ``left_out`` is the number of dropped spans. ``missing``, if set, is the reason why there are no
    spans.
    """

    node: NodeId
    name: str
    ahead_us: int
    exact_us: int
    left_out: int
    spans: tuple[Span, ...]
    missing: str = ""


class _Peer:
    """Clock offset and pending result of a peer that is recording."""

    def __init__(self, member: Member) -> None:
        self.member: Final = member
        self.clock_offset_us = 0
        self.clock_error_us: int | None = None
        self.result: asyncio.Future[TraceResponse] = asyncio.get_running_loop().create_future()

    def handle_reply(self, answer: TraceResponse, now_us: int) -> None:
        """Handle a reply, keeping the clock offset from the reply with the shortest round trip."""
        clock_error_us = (now_us - answer.sent_us + 1) // 2
        if self.clock_error_us is None or clock_error_us < self.clock_error_us:
            self.clock_error_us = clock_error_us
            self.clock_offset_us = answer.clock_us - (answer.sent_us + now_us) // 2
        if answer.digest and not self.result.done():
            self.result.set_result(answer)


class PeerTracer:
    """Collects traces from peers and records traces at their request."""

    def __init__(
        self,
        recorder: SpanRecorder,
        send: Callable[[MemberId, ContentMessage, bytes], None],
        fetch: Callable[[NodeId, bytes, memoryview], Awaitable[None]],
        *,
        clock_us: Callable[[], int] = monotonic_us,
    ) -> None:
        self._recorder = recorder
        self._send = send
        self._fetch = fetch
        self._clock_us = clock_us
        self._request_number = 0
        self._peers: dict[MemberId, _Peer] = {}
        self._request_id: tuple[MemberId, int] | None = None
        self._serialized_traces: dict[bytes, bytes] = {}

    # -- requests from a local command ------------------------------------------------------------

    async def trace(
        self,
        me: Member,
        members: Sequence[Member],
        rounds: int,
        *,
        is_busy: Callable[[], bool] = lambda: False,
    ) -> list[NodeTrace]:
        """Trace the next rounds on this node and its peers, on this node's clock.

        ``is_busy`` returns whether a round or an evaluation is in progress, which suspends the idle
        timeout.

        Raises:
            DaemonError: another trace is in progress on this node, or no round starts.
        """
        if self._peers or self._recorder.is_recording:
            raise DaemonError("a trace is already in progress", exit_code=Exit.REFUSED)
        self._request_number = self._clock_us()
        self._peers = {member.id: _Peer(member) for member in members}
        try:
            await self._sample_clocks()
            # One extra round: a peer may receive the request just after a round has started.
            self._recorder.start(rounds + 1)
            await self._wait_for_rounds(rounds + 1, is_busy)
            recording = unpack(self._recorder.take())
            if not self._recorder.rounds:
                raise DaemonError(
                    f"no round has started for {IDLE_TIMEOUT_S:g} s",
                    hint="greedw train starts a job; greedw status shows why a job is stalled",
                    exit_code=Exit.UNREACHABLE,
                )
            self._send_requests(0, collect=True)
            traces = [NodeTrace(me.node, me.name, 0, 0, recording.dropped, recording.spans)]
            traces += await asyncio.gather(*(self._collect(peer) for peer in self._peers.values()))
            return _trim_to_common_rounds(traces, rounds)
        finally:
            self._peers = {}
            self._recorder.is_recording = False

    async def _wait_for_rounds(self, rounds: int, is_busy: Callable[[], bool]) -> None:
        """Poll the peers' clocks until all rounds are recorded locally or the node is idle."""
        rounds_seen, last_progress_us = 0, self._clock_us()
        while self._recorder.is_recording:
            self._send_requests(rounds, collect=False)
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._recorder.rounds != rounds_seen or is_busy():
                rounds_seen, last_progress_us = self._recorder.rounds, self._clock_us()
            elif self._clock_us() - last_progress_us > IDLE_TIMEOUT_S * 1e6:
                return

    async def _sample_clocks(self) -> None:
        """Sample the peers' clocks before recording starts."""
        for _ in range(CLOCK_SAMPLES):
            self._send_requests(0, collect=False)
            await asyncio.sleep(POLL_INTERVAL_S)

    def _send_requests(self, rounds: int, *, collect: bool) -> None:
        for peer in self._peers:
            self._send(
                peer, TraceRequest(self._request_number, self._clock_us(), rounds, collect), b""
            )

    async def _collect(self, peer: _Peer) -> NodeTrace:
        """Fetch a peer's spans and convert them to this node's clock."""
        node, name = peer.member.node, peer.member.name
        try:
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                answer = await peer.result
            recording = await self._fetch_spans(node, answer)
        except (TimeoutError, PeerError, msgspec.DecodeError) as error:
            return NodeTrace(node, name, 0, 0, 0, (), str(error) or "it does not answer")
        spans = tuple(
            msgspec.structs.replace(span, start_us=span.start_us - peer.clock_offset_us)
            for span in recording.spans
        )
        return NodeTrace(
            node, name, peer.clock_offset_us, peer.clock_error_us or 0, recording.dropped, spans
        )

    async def _fetch_spans(self, node: NodeId, answer: TraceResponse) -> RecordedSpans:
        if answer.size > SPANS_BYTES_MAX:
            raise PeerError(f"its trace is too large: {answer.size} bytes")
        packed = bytearray(answer.size)
        await self._fetch(node, answer.digest, memoryview(packed))
        if digest_of(packed) != answer.digest:
            raise PeerError("its trace arrived corrupted")
        return unpack(packed)

    # -- requests from peers ----------------------------------------------------------------------

    def handle_message(self, sender: MemberId, message: TraceRequest | TraceResponse) -> None:
        """Handle a peer's trace request and reply with the local time, or handle its reply."""
        now_us = self._clock_us()
        if isinstance(message, TraceResponse):
            peer = self._peers.get(sender)
            if peer is not None and message.number == self._request_number:
                peer.handle_reply(message, now_us)
            return
        request_id = (sender, message.number)
        if request_id != self._request_id and message.rounds and not self._recorder.is_recording:
            self._request_id = request_id
            self._recorder.start(message.rounds)
        digest, size = b"", 0
        if request_id == self._request_id and message.collect:
            packed = self._recorder.take()
            digest, size = digest_of(packed), len(packed)
            self._serialized_traces = {digest: packed}
        rounds = self._recorder.rounds if request_id == self._request_id else 0
        answer = TraceResponse(message.number, message.sent_us, now_us, rounds, digest, size)
        self._send(sender, answer, b"")

    def content(self, digest: bytes) -> memoryview | None:
        """Return the latest trace recorded for a peer if it has this digest, else None."""
        packed = self._serialized_traces.get(digest)
        return None if packed is None else memoryview(packed)


def _trim_to_common_rounds(traces: Sequence[NodeTrace], rounds: int) -> list[NodeTrace]:
    """Trim the traces to the latest rounds that all participating nodes have recorded."""
    recorded = [{s.entry for s in trace.spans if s.kind is SpanKind.ROUND} for trace in traces]
    common = (
        sorted(set[int].intersection(*filter(None, recorded)))[-rounds:] if any(recorded) else []
    )
    return [
        msgspec.structs.replace(
            trace, spans=tuple(span for span in trace.spans if span.entry in common)
        )
        for trace in traces
    ]
