"""Fused bias, ReLU and 2x2 max-pooling, and their backward pass.

The backward pass needs only the position of each maximum. Each pooled element therefore has an
argmax index: 0 to 3 for its position in the 2x2 window in row-major order, or ``INACTIVE`` if ReLU
made it zero.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled

ArgmaxIndices = NDArray[np.uint8]

INACTIVE: Final = 4


def pool_reference(values: Floats, bias: Floats, pooled: Floats, argmax: ArgmaxIndices) -> None:
    """Write relu(maximum of each 2x2 window + bias) and the argmax indices.

    Ties go to the first value, and NaN counts as larger than any number. The bias does not affect
    which element is largest, so it is added once, after the maximum.

    Args:
        values: shape (n, 2 * height, 2 * width, channels).
        bias: shape (channels,).
        pooled: shape (n, height + 2 * border, width + 2 * border, channels). The border is the
            padding for the next convolution and is not written.
        argmax: shape (n, height, width, channels).
    """
    windows = np.stack([values[:, i::2, j::2] for i in (0, 1) for j in (0, 1)])
    # argmax returns the first NaN, if there is one.
    argmax[...] = windows.argmax(axis=0)
    best = np.take_along_axis(windows, argmax[None].astype(np.intp), axis=0)[0] + bias
    is_zero = best <= 0
    best[is_zero] = 0
    argmax[is_zero] = INACTIVE
    _interior(pooled, argmax)[...] = best


def _pool(values: Floats, bias: Floats, pooled: Floats, argmax: ArgmaxIndices) -> None:
    zero = np.float32(0)
    images, height, width, channels = argmax.shape
    border = (pooled.shape[1] - height) // 2
    for image in range(images):
        for y in range(height):
            for x in range(width):
                first = values[image, 2 * y, 2 * x]
                second = values[image, 2 * y, 2 * x + 1]
                third = values[image, 2 * y + 1, 2 * x]
                fourth = values[image, 2 * y + 1, 2 * x + 1]
                out = pooled[image, y + border, x + border]
                pixel_argmax = argmax[image, y, x]
                for channel in range(channels):
                    best = first[channel]
                    position = 0
                    # "not <=" instead of ">", so that the first NaN becomes and stays the maximum.
                    if best == best and not second[channel] <= best:  # noqa: PLR0124
                        best = second[channel]
                        position = 1
                    if best == best and not third[channel] <= best:  # noqa: PLR0124
                        best = third[channel]
                        position = 2
                    if best == best and not fourth[channel] <= best:  # noqa: PLR0124
                        best = fourth[channel]
                        position = 3
                    best += bias[channel]
                    out[channel] = zero if best <= zero else best
                    pixel_argmax[channel] = INACTIVE if best <= zero else position


pool: Final = compiled(_pool)
"""Compiled version of :func:`pool_reference`; bit-identical."""


def unpool_reference(gradient: Floats, argmax: ArgmaxIndices, unpooled: Floats) -> None:
    """Route each pooled gradient to the position of its maximum; write zeros elsewhere.

    Shapes are as for :func:`pool_reference`: ``gradient`` like ``pooled``, and ``unpooled`` like
    ``values``.
    """
    inside = _interior(gradient, argmax)
    for position in range(4):
        unpooled[:, position // 2 :: 2, position % 2 :: 2] = np.where(argmax == position, inside, 0)


def _unpool(gradient: Floats, argmax: ArgmaxIndices, unpooled: Floats) -> None:
    zero = np.float32(0)
    images, height, width, channels = argmax.shape
    border = (gradient.shape[1] - height) // 2
    for image in range(images):
        for y in range(height):
            for x in range(width):
                pixel_gradient = gradient[image, y + border, x + border]
                pixel_argmax = argmax[image, y, x]
                for position in range(4):
                    out = unpooled[image, 2 * y + position // 2, 2 * x + position % 2]
                    for channel in range(channels):
                        out[channel] = (
                            pixel_gradient[channel] if pixel_argmax[channel] == position else zero
                        )


unpool: Final = compiled(_unpool)
"""Compiled version of :func:`unpool_reference`; bit-identical."""


def add_bias_gradient_reference(
    gradient: Floats, argmax: ArgmaxIndices, bias_gradient: Floats
) -> None:
    """Add the bias gradient, shape (channels,), summed in order over active elements."""
    active = np.where(argmax == INACTIVE, np.float32(0), _interior(gradient, argmax))
    for row in active.reshape(-1, len(bias_gradient)):
        bias_gradient += row


def _add_bias_gradient(gradient: Floats, argmax: ArgmaxIndices, bias_gradient: Floats) -> None:
    zero = np.float32(0)
    images, height, width, channels = argmax.shape
    border = (gradient.shape[1] - height) // 2
    for image in range(images):
        for y in range(height):
            for x in range(width):
                pixel_gradient = gradient[image, y + border, x + border]
                pixel_argmax = argmax[image, y, x]
                for channel in range(channels):
                    bias_gradient[channel] += (
                        zero if pixel_argmax[channel] == INACTIVE else pixel_gradient[channel]
                    )


add_bias_gradient: Final = compiled(_add_bias_gradient)
"""Compiled version of :func:`add_bias_gradient_reference`; bit-identical."""


def _interior(padded: Floats, argmax: ArgmaxIndices) -> Floats:
    """Return a view of ``padded`` without its padding."""
    height, width = argmax.shape[1:3]
    border = (padded.shape[1] - height) // 2
    return padded[:, border : border + height, border : border + width]
