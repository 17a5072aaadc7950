"""Sums of products that pass over inputs which are zero: blank pixels, and what ReLU has cut off.

What is left of the inputs is listed, and each of them adds a row of weights
(:mod:`greedw_p2p.kernels.sparse_rows`). Each element is the chain of fused operations that
:mod:`greedw_p2p.kernels.contraction` computes, without the links that add nothing: so it is the
same number, but a weight that is not a number does not spread through a zero.

Lists are written without a branch, which the processor would guess wrong all the time: of eight
inputs those that count are moved to the front, all are written, and the rest is written over.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

import numpy as np

from greedw_p2p.kernels import vectors
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled, compiled_for
from greedw_p2p.kernels.sparse_rows import Offsets, add_rows_at
from greedw_p2p.kernels.transposition import BAND, transpose_by_place
from greedw_p2p.kernels.vectors import LANES, SHORT_LANES, Builder, Value

FILLED_MAX: Final = 0.35
"""Up to this part of a matrix's elements may be other than zero, or whole tiles are faster: they
load each weight once for several rows. Digits have 0.2, trained features of Mnist-CNN 0.3."""

PANEL_BYTES: Final = 96 << 10
"""Of weights, which all rows go through before the next ones. Half and twice as much took a tenth
longer: the sums go through memory more often, or the weights come from further away."""

_LOOKED_AT: Final = 8
"""Rows from which that is estimated."""

_ANY_MATRICES: Final = "void(float32[:,:], float32[:,:], float32[:,:], boolean)"

_SET_BITS: Final = np.array(
    [sorted(range(SHORT_LANES), key=lambda bit: ~mask >> bit & 1) for mask in range(256)], np.uint8
)
"""For each byte the numbers of its bits, first those that are set."""


def _count_filled(matrix: Floats) -> int:
    filled = 0
    for row in range(matrix.shape[0]):
        for column in range(matrix.shape[1]):
            filled += matrix[row, column] != 0
    return filled


_compiled_count: Final = compiled(_count_filled)


def is_sparse(matrix: Floats) -> bool:
    """Tell whether products with a matrix are sooner done by :func:`multiply_sparse`."""
    some = matrix[:_LOOKED_AT]
    return LANES > 0 and _compiled_count(some) <= FILLED_MAX * some.size


def _write_listing(builder: Builder, arguments: Sequence[Value]) -> Value:
    """Write the code that lists what is not zero of eight inputs, and comes to how many that is."""
    *places, first, step = arguments
    inputs, table, offsets, factors = (vectors.pointer(builder, place) for place in places)
    values = vectors.load_short(builder, inputs)
    lanes, count = vectors.filled_lanes(builder, values, table)
    vectors.store(builder, vectors.scaled(builder, lanes, step, first), offsets, None)
    vectors.store(builder, vectors.permuted(builder, values, lanes), factors, None)
    return count


_list_eight: Final = vectors.instruction(6, _write_listing)


def _list_filled(
    inputs: Floats, first: int, step: int, offsets: Offsets, factors: Floats, listed: int
) -> int:
    """Add the inputs that are not zero to lists of length ``listed``; return their length then.

    They are contiguous, and input i has the offset first + i * step. The lists must have room
    for all of them.
    """
    whole = len(inputs) - len(inputs) % SHORT_LANES
    for at in range(0, whole, SHORT_LANES):
        listed += _list_eight(
            inputs.ctypes.data + 4 * at,
            _SET_BITS.ctypes.data,
            offsets.ctypes.data + 4 * listed,
            factors.ctypes.data + 4 * listed,
            first + at * step,
            step,
        )
    for at in range(whole, len(inputs)):
        offsets[listed], factors[listed] = first + at * step, inputs[at]
        listed += int(inputs[at] != 0)
    return listed


_compiled_list: Final = compiled(_list_filled)


def _multiply(left: Floats, right: Floats, out: Floats, adds: bool) -> None:  # noqa: FBT001
    (rows, steps), columns, row_bytes = left.shape, out.shape[1], right.strides[0]
    panels = -(-steps * columns * 4 // PANEL_BYTES)
    panel = -(-steps // (panels * SHORT_LANES)) * SHORT_LANES
    # An address keeps no array alive, but these live as long as the loop that reads them.
    offsets, factors = np.empty(panel, np.int32), np.empty(panel, np.float32)
    turned = np.empty((BAND, panel), np.float32)
    for first in range(0, steps, panel):
        for top in range(0, rows, BAND):
            band = left[top : top + BAND, first : first + panel]
            if left.strides[1] != 4:
                transpose_by_place(band.T, turned)
                band = turned[: band.shape[0], : band.shape[1]]
            for row in range(len(band)):
                count = _compiled_list(band[row], first * row_bytes, row_bytes, offsets, factors, 0)
                if count or not (adds or first):
                    add_rows_at(
                        out.ctypes.data + (top + row) * out.strides[0],
                        right.ctypes.data,
                        offsets.ctypes.data,
                        factors.ctypes.data,
                        count,
                        columns,
                        adds or first > 0,
                    )


@cache
def _compiled_multiply() -> Callable[[Floats, Floats, Floats, bool], None]:
    return compiled_for(_ANY_MATRICES, _multiply)


def multiply_sparse(left: Floats, right: Floats, out: Floats, *, adds: bool = False) -> None:
    """Do what :func:`greedw_p2p.kernels.contraction.multiply` does, where ``left`` is sparse.

    Its rows or its columns must be contiguous.
    """
    assert left.itemsize in left.strides
    assert right.size > 0
    assert (len(left), len(right), right.shape[1]) == (len(out), left.shape[1], out.shape[1])
    assert right.strides[1] == out.strides[1] == out.itemsize
    assert 0 <= len(right) * right.strides[0] < 2**31
    _compiled_multiply()(left, right, out, adds)


def warm() -> None:
    """Compile the product, or load it from the cache."""
    if LANES:
        _compiled_multiply()


def convolve_sparse_reference(images: Floats, weights: Floats, out: Floats) -> None:
    """Write the convolution of images that have their border already.

    Args:
        images: shape (n, height + rows - 1, width + rows - 1, in), contiguous as the others.
        weights: shape (rows, rows * in, channels).
        out: shape (n, height, width, channels).
    """
    _, height, width, channels = out.shape
    rows = len(weights)
    by_column = weights.reshape(rows, rows, -1, channels)
    out[...] = 0
    for y in range(rows):
        for x in range(rows):
            out += images[:, y : y + height, x : x + width] @ by_column[y, x]


def _convolve_plainly(
    images: Floats, weights: Floats, out: Floats, offsets: Offsets, factors: Floats
) -> None:
    del offsets, factors
    convolve_sparse_reference(images, weights, out)


def _convolve(
    images: Floats, weights: Floats, out: Floats, offsets: Offsets, factors: Floats
) -> None:
    count, lines, pixels, inputs = images.shape
    _, height, width, channels = out.shape
    rows = weights.shape[0]
    row_bytes, input_bytes, _ = weights.strides
    starts = np.empty((lines, pixels + 1), np.int64)
    for image in range(count):
        # Offsets count from a line's first pixel: so each window has a run of one shared list.
        listed = 0
        for line in range(lines):
            for pixel in range(pixels):
                starts[line, pixel] = listed
                given, offset = images[image, line, pixel], pixel * inputs * input_bytes
                listed = _compiled_list(given, offset, input_bytes, offsets, factors, listed)
            starts[line, pixels] = listed
        # Row by row of the kernel, whose weights stay in the first cache.
        for row in range(rows):
            for y in range(height):
                for x in range(width):
                    first = starts[y + row, x]
                    add_rows_at(
                        out.ctypes.data + ((image * height + y) * width + x) * channels * 4,
                        weights.ctypes.data + row * row_bytes - x * inputs * input_bytes,
                        offsets.ctypes.data + first * 4,
                        factors.ctypes.data + first * 4,
                        starts[y + row, x + rows] - first,
                        channels,
                        row > 0,
                    )


convolve_sparse: Final = compiled(_convolve) if LANES else _convolve_plainly
"""Compiled twin of :func:`convolve_sparse_reference`, for other kernels: nothing is checked.

``offsets`` and ``factors`` are scratch memory, flat and as long as an image at least.
"""
