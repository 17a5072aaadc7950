"""Fast, non-cryptographic digests that identify states and results.

A result is split into fixed-size blocks that are hashed separately, and its digest is the hash of
the block hashes in order. The digest can therefore be computed while the result arrives, in any
order of the stripes, with each block hashed while it is still in the CPU cache. Hashing the
complete result gives the same digest.

All hashes are XXH3-128. The digest in a stripe's ``ResultSummary`` is computed in the same way from
its pieces, each of which is the stripe's part of one block.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final, TypeAlias

import xxhash

from greedw_p2p.ids import NO_CONTENT, NO_STATE, ContentDigest, StateDigest
from greedw_p2p.limits import KIB, STRIPES_MAX
from greedw_p2p.reduction.layout import ELEMENT_BYTES, StripePart

BLOCK_BYTES: Final = 256 * KIB

Pieces: TypeAlias = tuple[tuple[int, int], ...]
"""Byte ranges [start, stop) of a result, each of which is hashed in one call."""


def blocks_of(content: memoryview) -> Iterator[memoryview]:
    """Yield the blocks of ``content`` in order; the last may be shorter."""
    for start in range(0, len(content), BLOCK_BYTES):
        yield content[start : start + BLOCK_BYTES]


def block_digest(block: memoryview) -> bytes:
    """Return the digest of one block."""
    return xxhash.xxh3_128_digest(block)


def combine_digests(digests: Iterable[bytes]) -> ContentDigest:
    """Combine block digests, in order, into one digest; empty if there are no blocks."""
    joined = b"".join(digests)
    return ContentDigest(xxhash.xxh3_128_digest(joined)) if joined else NO_CONTENT


def content_digest(content: memoryview) -> ContentDigest:
    """Return the digest of a complete result."""
    return combine_digests(map(block_digest, blocks_of(content)))


def state_digest(state: bytes | bytearray | memoryview) -> StateDigest:
    """Return the state digest that nodes compare after every round; empty if there is no state."""
    return StateDigest(xxhash.xxh3_128_digest(state)) if len(state) else NO_STATE


class ContentHash:
    """Incremental digests of a result and of each of its stripes, updated as bytes become final.

    A stripe's digest combines the digests of its pieces. A piece is a block, or a contiguous part
    of a block that belongs to the stripe. With a single stripe, the stripe's digest equals the
    result's.
    """

    def __init__(self, content: memoryview, parts: Sequence[StripePart]) -> None:
        self._content = content
        self._blocks: list[bytes] = [b""] * -(-len(content) // BLOCK_BYTES)
        self._missing_bytes = [len(block) for block in blocks_of(content)]
        self.stripes = tuple(StripeHash(self, _pieces(part)) for part in parts)

    def digest(self) -> ContentDigest:
        """Return the digest of the result, which must be complete."""
        assert not any(self._missing_bytes), "the result is incomplete"
        return combine_digests(self._blocks)

    def hash_piece(self, start: int, stop: int) -> bytes:
        """Hash a piece, and its block if now complete; a whole-block piece is hashed once."""
        block = start // BLOCK_BYTES
        self._missing_bytes[block] -= stop - start
        piece_digest = block_digest(self._content[start:stop])
        if not self._missing_bytes[block]:
            first = block * BLOCK_BYTES
            whole = self._content[first : first + BLOCK_BYTES]
            self._blocks[block] = (
                piece_digest if len(whole) == stop - start else block_digest(whole)
            )
        return piece_digest


class StripeHash:
    """The incremental digest of one stripe, computed piece by piece in transmission order."""

    def __init__(self, whole: ContentHash, pieces: Pieces) -> None:
        self._whole = whole
        self._pieces = pieces
        self._digests: list[bytes] = []
        self._missing_bytes = _length(pieces[0]) if pieces else 0
        """Bytes of the next piece that are not yet final."""

    def advance(self, nbytes: int) -> None:
        """Record that the next ``nbytes`` of the stripe are final, and hash complete pieces."""
        self._missing_bytes -= nbytes
        while self._missing_bytes <= 0 and len(self._digests) < len(self._pieces):
            self._digests.append(self._whole.hash_piece(*self._pieces[len(self._digests)]))
            done = len(self._digests)
            if done < len(self._pieces):
                self._missing_bytes += _length(self._pieces[done])

    def digest(self) -> ContentDigest:
        """Return the digest of the stripe, which must be complete."""
        assert len(self._digests) == len(self._pieces), "the stripe is incomplete"
        return combine_digests(self._digests)


def _length(piece: tuple[int, int]) -> int:
    return piece[1] - piece[0]


@lru_cache(STRIPES_MAX)
def _pieces(part: StripePart) -> Pieces:
    """Split a stripe at block boundaries and wherever it is not contiguous in memory.

    The result is cached because consecutive attempts usually have the same stripes.
    """
    return tuple(_split_runs(part))


def _split_runs(part: StripePart) -> Iterator[tuple[int, int]]:
    start = stop = 0
    for run in part.runs:
        if run.start * ELEMENT_BYTES != stop:
            yield from _split_at_blocks(start, stop)
            start = run.start * ELEMENT_BYTES
        stop = run.stop * ELEMENT_BYTES
    yield from _split_at_blocks(start, stop)


def _split_at_blocks(start: int, stop: int) -> Iterator[tuple[int, int]]:
    while start < stop:
        end = min((start // BLOCK_BYTES + 1) * BLOCK_BYTES, stop)
        yield start, end
        start = end
