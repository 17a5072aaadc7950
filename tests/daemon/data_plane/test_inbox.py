"""A link parses the same frames from a stream, regardless of how it is segmented."""

from dataclasses import dataclass
from itertools import cycle

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st

from greedw_daemon.data_plane.links import INBOX_BYTES, BulkLink, FrameVerdict
from greedw_p2p.limits import BULK_HEADER_BYTES_MAX
from greedw_p2p.wire.framing import PREFIX_BYTES, pack_prefix

from .conftest import PEER


@dataclass(frozen=True)
class FrameSpec:
    header_bytes: int
    body_bytes: int
    is_expected: bool = False
    holds: int = 0
    is_skipped: bool = False


class Reader:
    """Fake owner and transport of a link. It handles each frame as its ``FrameSpec`` specifies."""

    def __init__(self, frames: list[FrameSpec]) -> None:
        rng = np.random.default_rng(1)
        self.frames = frames
        self.heads = [
            pack_prefix(65, sent.header_bytes, sent.body_bytes) + rng.bytes(sent.header_bytes)
            for sent in frames
        ]
        self.bodies = [rng.bytes(sent.body_bytes) for sent in frames]
        self.stream = b"".join(map(bytes.__add__, self.heads, self.bodies))
        self.received: list[tuple[bool, bytes]] = []
        self.destination = memoryview(b"")
        self.is_held = False
        self.lost: list[str] = []
        self.link = BulkLink(PEER.node, 0, self)
        self._next = self._held = 0
        self._expect()

    def deliver(self, stream: bytes, sizes: list[int]) -> None:
        cuts = cycle(sizes)
        while stream:
            room = self.link.get_buffer(-1)
            count = min(len(room), len(stream), next(cuts))
            assert count, "a transport needs a non-empty buffer"
            room[:count], stream = stream[:count], stream[count:]
            self.link.buffer_updated(count)
            while self.is_held:
                self.is_held = False
                self.link.retry()

    def frame_announced(self, link, kind, header, body_bytes):
        assert not self.frames[self._next].is_expected
        return self._answer(pack_prefix(kind, len(header), body_bytes) + header)

    def chunk_started(self, link, head):
        return self._answer(head)

    def frame_received(self, link):
        self.received.append((False, bytes(self.destination)))

    def chunk_ended(self, link):
        self.received.append((True, bytes(self.destination)))

    def link_lost(self, link, reason):
        self.lost.append(reason)

    def _answer(self, head: bytes) -> memoryview | FrameVerdict:
        sent = self.frames[self._next]
        assert head == self.heads[self._next]
        if self._held < sent.holds:
            self._held, self.is_held = self._held + 1, True
            return FrameVerdict.HOLD
        self._next, self._held = self._next + 1, 0
        self._expect()
        self.destination = memoryview(bytearray(sent.body_bytes))
        return FrameVerdict.SKIP if sent.is_skipped else self.destination

    def _expect(self) -> None:
        is_expected = self._next < len(self.frames) and self.frames[self._next].is_expected
        other = pack_prefix(68, 30, 64) + bytes(30)
        self.link.expect(self, (other, self.heads[self._next]) if is_expected else (other,))


NEAR_INBOX_SIZE = st.integers(INBOX_BYTES - 2 * PREFIX_BYTES, INBOX_BYTES + 2)
BODIES = st.integers(0, 100) | NEAR_INBOX_SIZE | st.just(3 * INBOX_BYTES)
HEADERS = st.integers(0, 100) | NEAR_INBOX_SIZE | st.just(BULK_HEADER_BYTES_MAX)
HOLDS = st.integers(0, 2)
FRAMES = st.builds(FrameSpec, HEADERS, BODIES, holds=HOLDS, is_skipped=st.booleans()) | st.builds(
    FrameSpec, st.integers(1, 100), BODIES, is_expected=st.just(value=True), holds=HOLDS
)


@given(st.lists(FRAMES, max_size=8), st.lists(st.integers(1, 60) | NEAR_INBOX_SIZE, max_size=5))
@example(
    [
        FrameSpec(20, 30, is_expected=True, holds=1),
        FrameSpec(5, 0),
        FrameSpec(0, 0, is_skipped=True),
    ],
    [1] * 99,
)
def test_frames_arrive_complete_and_in_order_for_any_segmentation(
    frames: list[FrameSpec], sizes: list[int]
) -> None:
    reader = Reader(frames)
    reader.deliver(reader.stream, [*sizes, 4 * INBOX_BYTES])
    expected = zip(frames, reader.bodies, strict=True)
    assert reader.received == [
        (sent.is_expected, body) for sent, body in expected if not sent.is_skipped
    ]
    reader.link.connection_lost(None)
    assert reader.lost == ["the peer closed the connection"]


@given(BODIES.filter(bool), st.floats(0, 1, exclude_max=True))
def test_cancelled_receive_writes_no_more_bytes_to_its_buffer(body_bytes: int, part: float) -> None:
    reader = Reader([FrameSpec(20, body_bytes, is_expected=True), FrameSpec(20, 8)])
    received_bytes = int(part * body_bytes)
    at = len(reader.heads[0]) + received_bytes
    reader.deliver(reader.stream[:at], [at])
    destination = reader.destination
    reader.link.cancel_receive()
    reader.deliver(reader.stream[at:], [len(reader.stream)])
    assert destination == reader.bodies[0][:received_bytes] + bytes(body_bytes - received_bytes)
    assert reader.received == [(False, reader.bodies[1])]


def test_small_frames_that_arrive_together_need_only_one_read() -> None:
    reader = Reader([FrameSpec(80, 0), FrameSpec(80, 16_384, is_expected=True), FrameSpec(200, 0)])
    reader.link.get_buffer(-1)[: len(reader.stream)] = reader.stream
    reader.link.buffer_updated(len(reader.stream))
    assert [body for _, body in reader.received] == reader.bodies


def test_rest_of_a_long_body_is_read_directly_into_its_destination() -> None:
    reader = Reader([FrameSpec(80, 8 * INBOX_BYTES, is_expected=True)])
    reader.deliver(reader.stream[:INBOX_BYTES], [INBOX_BYTES])
    assert reader.link.get_buffer(-1).obj is reader.destination.obj
