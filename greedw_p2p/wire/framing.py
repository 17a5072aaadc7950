"""Framing: splits the byte stream from a peer into messages.

A frame consists of a fixed-size prefix, a header and a body. The prefix announces both lengths and
is checked against the connection's limits before anything is allocated. The limits therefore bound
the memory that a peer can make this node use, and bytes that are announced but not sent cost
nothing::

    magic "gW" | version u8 | kind u8 | header bytes u32 | body bytes u32     big-endian, 12 bytes
    header     | a msgpack record (on control connections, preceded by 16 bytes of lineage)
    body       | raw bytes; allowed only for message kinds that carry a body
"""

import struct
from dataclasses import dataclass
from typing import Final

import msgspec

from greedw_p2p.errors import FrameTooLargeError, MalformedFrameError, PeerError

MAGIC: Final = b"gW"
FRAME_VERSION: Final = 1
"""Version of the frame prefix.

The message protocol has a separate version, exchanged in Hello, so that a node with another
protocol version can still read why it was refused.
"""

PREFIX_BYTES: Final = 12
FIELD_MAX: Final = 2**32 - 1

_PREFIX: Final = struct.Struct(">2sBBII")
assert _PREFIX.size == PREFIX_BYTES


@dataclass(frozen=True, slots=True)
class FrameLimits:
    """Maximum header and body size of a frame on one kind of connection."""

    header_bytes_max: int
    body_bytes_max: int

    def __post_init__(self) -> None:
        assert 0 < self.header_bytes_max <= FIELD_MAX
        assert 0 <= self.body_bytes_max <= FIELD_MAX


class Prefix(msgspec.Struct, frozen=True, gc=False):
    """A parsed frame prefix whose lengths are within the limits."""

    kind: int
    header_bytes: int
    body_bytes: int

    @property
    def frame_bytes(self) -> int:
        """Size of the whole frame, prefix included."""
        return PREFIX_BYTES + self.header_bytes + self.body_bytes


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A complete frame; header and body are not yet decoded."""

    kind: int
    header: bytes
    body: bytes


def pack_prefix(kind: int, header_bytes: int, body_bytes: int) -> bytes:
    """Return the encoded prefix of an outgoing frame."""
    return _PREFIX.pack(MAGIC, FRAME_VERSION, kind, header_bytes, body_bytes)


def with_body_bytes(head: bytes, body_bytes: int) -> bytes:
    """Return an outgoing frame's prefix and header, for a body of another size."""
    *fields, _ = _PREFIX.unpack_from(head)
    return _PREFIX.pack(*fields, body_bytes) + head[PREFIX_BYTES:]


def parse_prefix(data: bytes | bytearray | memoryview, limits: FrameLimits) -> Prefix:
    """Parse the first 12 bytes of ``data``; the announced lengths cause no allocation.

    Raises:
        MalformedFrameError: ``data`` is too short, or has the wrong magic or version.
        FrameTooLargeError: the prefix announces more than ``limits`` allow.
    """
    if len(data) < PREFIX_BYTES:
        raise MalformedFrameError(f"frame prefix of {len(data)} bytes instead of {PREFIX_BYTES}")
    magic, version, kind, header_bytes, body_bytes = _PREFIX.unpack_from(data)
    if magic != MAGIC:
        raise MalformedFrameError(f"not a greedw frame: starts with {magic.hex()}")
    if version != FRAME_VERSION:
        raise MalformedFrameError(f"frame version {version}, this node supports {FRAME_VERSION}")
    if header_bytes > limits.header_bytes_max:
        raise FrameTooLargeError(
            f"frame of kind {kind} announces a header of {header_bytes} bytes, the limit is "
            f"{limits.header_bytes_max}"
        )
    if body_bytes > limits.body_bytes_max:
        raise FrameTooLargeError(
            f"frame of kind {kind} announces a body of {body_bytes} bytes, the limit is "
            f"{limits.body_bytes_max}"
        )
    return Prefix(kind, header_bytes, body_bytes)


class FrameDecoder:
    """Incremental decoder that splits one byte stream into frames, however it is segmented.

    Invariants:

    - The decoder buffers at most the received bytes of one incomplete frame.
    - The first error ends the stream, and every later ``feed`` raises it again. Frames completed in
      the failing call are discarded: the connection is about to be closed, and delivery is not
      guaranteed.
    """

    def __init__(self, limits: FrameLimits) -> None:
        self._limits = limits
        self._pending = bytearray()
        # Cached, so that a peer that sends byte by byte does not cause repeated parsing.
        self._prefix: Prefix | None = None
        self._failure: PeerError | None = None

    @property
    def pending_bytes(self) -> int:
        """Buffered bytes of an incomplete frame; nonzero at end of file means truncation."""
        return len(self._pending)

    def feed(self, data: bytes | bytearray | memoryview) -> list[Frame]:
        """Append the next bytes of the stream and return the completed frames in order.

        Raises:
            MalformedFrameError: the stream does not consist of valid frames.
            FrameTooLargeError: a frame announces more than the limits allow.
        """
        if self._failure is not None:
            raise self._failure
        self._pending += data
        try:
            return self._extract_frames()
        except PeerError as error:
            # Store a copy: the error's traceback refers to this decoder, so every connection that
            # sends garbage would leave a reference cycle for the garbage collector.
            self._failure = type(error)(*error.args)
            self._pending.clear()
            raise

    def _extract_frames(self) -> list[Frame]:
        """Remove and return all complete frames at the front of the buffer."""
        frames: list[Frame] = []
        begin = 0
        with memoryview(self._pending) as view:
            while True:
                available = len(view) - begin
                if self._prefix is None:
                    if available < PREFIX_BYTES:
                        break
                    # Copy: an error's traceback would keep a slice alive and block resizing the
                    # buffer.
                    first = bytes(view[begin : begin + PREFIX_BYTES])
                    self._prefix = parse_prefix(first, self._limits)
                prefix = self._prefix
                if available < prefix.frame_bytes:
                    break
                body_at = begin + PREFIX_BYTES + prefix.header_bytes
                end = begin + prefix.frame_bytes
                header = bytes(view[begin + PREFIX_BYTES : body_at])
                frames.append(Frame(prefix.kind, header, bytes(view[body_at:end])))
                self._prefix = None
                begin = end
        del self._pending[:begin]
        return frames
