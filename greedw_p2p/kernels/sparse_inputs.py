"""Matrix products and convolutions that skip zero inputs (blank pixels, ReLU outputs).

The nonzero inputs are compacted into a list, and each adds a scaled row of weights
(:mod:`greedw_p2p.kernels.sparse_rows`). Each output element is the same chain of fused
multiply-adds as in :mod:`greedw_p2p.kernels.contraction`, without the zero terms. The value is
therefore the same, except that a NaN weight does not propagate through a zero input.

Compaction is branchless, because a branch would be mispredicted constantly. In each group of eight
inputs the nonzero ones are moved to the front, all eight are stored, and the next group overwrites
the unused tail.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

import numpy as np

from greedw_p2p.kernels import simd
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled, compiled_for
from greedw_p2p.kernels.simd import LANES, SHORT_LANES, Builder, Value
from greedw_p2p.kernels.sparse_rows import Offsets, add_rows_at
from greedw_p2p.kernels.transposition import BAND_ROWS, transpose_unchecked

DENSITY_MAX: Final = 0.35
"""Maximum fraction of nonzero elements for the sparse product. Above it, dense tiles are faster
because they load each weight once for several rows. Digit images have a density of 0.2, trained
features of Mnist-CNN 0.3."""

PANEL_BYTES: Final = 96 << 10
"""Size of a panel of weights; all rows are processed for one panel before the next. Half and twice
this size were both 10% slower: smaller panels store and reload the sums more often, and larger ones
are read from a slower cache level."""

_SAMPLED_ROWS: Final = 8
"""Number of leading rows from which the density is estimated."""

_ANY_MATRICES: Final = "void(float32[:,:], float32[:,:], float32[:,:], boolean)"

_SET_BITS: Final = np.array(
    [sorted(range(SHORT_LANES), key=lambda bit: ~mask >> bit & 1) for mask in range(256)], np.uint8
)
"""For each byte value, its bit indices, with the set bits first."""


def _count_nonzero(matrix: Floats) -> int:
    nonzero = 0
    for row in range(matrix.shape[0]):
        for column in range(matrix.shape[1]):
            nonzero += matrix[row, column] != 0
    return nonzero


_compiled_count: Final = compiled(_count_nonzero)


def is_sparse(matrix: Floats) -> bool:
    """Return whether ``matrix`` is sparse enough for :func:`multiply_sparse` to be faster."""
    sample = matrix[:_SAMPLED_ROWS]
    return LANES > 0 and _compiled_count(sample) <= DENSITY_MAX * sample.size


def _emit_compaction(builder: Builder, arguments: Sequence[Value]) -> Value:
    """Emit code that compacts the nonzero values among eight inputs and yields their count."""
    *addresses, first, step = arguments
    inputs, table, offsets, factors = (simd.pointer(builder, address) for address in addresses)
    values = simd.load_short(builder, inputs)
    lanes, count = simd.nonzero_lanes(builder, values, table)
    simd.store(builder, simd.scaled(builder, lanes, step, first), offsets, None)
    simd.store(builder, simd.permuted(builder, values, lanes), factors, None)
    return count


_compact_eight: Final = simd.intrinsic(6, _emit_compaction)


def _compact_nonzero(
    inputs: Floats, first: int, step: int, offsets: Offsets, factors: Floats, length: int
) -> int:
    """Append the nonzero inputs to lists of length ``length``, and return the new length.

    ``inputs`` is contiguous, and input i gets the offset first + i * step. The lists must have room
    for all inputs.
    """
    whole = len(inputs) - len(inputs) % SHORT_LANES
    for at in range(0, whole, SHORT_LANES):
        length += _compact_eight(
            inputs.ctypes.data + 4 * at,
            _SET_BITS.ctypes.data,
            offsets.ctypes.data + 4 * length,
            factors.ctypes.data + 4 * length,
            first + at * step,
            step,
        )
    for at in range(whole, len(inputs)):
        offsets[length], factors[length] = first + at * step, inputs[at]
        length += int(inputs[at] != 0)
    return length


_compiled_compact: Final = compiled(_compact_nonzero)


def _multiply(left: Floats, right: Floats, out: Floats, accumulate: bool) -> None:  # noqa: FBT001
    (rows, steps), columns, row_bytes = left.shape, out.shape[1], right.strides[0]
    panels = -(-steps * columns * 4 // PANEL_BYTES)
    panel = -(-steps // (panels * SHORT_LANES)) * SHORT_LANES
    # A raw address does not keep an array alive, but these arrays outlive the loop that reads them.
    offsets, factors = np.empty(panel, np.int32), np.empty(panel, np.float32)
    transposed = np.empty((BAND_ROWS, panel), np.float32)
    for first in range(0, steps, panel):
        for top in range(0, rows, BAND_ROWS):
            band = left[top : top + BAND_ROWS, first : first + panel]
            if left.strides[1] != 4:
                transpose_unchecked(band.T, transposed)
                band = transposed[: band.shape[0], : band.shape[1]]
            for row in range(len(band)):
                count = _compiled_compact(
                    band[row], first * row_bytes, row_bytes, offsets, factors, 0
                )
                if count or not (accumulate or first):
                    add_rows_at(
                        out.ctypes.data + (top + row) * out.strides[0],
                        right.ctypes.data,
                        offsets.ctypes.data,
                        factors.ctypes.data,
                        count,
                        columns,
                        accumulate or first > 0,
                    )


@cache
def _compiled_multiply() -> Callable[[Floats, Floats, Floats, bool], None]:
    return compiled_for(_ANY_MATRICES, _multiply)


def multiply_sparse(left: Floats, right: Floats, out: Floats, *, accumulate: bool = False) -> None:
    """Compute :func:`greedw_p2p.kernels.contraction.multiply` for a sparse ``left``.

    Either the rows or the columns of ``left`` must be contiguous.
    """
    assert left.itemsize in left.strides
    assert right.size > 0
    assert (len(left), len(right), right.shape[1]) == (len(out), left.shape[1], out.shape[1])
    assert right.strides[1] == out.strides[1] == out.itemsize
    assert 0 <= len(right) * right.strides[0] < 2**31
    _compiled_multiply()(left, right, out, accumulate)


def warm() -> None:
    """Compile the sparse product, or load it from the cache."""
    if LANES:
        _compiled_multiply()


def convolve_sparse_reference(images: Floats, weights: Floats, out: Floats) -> None:
    """Write the convolution of images that are already padded.

    All arrays must be contiguous.

    Args:
        images: shape (n, height + rows - 1, width + rows - 1, in).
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


def _convolve_numpy(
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
        # Offsets are relative to the start of an image row, so each window is a range of one list.
        length = 0
        for line in range(lines):
            for pixel in range(pixels):
                starts[line, pixel] = length
                pixel_inputs, offset = images[image, line, pixel], pixel * inputs * input_bytes
                length = _compiled_compact(
                    pixel_inputs, offset, input_bytes, offsets, factors, length
                )
            starts[line, pixels] = length
        # Process one kernel row at a time, so that its weights stay in the L1 cache.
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


convolve_sparse: Final = compiled(_convolve) if LANES else _convolve_numpy
"""Compiled, unchecked version of :func:`convolve_sparse_reference`, for other kernels.

``offsets`` and ``factors`` are flat scratch arrays with at least as many elements as an image.
"""
