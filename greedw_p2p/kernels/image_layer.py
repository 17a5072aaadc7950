"""Fused convolution and pooling for a few images, with one call per forward or backward pass.

Several threads run these kernels concurrently. Each call from Python needs the GIL, so fusing the
steps reduces contention.
"""

from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.contraction import contract_unchecked
from greedw_p2p.kernels.convolution import SparseLists
from greedw_p2p.kernels.pooling import ArgmaxIndices, add_bias_gradient, pool, unpool
from greedw_p2p.kernels.simd import LANES
from greedw_p2p.kernels.sparse_inputs import convolve_sparse
from greedw_p2p.kernels.sparse_rows import Offsets


def _convolve(
    windows: Floats,
    weights: Floats,
    bias: Floats,
    values: Floats,
    pooled: Floats,
    argmax: ArgmaxIndices,
) -> None:
    contract_unchecked(windows, weights, values, False)  # noqa: FBT003 - numba takes no keywords
    pool(values, bias, pooled, argmax)


def _convolve_pooled(
    images: Floats,
    weights: Floats,
    bias: Floats,
    values: Floats,
    pooled: Floats,
    argmax: ArgmaxIndices,
    offsets: Offsets,
    factors: Floats,
) -> None:
    convolve_sparse(images, weights, values, offsets, factors)
    pool(values, bias, pooled, argmax)


def _write_gradients(
    windows: Floats,
    gradient: Floats,
    argmax: ArgmaxIndices,
    values: Floats,
    weights_gradients: Floats,
    bias_gradients: Floats,
) -> None:
    unpool(gradient, argmax, values)
    for image in range(values.shape[0]):
        one = slice(image, image + 1)
        bias_gradients[image] = np.float32(0)
        add_bias_gradient(gradient[one], argmax[one], bias_gradients[image])
        contract_unchecked(windows[one], values[image], weights_gradients[one], False)  # noqa: FBT003


_compiled_convolve: Final = compiled(_convolve) if LANES else _convolve
_compiled_convolve_pooled: Final = compiled(_convolve_pooled) if LANES else _convolve_pooled
_compiled_write_gradients: Final = compiled(_write_gradients) if LANES else _write_gradients


def convolve(
    windows: Floats,
    weights: Floats,
    bias: Floats,
    values: Floats,
    pooled: Floats,
    argmax: ArgmaxIndices,
) -> None:
    """Apply a convolution, ReLU and 2x2 max-pooling to images.

    Args:
        windows: see :func:`greedw_p2p.kernels.contraction.contract`.
        weights: as for ``contract``, and contiguous.
        bias: see :func:`greedw_p2p.kernels.pooling.pool_reference`, also for the shapes below.
        values: scratch memory for the convolution's output before pooling.
        pooled: overwritten with the output.
        argmax: overwritten with the argmax indices.
    """
    assert windows.shape[3:] == weights.shape[:2]
    assert windows.shape[:3] + weights.shape[2:] == values.shape
    assert len(values) == len(pooled) == len(argmax)
    _compiled_convolve(windows, weights, bias, values, pooled, argmax)


def convolve_pooled(
    images: Floats,
    weights: Floats,
    bias: Floats,
    values: Floats,
    pooled: Floats,
    argmax: ArgmaxIndices,
    lists: SparseLists,
) -> None:
    """Like :func:`convolve`, for the padded and largely zero output of a previous layer."""
    (count, height, width, out), (rows, row_floats, _) = values.shape, weights.shape
    assert images.shape == (count, height + rows - 1, width + rows - 1, row_floats // rows)
    assert (count, count, out) == (len(pooled), len(argmax), weights.shape[2])
    assert all(array.flags.c_contiguous for array in (images, weights, values))
    assert lists.offsets.size >= images[0].size
    scratch = lists.offsets.reshape(-1), lists.factors.reshape(-1)
    _compiled_convolve_pooled(images, weights, bias, values, pooled, argmax, *scratch)


def write_gradients(
    windows: Floats,
    gradient: Floats,
    argmax: ArgmaxIndices,
    values: Floats,
    weights_gradients: Floats,
    bias_gradients: Floats,
) -> None:
    """Write the weight and bias gradients of each image separately.

    Args:
        windows: the input patch that each weight multiplies, shape (n, rows, rows, height, width).
        gradient: gradient of the pooled output, shaped like ``pooled`` in :func:`convolve`.
        argmax: argmax indices from the forward pass.
        values: scratch memory for the gradient before pooling, shape (n, height, width, out).
        weights_gradients: shape (n, rows, rows, out).
        bias_gradients: shape (n, out).
    """
    assert windows.shape[3:] == values.shape[1:3]
    assert windows.shape[:3] + values.shape[3:] == weights_gradients.shape
    assert len(values) == len(gradient) == len(argmax) == len(bias_gradients)
    _compiled_write_gradients(windows, gradient, argmax, values, weights_gradients, bias_gradients)
