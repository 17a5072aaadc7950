"""Matrix transposition in 8x8 blocks, each transposed in registers.

numpy copies one float at a time on a single thread, which took 10% of a step of Mnist-2NN.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

from greedw_p2p.kernels import simd
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled, compiled_for
from greedw_p2p.kernels.simd import SHORT_LANES, Builder, Value, number, shifted

_ANY_MATRICES: Final = "void(float32[:,:], float32[:,:])"

BAND_ROWS: Final = 2 * SHORT_LANES
"""Number of rows processed together, so that whole cache lines of the output are written."""


def _emit_block(builder: Builder, arguments: Sequence[Value]) -> None:
    """Emit the transposition of one block: three stages interleave rows 4, 2 and 1 apart."""
    source, source_bytes, out, out_bytes = arguments

    def row_at(address: Value, nbytes: Value, row: int) -> Value:
        return shifted(builder, simd.pointer(builder, address), builder.mul(nbytes, number(row)))

    lanes = range(SHORT_LANES)
    rows = [simd.load_short(builder, row_at(source, source_bytes, row)) for row in lanes]
    for bit in (4, 2, 1):
        # Swap this bit of an element's row index with the same bit of its column index.
        low = [SHORT_LANES + lane - bit if lane & bit else lane for lane in lanes]
        high = [lane + bit for lane in low]
        rows = [
            simd.shuffled(builder, rows[row & ~bit], rows[row | bit], high if row & bit else low)
            for row in lanes
        ]
    for row, values in enumerate(rows):
        simd.store(builder, values, row_at(out, out_bytes, row), None)


_transpose_block: Final = simd.intrinsic(4, _emit_block)


def _transpose(source: Floats, out: Floats) -> None:
    rows, columns = source.shape
    if rows < SHORT_LANES or columns < SHORT_LANES:
        for row in range(rows):
            for column in range(columns):
                out[column, row] = source[row, column]
        return
    source_bytes, out_bytes = source.strides[0], out.strides[0]
    for band in range(0, rows, BAND_ROWS):
        for next_column in range(0, columns, SHORT_LANES):
            for next_row in range(band, min(band + BAND_ROWS, rows), SHORT_LANES):
                # The last blocks overlap the preceding ones.
                row = min(next_row, rows - SHORT_LANES)
                column = min(next_column, columns - SHORT_LANES)
                _transpose_block(
                    source.ctypes.data + row * source_bytes + column * 4,
                    source_bytes,
                    out.ctypes.data + column * out_bytes + row * 4,
                    out_bytes,
                )


transpose_unchecked: Final = compiled(_transpose)
"""Unchecked version of :func:`transpose`, for calls from other compiled functions."""


@cache
def _compiled_transpose() -> Callable[[Floats, Floats], None]:
    return compiled_for(_ANY_MATRICES, _transpose)


def transpose(source: Floats, out: Floats) -> None:
    """Write ``source.T`` to ``out``. Both must have contiguous rows and must not overlap."""
    assert source.shape == out.shape[::-1]
    assert source.shape[1] == 1 or source.strides[1] == source.itemsize
    assert out.shape[1] == 1 or out.strides[1] == out.itemsize
    _compiled_transpose()(source, out)
