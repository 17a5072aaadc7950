"""Fuzz test: each mutated frame is refused or decodes to a valid message.

``GREEDW_FUZZ`` multiplies the number of frames: ``GREEDW_FUZZ=20`` tries about a million.
"""

import os
import random
import tracemalloc
from collections.abc import Callable
from typing import Final

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from greedw_p2p.errors import PeerError
from greedw_p2p.ids import LineageId
from greedw_p2p.limits import KIB
from greedw_p2p.record import Record, pack
from greedw_p2p.wire.codec import (
    BULK_LIMITS,
    BULK_TYPES,
    CONTROL_LIMITS,
    CONTROL_TYPES,
    HANDSHAKE_LIMITS,
    HANDSHAKE_TYPES,
    TYPES_WITH_BODY,
    decode,
    decode_control,
    encode,
    encode_control,
)
from greedw_p2p.wire.framing import Frame, FrameDecoder

from .records import ALL_TYPES, strategy_of

LINEAGE: Final = LineageId("0123456789abcdef" * 2)
SCALE: Final = int(os.environ.get("GREEDW_FUZZ", "1"))
MUTANTS_OF_EACH: Final = 250
MESSAGES_OF_EACH_KIND: Final = 4

BODY: Final = b"\x00\x00\x80\x3f" * 25
SPECIAL_BYTES: Final = b"\x00\x01\x7f\x80\x8f\x90\x9f\xc0\xc1\xc6\xc9\xca\xcb\xcf\xdb\xdd\xdf\xff"
"""Boundary values of integers, and msgpack type markers."""

MEMORY_BYTES_MAX: Final = 256 * KIB
"""Memory allowed on top of four times the frame size. Errors quote part of the input."""


def altered(frame: bytes, rng: random.Random) -> bytes:
    """Return the frame with one to four alterations."""
    data = bytearray(frame)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(data) + 1)
        length = min(rng.choice((1, 1, 2, 4, 16, 64)), len(data) - at)
        match rng.randrange(6):
            case 0 if length:
                data[at] ^= 1 << rng.randrange(8)
            case 1 if length:
                data[at] = rng.choice(SPECIAL_BYTES)
            case 2:
                data[at:at] = rng.randbytes(length)
            case 3:
                del data[at : at + length]
            case 4:
                begin = rng.randrange(len(data) + 1)
                data[at : at + length] = data[begin : begin + length]
            case _:
                data[at : at + length] = rng.choice((b"\xff", b"\x00", b"\xdd")) * length
    return bytes(data)


def read_as_control(frame: Frame) -> Record:
    return decode_control(frame)[1]


def read_as_bulk(frame: Frame) -> Record:
    return decode(frame.kind, frame.header, BULK_TYPES)


def read_as_handshake(frame: Frame) -> Record:
    return decode(frame.kind, frame.header, HANDSHAKE_TYPES)


def receive(stream: bytes, cut: int, kind: type[Record]) -> list[Record]:
    """Decode the stream in two pieces, as the connection for this message kind would."""
    limits, read = BULK_LIMITS, read_as_bulk
    if kind in CONTROL_TYPES:
        limits, read = CONTROL_LIMITS, read_as_control
    elif kind in HANDSHAKE_TYPES:
        limits, read = HANDSHAKE_LIMITS, read_as_handshake
    decoder = FrameDecoder(limits)
    frames = decoder.feed(stream[:cut]) + decoder.feed(stream[cut:])
    return [read(frame) for frame in frames]


def peak_of(call: Callable[[], None]) -> int:
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ALL_TYPES, ids=lambda kind: kind.__name__)
@settings(
    max_examples=MESSAGES_OF_EACH_KIND * SCALE,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(data=st.data(), seed=st.integers(0, 2**32 - 1))
def test_altered_frame_is_refused_or_decoded_in_bounded_memory(
    kind: type[Record], data: st.DataObject, seed: int
) -> None:
    message = data.draw(strategy_of(kind))
    body = BODY if kind in TYPES_WITH_BODY else b""
    if kind in CONTROL_TYPES:
        whole = encode_control(LINEAGE, message, len(body)) + body
    else:
        whole = encode(message, body) + body
    rng = random.Random(seed)  # noqa: S311 - seeded, not secret
    # Build the inputs first, because tracemalloc slows down every allocation.
    streams = [altered(whole, rng) for _ in range(MUTANTS_OF_EACH)]
    cuts = [rng.randrange(len(stream) + 1) for stream in streams]

    def decode_all() -> None:
        for stream, cut in zip(streams, cuts, strict=True):
            try:
                found = receive(stream, cut, kind)
            except PeerError:
                continue
            assert all(pack(record) for record in found)

    assert peak_of(decode_all) < MEMORY_BYTES_MAX + 4 * len(whole)
