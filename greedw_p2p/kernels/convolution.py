"""Sparse backward pass of a convolution that is followed by 2x2 max-pooling.

Only the positions that pooling selected as maxima contribute. Weights are stored as (output
channels, kernel rows, kernel columns * input channels), so that a row of a window and its weights
are each contiguous. Images are channels-last and padded by half the kernel size.

Positions that pooling did not select are skipped rather than multiplied by zero, so a NaN weight
does not propagate through them. The NaN still appears in the loss.
"""

from dataclasses import dataclass
from typing import Final, Self

import numpy as np

from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.pooling import INACTIVE, ArgmaxIndices, unpool_reference
from greedw_p2p.kernels.simd import LANES
from greedw_p2p.kernels.sparse_rows import Offsets, add_rows_at


@dataclass(frozen=True, slots=True)
class SparseLists:
    """Scratch memory for sparse lists of positions or channels.

    Each list element is a byte offset and a factor, such as a gradient. ``offsets`` and ``factors``
    have shape (lists, maximum length); ``counts`` holds the lengths, shape (lists,).
    """

    offsets: Offsets
    factors: Floats
    counts: Offsets

    @classmethod
    def allocate(cls, lists: int, capacity: int) -> Self:
        """Allocate ``lists`` lists of up to ``capacity`` elements each."""
        return cls(
            np.zeros((lists, capacity), np.int32),
            aligned_floats(lists, capacity),
            np.zeros(lists, np.int32),
        )


def weight_gradient_reference(
    images: Floats, gradient: Floats, argmax: ArgmaxIndices, weights_gradient: Floats
) -> None:
    """Compute :func:`add_weight_gradient` with numpy only."""
    unpooled = _unpooled(gradient, argmax)
    _, height, width, _ = unpooled.shape
    channels, rows, _ = weights_gradient.shape
    by_column = weights_gradient.reshape(channels, rows, rows, -1)
    for y in range(rows):
        for x in range(rows):
            window = images[:, y : y + height, x : x + width]
            by_column[:, y, x] += np.tensordot(unpooled, window, axes=([0, 1, 2], [0, 1, 2]))


def image_gradient_reference(
    weights: Floats, gradient: Floats, argmax: ArgmaxIndices, images_gradient: Floats
) -> None:
    """Compute :func:`write_image_gradient` with numpy only."""
    unpooled = _unpooled(gradient, argmax)
    _, height, width, _ = unpooled.shape
    channels, rows, _ = weights.shape
    by_column = weights.reshape(channels, rows, rows, -1)
    images_gradient[...] = 0
    for y in range(rows):
        for x in range(rows):
            window = images_gradient[:, y : y + height, x : x + width]
            window += np.tensordot(unpooled, by_column[:, y, x], axes=1)


def _unpooled(gradient: Floats, argmax: ArgmaxIndices) -> Floats:
    images, height, width, channels = gradient.shape
    unpooled = np.empty((images, 2 * height, 2 * width, channels), np.float32)
    unpool_reference(gradient, argmax, unpooled)
    return unpooled


def _add_weight_gradient(
    images: Floats,
    gradient: Floats,
    argmax: ArgmaxIndices,
    weights_gradient: Floats,
    first: int,
    stop: int,
    offsets: Offsets,
    factors: Floats,
) -> None:
    count, height, width, _ = gradient.shape
    rows, row_floats = weights_gradient.shape[1:]
    image_bytes, line_bytes, pixel_bytes, _ = images.strides
    for image in range(count):
        for channel in range(first, stop):
            positions = np.uint64(0)
            for y in range(height):
                for x in range(width):
                    # Branchless, to avoid mispredictions: an inactive position is written too, and
                    # the next position overwrites it.
                    winner = np.int64(argmax[image, y, x, channel])
                    line, column = 2 * y + (winner >> 1), 2 * x + (winner & 1)
                    offsets[positions] = line * line_bytes + column * pixel_bytes
                    factors[positions] = gradient[image, y, x, channel]
                    positions += np.uint64(winner != INACTIVE)
            if positions:
                for row in range(rows):
                    add_rows_at(
                        weights_gradient.ctypes.data + (channel * rows + row) * row_floats * 4,
                        images.ctypes.data + image * image_bytes + row * line_bytes,
                        offsets.ctypes.data,
                        factors.ctypes.data,
                        np.int64(positions),
                        row_floats,
                    )


_compiled_weight_gradient: Final = compiled(_add_weight_gradient)


def add_weight_gradient(
    images: Floats,
    gradient: Floats,
    argmax: ArgmaxIndices,
    weights_gradient: Floats,
    lists: SparseLists,
    channels: slice | None = None,
) -> None:
    """Add the gradient of a convolution's weights, summed over images.

    Args:
        images: padded input, shape (n, 2 * height + rows - 1, 2 * width + rows - 1, in).
        gradient: gradient of the pooled output, shape (n, height, width, out).
        argmax: argmax indices from :func:`greedw_p2p.kernels.pooling.pool`, same shape.
        weights_gradient: shape (out, rows, rows * in).
        lists: scratch memory for one list of height * width elements.
        channels: the output channels whose gradient is accumulated; None for all.
    """
    _check(images, gradient, argmax, weights_gradient)
    height, width, out = gradient.shape[1:]
    first, stop = (0, out) if channels is None else (channels.start, channels.stop)
    assert 0 <= first <= stop <= out
    assert lists.offsets.size >= height * width
    if LANES:
        offsets, factors = lists.offsets.reshape(-1), lists.factors.reshape(-1)
        span = first, stop
        _compiled_weight_gradient(
            images, gradient, argmax, weights_gradient, *span, offsets, factors
        )
    else:
        channel_slice = slice(first, stop)
        weight_gradient_reference(
            images,
            gradient[..., channel_slice],
            argmax[..., channel_slice],
            weights_gradient[channel_slice],
        )


def _write_image_gradient(
    weights: Floats,
    gradient: Floats,
    argmax: ArgmaxIndices,
    images_gradient: Floats,
    offsets: Offsets,
    factors: Floats,
    counts: Offsets,
) -> None:
    images, height, width, channels = gradient.shape
    rows, row_floats = weights.shape[1:]
    image_bytes, line_bytes, pixel_bytes, _ = images_gradient.strides
    capacity = offsets.shape[1]
    images_gradient[...] = np.float32(0)
    for image in range(images):
        counts[:] = 0
        for y in range(height):
            for x in range(width):
                first = 4 * (y * width + x)
                for channel in range(channels):
                    winner = np.int64(argmax[image, y, x, channel])
                    list_index = np.uint64(first + (winner & 3))
                    length = np.uint32(counts[list_index])
                    offsets[list_index, length] = channel * rows * row_floats * 4
                    factors[list_index, length] = gradient[image, y, x, channel]
                    counts[list_index] = length + (winner != INACTIVE)
        # Process one kernel row at a time, so its weights (a fifth for 5x5) stay in the L1 cache.
        for row in range(rows):
            for y in range(height):
                for x in range(width):
                    for corner in range(4):
                        position = 4 * (y * width + x) + corner
                        line, column = 2 * y + (corner >> 1) + row, 2 * x + (corner & 1)
                        if counts[position]:
                            add_rows_at(
                                images_gradient.ctypes.data
                                + image * image_bytes + line * line_bytes + column * pixel_bytes,
                                weights.ctypes.data + row * row_floats * 4,
                                offsets.ctypes.data + position * capacity * 4,
                                factors.ctypes.data + position * capacity * 4,
                                np.int64(counts[position]),
                                row_floats,
                            )  # fmt: skip


_compiled_image_gradient: Final = compiled(_write_image_gradient)


def write_image_gradient(
    weights: Floats,
    gradient: Floats,
    argmax: ArgmaxIndices,
    images_gradient: Floats,
    lists: SparseLists,
) -> None:
    """Write the gradient of a convolution's input; values in the padding must be ignored.

    Shapes are as for :func:`add_weight_gradient`. ``lists`` needs one list of up to ``out``
    elements for each of the 4 * height * width positions.
    """
    _check(images_gradient, gradient, argmax, weights)
    _, height, width, channels = gradient.shape
    assert lists.offsets.shape[0] >= 4 * height * width
    assert lists.offsets.shape[1] >= channels
    if LANES:
        _compiled_image_gradient(
            weights,
            gradient,
            argmax,
            images_gradient,
            lists.offsets,
            lists.factors,
            lists.counts,
        )
    else:
        image_gradient_reference(weights, gradient, argmax, images_gradient)


def _check(images: Floats, gradient: Floats, argmax: ArgmaxIndices, weights: Floats) -> None:
    """Assert the shapes, types and contiguity that the compiled loops rely on."""
    count, height, width, channels = gradient.shape
    rows, row_floats = weights.shape[1:]
    assert images.shape == (count, 2 * height + rows - 1, 2 * width + rows - 1, row_floats // rows)
    assert argmax.shape == gradient.shape
    assert weights.shape[0] == channels
    assert images.dtype == gradient.dtype == weights.dtype == np.float32
    assert all(array.flags.c_contiguous for array in (images, gradient, argmax, weights))
