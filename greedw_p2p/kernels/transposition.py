"""Transposed copies of matrices, in squares that are turned within registers.

numpy moves one float at a time, which took a tenth of a step of Mnist-2NN, and on one thread.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

from greedw_p2p.kernels import vectors
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled, compiled_for
from greedw_p2p.kernels.vectors import SHORT_LANES, Builder, Value, number, shifted

_ANY_MATRICES: Final = "void(float32[:,:], float32[:,:])"

BAND: Final = 2 * SHORT_LANES
"""Rows that are taken together: they fill whole cache lines of the copy."""


def _write_square(builder: Builder, arguments: Sequence[Value]) -> None:
    """Write the code that turns a square: three times, rows half of it apart are interleaved."""
    source, source_bytes, out, out_bytes = arguments

    def row_at(address: Value, nbytes: Value, row: int) -> Value:
        return shifted(builder, vectors.pointer(builder, address), builder.mul(nbytes, number(row)))

    lanes = range(SHORT_LANES)
    rows = [vectors.load_short(builder, row_at(source, source_bytes, row)) for row in lanes]
    for bit in (4, 2, 1):
        # Exchanges this bit of an element's row with the same bit of its column.
        low = [SHORT_LANES + lane - bit if lane & bit else lane for lane in lanes]
        high = [lane + bit for lane in low]
        rows = [
            vectors.shuffled(builder, rows[row & ~bit], rows[row | bit], high if row & bit else low)
            for row in lanes
        ]
    for row, values in enumerate(rows):
        vectors.store(builder, values, row_at(out, out_bytes, row), None)


_turn_square: Final = vectors.instruction(4, _write_square)


def _transpose(source: Floats, out: Floats) -> None:
    rows, columns = source.shape
    if rows < SHORT_LANES or columns < SHORT_LANES:
        for row in range(rows):
            for column in range(columns):
                out[column, row] = source[row, column]
        return
    source_bytes, out_bytes = source.strides[0], out.strides[0]
    for band in range(0, rows, BAND):
        for next_column in range(0, columns, SHORT_LANES):
            for next_row in range(band, min(band + BAND, rows), SHORT_LANES):
                # The last squares overlap those before them.
                row = min(next_row, rows - SHORT_LANES)
                column = min(next_column, columns - SHORT_LANES)
                _turn_square(
                    source.ctypes.data + row * source_bytes + column * 4,
                    source_bytes,
                    out.ctypes.data + column * out_bytes + row * 4,
                    out_bytes,
                )


transpose_by_place: Final = compiled(_transpose)
"""What :func:`transpose` does, for other compiled functions: nothing is checked."""


@cache
def _compiled_transpose() -> Callable[[Floats, Floats], None]:
    return compiled_for(_ANY_MATRICES, _transpose)


def transpose(source: Floats, out: Floats) -> None:
    """Write ``source.T`` to ``out``. Rows of both are contiguous, and the two do not overlap."""
    assert source.shape == out.shape[::-1]
    assert source.shape[1] == 1 or source.strides[1] == source.itemsize
    assert out.shape[1] == 1 or out.strides[1] == out.itemsize
    _compiled_transpose()(source, out)
