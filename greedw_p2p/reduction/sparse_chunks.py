"""Lossless encoding of a chunk without its zero cache lines, such as untouched embedding rows.

A sparse body consists of the nonzero lines, followed by a bitmap with one bit for each line of the
chunk. It is shorter than the chunk, which distinguishes it from a dense body. Lines are compared by
their bits, so the encoding suits every number format and preserves -0.0 and NaN. The bitmap
starts with the most significant bit.
"""

from typing import Final

import numpy as np

from greedw_p2p.errors import MalformedFrameError
from greedw_p2p.reduction.layout import ALIGNMENT, ELEMENT_BYTES

LINE_BYTES: Final = ALIGNMENT * ELEMENT_BYTES

_LINE: Final = np.dtype((np.void, LINE_BYTES))

_SAMPLE_WORDS: Final = 13 * LINE_BYTES // 8
"""Distance between the words that are tested first, so that a dense chunk is not read in full."""


def encode_sparse(chunk: memoryview) -> memoryview | None:
    """Return a chunk's sparse body, or None if less than an eighth of its lines are zero."""
    words = np.frombuffer(chunk, np.uint64)
    if words[::_SAMPLE_WORDS].all():
        return None
    is_nonzero = words.astype(np.bool_).view(np.uint64).astype(np.bool_)
    if 8 * np.count_nonzero(is_nonzero) > 7 * len(is_nonzero):
        return None
    lines = np.frombuffer(chunk, _LINE)[is_nonzero]
    return np.concatenate((lines.view(np.uint8), np.packbits(is_nonzero))).data


def is_sparse_size(body_bytes: int, chunk_bytes: int) -> bool:
    """Return whether a sparse body of a chunk can have this size."""
    lines, rest = divmod(body_bytes - _bitmap_bytes(chunk_bytes), LINE_BYTES)
    return body_bytes < chunk_bytes and lines >= 0 and not rest


def decode_sparse(body: memoryview, chunk: memoryview) -> None:
    """Fill a chunk from a body that has passed ``is_sparse_size``.

    Raises:
        MalformedFrameError: the bitmap does not match the number of lines.
    """
    bitmap_start, target = len(body) - _bitmap_bytes(len(chunk)), np.frombuffer(chunk, _LINE)
    lines = np.frombuffer(body[:bitmap_start], _LINE)
    bitmap = np.frombuffer(body[bitmap_start:], np.uint8)
    is_nonzero = np.unpackbits(bitmap, count=len(target)).view(np.bool_)
    if (marked := np.count_nonzero(is_nonzero)) != len(lines):
        raise MalformedFrameError(f"a sparse chunk has {len(lines)} lines, its bitmap {marked}")
    target.view(np.uint8).fill(0)
    target[is_nonzero] = lines


def _bitmap_bytes(chunk_bytes: int) -> int:
    return -(-chunk_bytes // (8 * LINE_BYTES))
