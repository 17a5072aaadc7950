"""Timeline of this process's activity, recorded for ``greedw trace``.

While no trace is active, nothing is recorded and the data plane runs without instrumentation.
"""

from enum import IntEnum
from typing import Annotated, Final

import msgspec
import xxhash

from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.ids import NodeId

SPANS_MAX: Final = 40_000
"""Maximum number of spans per node, about 100 bytes each. Further spans are counted and dropped."""

SPANS_BYTES_MAX: Final = 8 * 1024 * 1024


class SpanKind(IntEnum):
    """The kind of activity that a span covers."""

    ROUND = 0
    """From the request to take part in a round until this node has the complete result."""
    COMPUTE = 1
    """The worker's computation. In single-node mode, ``part`` is the number of rounds."""
    BUCKET = 2
    """Instant event: the worker finished the bucket with index ``part``."""
    APPLY = 3
    SUM = 4
    SEND_SUM = 5
    """Instant event: a chunk of a partial sum was queued on the connection to ``peer``."""
    SEND_RESULT = 6
    RECEIVE_SUM = 7
    """From the first to the last byte of a chunk received from ``peer``."""
    RECEIVE_RESULT = 8


class Span(msgspec.Struct, frozen=True, array_like=True):
    """One activity of a node, in microseconds on its own clock. Instant events have length 0."""

    kind: SpanKind
    start_us: int
    length_us: int
    entry: int
    peer: Annotated[str, msgspec.Meta(max_length=32)] = ""
    stripe: int = 0
    part: int = 0
    nbytes: int = 0


class RecordedSpans(msgspec.Struct, frozen=True, array_like=True):
    """All spans of one node, and the number of dropped spans."""

    spans: Annotated[tuple[Span, ...], msgspec.Meta(max_length=SPANS_MAX)]
    dropped: int


class SpanRecorder:
    """Records spans for a given number of rounds."""

    def __init__(self) -> None:
        self.rounds = 0
        """Number of rounds started since recording began."""

        self.is_recording = False
        self._requested_rounds = 0
        self._spans: list[Span] = []
        self._dropped = 0

    def start(self, rounds: int) -> None:
        """Discard earlier spans and record the next ``rounds`` rounds."""
        self.rounds, self._requested_rounds, self.is_recording = 0, rounds, True
        self._spans, self._dropped = [], 0

    def on_round_start(self) -> None:
        """Count a round; the round after the last requested one stops the recording."""
        if self.is_recording:
            self.is_recording = self.rounds < self._requested_rounds
            self.rounds += self.is_recording

    def add(
        self,
        kind: SpanKind,
        start_us: int,
        entry: int,
        *,
        peer: NodeId | str = "",
        stripe: int = 0,
        part: int = 0,
        nbytes: int = 0,
        until_us: int | None = None,
    ) -> None:
        """Record a span from ``start_us`` to ``until_us``, which defaults to now.

        Nothing is recorded before the first round.
        """
        if not self.is_recording or not self.rounds:
            return
        if len(self._spans) >= SPANS_MAX:
            self._dropped += 1
            return
        length_us = (monotonic_us() if until_us is None else until_us) - start_us
        self._spans.append(Span(kind, start_us, length_us, entry, peer, stripe, part, nbytes))

    def take(self) -> bytes:
        """Stop recording and return the serialized spans."""
        self.is_recording = False
        return msgspec.msgpack.encode(RecordedSpans(tuple(self._spans), self._dropped))


def unpack(packed: bytes | bytearray | memoryview) -> RecordedSpans:
    """Deserialize the spans received from a peer.

    Raises:
        msgspec.DecodeError: the data is malformed.
    """
    return msgspec.msgpack.decode(packed, type=RecordedSpans)


def digest_of(packed: bytes | bytearray | memoryview) -> bytes:
    """Return the digest by which serialized spans are fetched."""
    return xxhash.xxh3_128_digest(packed)
