"""Mnist-CNN: two convolutions, two fully connected layers, 10 classes; 1,663,370 parameters.

The convolutions are 5x5 with 32 and 64 channels, and zero padding preserves the image size. Each is
followed by ReLU and 2x2 max-pooling. The hidden layer has 512 units with ReLU.

Source: H. B. McMahan et al., AISTATS 2017, where it is named CNN.

The parameters are one flat vector in backward order, ``W4 b4 | W3 rows | ... | W3 rows b3 | W2 b2 |
W1 b1``, where bars separate the buckets. W3 holds 97 % of the parameters. Its gradient is computed
before that of the convolutions, in blocks of rows that can be sent one by one.

All images are channels-last. A few images at a time pass through a convolution and its pooling, so
that the intermediate values stay in the L2 cache. The backward pass through pooling visits only the
positions of the maxima (:mod:`greedw_p2p.kernels.convolution`).

Each phase runs on several threads, which write disjoint images, columns, rows or filters
(:mod:`greedw_p2p.kernels.thread_pool`). Only the gradients of W1 and b1 are sums over images in a
phase that is divided by images: they are computed per image and then added in order.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import as_strided

from greedw_p2p.compute.models.classifier import Classifier
from greedw_p2p.compute.models.dense import InputGradient, LayerInputs
from greedw_p2p.compute.models.layout import Layout, Shapes
from greedw_p2p.kernels.arrays import Floats, aligned_floats, padded
from greedw_p2p.kernels.convolution import SparseLists, add_weight_gradient, write_image_gradient
from greedw_p2p.kernels.image_layer import convolve, convolve_pooled, write_gradients
from greedw_p2p.kernels.pooling import add_bias_gradient
from greedw_p2p.kernels.relu import add_bias_relu, relu_backward
from greedw_p2p.kernels.summation import sum_slots
from greedw_p2p.kernels.thread_pool import (
    PROCESS_DEFAULTS,
    split_guided,
    split_range,
)
from greedw_p2p.kernels.transposition import transpose

SIDE: Final = 28
PIXELS: Final = SIDE * SIDE
KERNEL: Final = 5
CHANNELS1: Final = 32
CHANNELS2: Final = 64
FEATURES: Final = (SIDE // 4) ** 2 * CHANNELS2
HIDDEN: Final = 512
CLASSES: Final = 10

_BORDER: Final = KERNEL // 2
_SIDE1: Final = SIDE // 2
_SIDE2: Final = SIDE // 4

SHAPES: Final[Shapes] = (
    ("w4", (HIDDEN, CLASSES)),
    ("b4", (CLASSES,)),
    ("w3", (FEATURES, HIDDEN)),
    ("b3", (HIDDEN,)),
    ("w2", (CHANNELS2, KERNEL, KERNEL, CHANNELS1)),
    ("b2", (CHANNELS2,)),
    ("w1", (KERNEL, KERNEL, CHANNELS1)),
    ("b1", (CHANNELS1,)),
)
"""The model's arrays in flat-vector order, each padded to whole cache lines. Fully connected
weights have shape (inputs, outputs), W2 is (out, y, x, in), and W1, with one input channel, is (y,
x, out)."""

W3_BLOCK_ROWS: Final = 392
"""Rows of W3 per bucket (0.8 MB of gradient). Each of the eight buckets is sent while the next is
computed."""

_W3_BLOCKS: Final = FEATURES // W3_BLOCK_ROWS
_W3_ROWS: Final = [
    slice(block * W3_BLOCK_ROWS, (block + 1) * W3_BLOCK_ROWS) for block in range(_W3_BLOCKS)
]
_W3_BLOCK_ELEMENTS: Final = W3_BLOCK_ROWS * HIDDEN
_W3_FIRST_BUCKET: Final = 1
_W2_BUCKET: Final = _W3_FIRST_BUCKET + _W3_BLOCKS
_W1_BUCKET: Final = _W2_BUCKET + 1

BUCKETS: Final = (
    HIDDEN * CLASSES + padded(CLASSES),
    *[_W3_BLOCK_ELEMENTS] * (_W3_BLOCKS - 1),
    _W3_BLOCK_ELEMENTS + HIDDEN,
    CHANNELS2 * KERNEL * KERNEL * CHANNELS1 + CHANNELS2,
    KERNEL * KERNEL * CHANNELS1 + CHANNELS1,
)
ELEMENTS: Final = sum(BUCKETS)


SAMPLES_MAX: Final = 512
"""Maximum batch size of one pass; each sample needs 0.1 MB of scratch memory. A larger share is
accumulated over several passes, and gradients are sent only during the last one."""

_GROUP_IMAGES: Final = 4
"""Number of images that pass through a convolution and its pooling together (400 KB)."""

_TILE_COLUMNS: Final = 32
"""Columns of W3 are divided among threads in multiples of this tile size, which is two or four SIMD
vectors."""

_SAMPLES_MIN: Final = 16
"""Minimum samples per thread for dividing the W3 product by samples instead of columns. A thread
then reads all of W3, but compacts only its own inputs."""

_ROWS_MIN: Final = 48
"""Minimum number of rows of W3 in a task of the backward pass."""

_ALL: Final = slice(None)
_LAYOUT: Final = Layout(SHAPES)
_ACCUMULATED: Final = ("b4", "b3", "w2", "b2", "w1", "b1")
_BOUNDS: Final = {
    "w1": KERNEL**-1.0,
    "w2": (KERNEL * KERNEL * CHANNELS1) ** -0.5,
    "w3": FEATURES**-0.5,
    "w4": HIDDEN**-0.5,
}

assert _LAYOUT.elements == ELEMENTS
assert FEATURES % W3_BLOCK_ROWS == 0
assert all(elements == padded(elements) for elements in BUCKETS)


@dataclass(frozen=True, slots=True)
class MnistCnnArrays:
    """The model's arrays as views of a flat vector, in the shapes of ``SHAPES``."""

    w4: Floats
    b4: Floats
    w3: Floats
    b3: Floats
    w2: Floats
    b2: Floats
    w1: Floats
    b1: Floats


def arrays_of(vector: Floats) -> MnistCnnArrays:
    """Return views of the model's arrays in a flat vector of ``ELEMENTS`` floats."""
    return MnistCnnArrays(*_LAYOUT.views(vector))


class _Scratch:
    """Per-thread scratch memory for one group of images."""

    def __init__(self) -> None:
        # Activations before pooling; also used for their gradient.
        self.values1 = aligned_floats(_GROUP_IMAGES, SIDE, SIDE, CHANNELS1)
        self.values2 = aligned_floats(_GROUP_IMAGES, _SIDE1, _SIDE1, CHANNELS2)
        self.pooled1_gradient = _padded_images(_GROUP_IMAGES, _SIDE1, CHANNELS1)
        self.lists = SparseLists.allocate(_SIDE1 * _SIDE1, CHANNELS2)


class MnistCnn(Classifier[Floats]):
    """Mnist-CNN with scratch memory for batches of up to ``samples_max`` samples.

    Inputs have shape (n, 784). Initial weights are uniform within +/- 1 / sqrt(inputs), as in
    PyTorch. That is 2.4 times smaller than the variance-preserving (He) initialization, and gave
    better held-out accuracy after training on 8,000 digits.
    """

    def __init__(self, samples_max: int = SAMPLES_MAX) -> None:
        """Allocate the model's scratch memory."""
        super().__init__(
            _LAYOUT, BUCKETS, accumulated=_ACCUMULATED, bounds=_BOUNDS, samples_max=samples_max
        )
        self._images = _padded_images(samples_max, SIDE, 1)
        self._pooled1 = _padded_images(samples_max, _SIDE1, CHANNELS1)
        self._pooled2 = aligned_floats(samples_max, _SIDE2, _SIDE2, CHANNELS2)
        self._argmax1 = np.zeros((samples_max, _SIDE1, _SIDE1, CHANNELS1), np.uint8)
        self._argmax2 = np.zeros((samples_max, _SIDE2, _SIDE2, CHANNELS2), np.uint8)
        self._hidden = aligned_floats(samples_max, HIDDEN)
        self._windows1 = _windows(self._images, SIDE, KERNEL)
        # For the gradient of W1: the output gradient slides over the image like a large kernel.
        self._wide_windows1 = _windows(self._images, KERNEL, SIDE)
        self._packed_w2 = aligned_floats(KERNEL, KERNEL * CHANNELS1, CHANNELS2)

        self._pooled2_gradient = aligned_floats(samples_max, _SIDE2, _SIDE2, CHANNELS2)
        self._input_gradient = InputGradient(samples_max, FEATURES, HIDDEN)
        self._w1_gradients = aligned_floats(samples_max, KERNEL, KERNEL, CHANNELS1)
        self._b1_gradients = aligned_floats(samples_max, CHANNELS1)

        self._thread_pool = PROCESS_DEFAULTS.thread_pool
        self._scratch = [_Scratch() for _ in range(self._thread_pool.threads)]

    def _forward(self, weights: list[Floats], inputs: Floats, *, training: bool) -> Floats:
        """Return the fully connected hidden layer's output, shape (n, 512)."""
        del training
        params, samples = MnistCnnArrays(*weights), len(inputs)
        assert inputs.shape == (samples, PIXELS)
        assert 1 <= samples <= self.samples_max
        transpose(params.w2.reshape(CHANNELS2, -1), self._packed_w2.reshape(-1, CHANNELS2))
        groups = _groups(samples, self._thread_pool.threads)
        self._thread_pool.run(
            len(groups),
            lambda thread_index, number: self._convolve(
                params, inputs, groups[number], self._scratch[thread_index]
            ),
        )
        hidden = self._hidden[:samples]
        self._hidden_forward(params.w3, hidden)
        add_bias_relu(hidden, params.b3)
        return hidden

    def _convolve(
        self, weights: MnistCnnArrays, inputs: Floats, group: slice, scratch: _Scratch
    ) -> None:
        """Run a group of images through both convolutions."""
        count = group.stop - group.start
        inside = slice(_BORDER, _BORDER + SIDE)
        self._images[group, inside, inside, 0] = inputs[group].reshape(count, SIDE, SIDE)
        values1, values2 = scratch.values1[:count], scratch.values2[:count]
        pooled1, pooled2 = self._pooled1[group], self._pooled2[group]
        argmax1, argmax2 = self._argmax1[group], self._argmax2[group]
        convolve(self._windows1[group], weights.w1, weights.b1, values1, pooled1, argmax1)
        convolve_pooled(
            pooled1, self._packed_w2, weights.b2, values2, pooled2, argmax2, scratch.lists
        )

    def _hidden_forward(self, w3: Floats, hidden: Floats) -> None:
        """Write the product of the features with W3 to ``hidden``, block by block."""
        features = LayerInputs(self._pooled2[: len(hidden)].reshape(len(hidden), FEATURES))
        samples, threads = len(hidden), self._thread_pool.threads
        by_samples = samples >= _SAMPLES_MIN * threads
        parts = (
            split_range(samples, threads)
            if by_samples
            else split_range(HIDDEN, threads, _TILE_COLUMNS)
        )

        def forward_part(_thread_index: int, number: int) -> None:
            own, columns = (parts[number], _ALL) if by_samples else (_ALL, parts[number])
            out = hidden[own, columns]
            for block, rows in enumerate(_W3_ROWS):
                features.write_outputs((own, rows), w3[rows, columns], out, accumulate=block > 0)

        self._thread_pool.run(len(parts), forward_part)

    def _backward(
        self,
        weights: list[Floats],
        inputs: Floats,
        gradient: Floats,
        sums: list[Floats],
        ready: Callable[[int], None],
        *,
        accumulate: bool,
    ) -> None:
        params, grads, samples = MnistCnnArrays(*weights), MnistCnnArrays(*sums), len(inputs)
        relu_backward(gradient, self._hidden[:samples], grads.b3)
        self._input_gradient.set_gradient(gradient)
        pooled2_gradient = self._pooled2_gradient[:samples]
        features_gradient = pooled2_gradient.reshape(samples, FEATURES)
        features = LayerInputs(self._pooled2[:samples].reshape(samples, FEATURES))
        runs = _w3_runs(self._thread_pool.threads)

        def write(_thread_index: int, number: int) -> None:
            rows, _ = runs[number]
            features.write_gradient(rows, gradient, grads.w3, accumulate=accumulate)
            self._input_gradient.write_inputs(params.w3, rows, features_gradient)

        def on_done(number: int) -> None:
            _, bucket = runs[number]
            if bucket is not None:
                ready(bucket)

        self._thread_pool.run(len(runs), write, on_done)
        self._convolutions_backward(params, pooled2_gradient, grads, ready)

    def _convolutions_backward(
        self,
        weights: MnistCnnArrays,
        gradient: Floats,
        sums: MnistCnnArrays,
        ready: Callable[[int], None],
    ) -> None:
        """Backpropagate from the gradient of the second pooling's output, shape (n, 7, 7, 64)."""
        samples = len(gradient)
        argmax = self._argmax2[:samples]
        rows = (CHANNELS2, KERNEL, KERNEL * CHANNELS1)
        w2, w2_sums = weights.w2.reshape(rows), sums.w2.reshape(rows)
        # Use few filter tasks, because each reads all images. The image tasks balance the load.
        channels, groups = (
            split_range(CHANNELS2, self._thread_pool.threads),
            _groups(samples, self._thread_pool.threads),
        )

        def write(thread_index: int, number: int) -> None:
            scratch = self._scratch[thread_index]
            if number >= len(channels):
                self._images_backward(w2, gradient, groups[number - len(channels)], scratch)
                return
            if number == 0:
                add_bias_gradient(gradient, argmax, sums.b2)
            images = self._pooled1[:samples]
            add_weight_gradient(images, gradient, argmax, w2_sums, scratch.lists, channels[number])

        def on_done(number: int) -> None:
            if number == len(channels) - 1:
                ready(_W2_BUCKET)

        self._thread_pool.run(len(channels) + len(groups), write, on_done, threads_max=samples)
        for total, parts in ((sums.w1, self._w1_gradients), (sums.b1, self._b1_gradients)):
            flat = total.reshape(-1)
            own = parts[:samples].reshape(samples, 1, flat.size)
            sum_slots(flat, flat, own, 0, 0, flat.size, np.float32(1))
        ready(_W1_BUCKET)

    def _images_backward(
        self, w2: Floats, gradient: Floats, group: slice, scratch: _Scratch
    ) -> None:
        """Write the gradients of W1 and b1 for each image of a group."""
        count = group.stop - group.start
        pooled1_gradient, values1 = scratch.pooled1_gradient[:count], scratch.values1[:count]
        argmax1 = self._argmax1[group]
        write_image_gradient(
            w2, gradient[group], self._argmax2[group], pooled1_gradient, scratch.lists
        )
        write_gradients(
            self._wide_windows1[group],
            pooled1_gradient,
            argmax1,
            values1,
            self._w1_gradients[group],
            self._b1_gradients[group],
        )


@cache
def _groups(samples: int, threads: int) -> tuple[slice, ...]:
    """Split a batch into groups of images."""
    return tuple(split_guided(samples, threads, _GROUP_IMAGES))


@cache
def _w3_runs(threads: int) -> tuple[tuple[slice, int | None], ...]:
    """Split the blocks of W3 into row ranges; the last range of a block has the block's bucket."""
    runs: list[tuple[slice, int | None]] = []
    for block in range(_W3_BLOCKS):
        start, stop = _W3_ROWS[block].start, _W3_ROWS[block].stop
        remaining_rows = (_W3_BLOCKS - block) * W3_BLOCK_ROWS
        length = split_guided(remaining_rows, threads, W3_BLOCK_ROWS, _ROWS_MIN)[0].stop
        for part in split_range(W3_BLOCK_ROWS, W3_BLOCK_ROWS // length):
            rows = slice(start + part.start, start + part.stop)
            runs.append((rows, _W3_FIRST_BUCKET + block if rows.stop == stop else None))
    return tuple(runs)


def _padded_images(images: int, side: int, channels: int) -> Floats:
    """Allocate images with zero padding, which convolutions read and never write."""
    return aligned_floats(images, side + 2 * _BORDER, side + 2 * _BORDER, channels)


def _windows(images: Floats, positions: int, size: int) -> Floats:
    """View padded images as windows, shape (n, positions, positions, size, size * channels).

    The windows overlap, so the view must not be written.
    """
    image, line, pixel, _ = images.strides
    shape = (len(images), positions, positions, size, size * images.shape[3])
    return as_strided(images, shape, (image, line, pixel, line, images.itemsize))
