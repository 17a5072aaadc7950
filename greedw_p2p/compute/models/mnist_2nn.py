"""Mnist-2NN: 784 pixels, two hidden layers of 200 with ReLU, 10 classes; 199,210 parameters.

Source: H. B. McMahan et al., AISTATS 2017, where it is named MNIST 2NN.

The parameters are one flat vector in backward order, ``W3 b3 | W2 b2 | W1 rows | ... | W1 rows
b1``, where bars separate the buckets. Weights are stored as (inputs, outputs), so a block of rows
of W1 is contiguous and its gradient can be sent before the next block's is computed.

A phase with enough work runs on several threads, which write disjoint samples or rows
(:mod:`greedw_p2p.kernels.thread_pool`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.compute.models.classifier import Classifier
from greedw_p2p.compute.models.dense import InputGradient, LayerInputs
from greedw_p2p.compute.models.layout import Layout, Shapes
from greedw_p2p.kernels.arrays import Floats, aligned_floats, padded
from greedw_p2p.kernels.contraction import multiply
from greedw_p2p.kernels.relu import add_bias_relu, relu_backward
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_range, useful_threads

PIXELS: Final = 784
HIDDEN: Final = 200
CLASSES: Final = 10
PARAMETERS: Final = PIXELS * HIDDEN + HIDDEN + HIDDEN * HIDDEN + HIDDEN + HIDDEN * CLASSES + CLASSES

W1_BLOCK_ROWS: Final = 196
"""Rows of W1 per bucket (157 KB of gradient). The first of the four buckets is sent while the
others are computed."""

SAMPLES_MAX: Final = 512
"""Maximum batch size of one pass, which needs 2.5 MB of scratch memory."""

_TILE_ROWS: Final = 6
"""Rows are divided among threads in multiples of this tile size."""

_ALL: Final = slice(None)
_W1_BLOCKS: Final = PIXELS // W1_BLOCK_ROWS
_W1_BLOCK_ELEMENTS: Final = W1_BLOCK_ROWS * HIDDEN
_W2_BUCKET: Final = 1
_W1_FIRST_BUCKET: Final = 2

BUCKETS: Final = (
    HIDDEN * CLASSES + padded(CLASSES),
    HIDDEN * HIDDEN + padded(HIDDEN),
    *[_W1_BLOCK_ELEMENTS] * (_W1_BLOCKS - 1),
    _W1_BLOCK_ELEMENTS + padded(HIDDEN),
)
ELEMENTS: Final = sum(BUCKETS)

SHAPES: Final[Shapes] = (
    ("w3", (HIDDEN, CLASSES)),
    ("b3", (CLASSES,)),
    ("w2", (HIDDEN, HIDDEN)),
    ("b2", (HIDDEN,)),
    ("w1", (PIXELS, HIDDEN)),
    ("b1", (HIDDEN,)),
)
"""The model's arrays in flat-vector order, each padded to whole cache lines. Weights have shape
(inputs, outputs)."""

_LAYOUT: Final = Layout(SHAPES)
_ACCUMULATED: Final = ("b3", "b2", "b1")
_BOUNDS: Final = {"w1": (6 / PIXELS) ** 0.5, "w2": (6 / HIDDEN) ** 0.5, "w3": (6 / HIDDEN) ** 0.5}

assert _LAYOUT.elements == ELEMENTS
assert PIXELS % W1_BLOCK_ROWS == 0
assert all(elements == padded(elements) for elements in BUCKETS)
assert all(padded(n) == n for n in (HIDDEN * CLASSES, HIDDEN * HIDDEN, _W1_BLOCK_ELEMENTS))


@dataclass(frozen=True, slots=True)
class Mnist2nnArrays:
    """The model's arrays as views of a flat vector, in the shapes of ``SHAPES``."""

    w3: Floats
    b3: Floats
    w2: Floats
    b2: Floats
    w1: Floats
    b1: Floats


def arrays_of(vector: Floats) -> Mnist2nnArrays:
    """Return views of the model's arrays in a flat vector of ``ELEMENTS`` floats."""
    return Mnist2nnArrays(*_LAYOUT.views(vector))


class Mnist2NN(Classifier[Floats]):
    """Mnist-2NN with scratch memory for batches of up to ``samples_max`` samples.

    Inputs have shape (n, 784). Initial weights are uniform within +/- sqrt(6 / inputs).

    Source: K. He et al., ICCV 2015; this initialization preserves the variance across ReLU layers.
    """

    def __init__(self, samples_max: int = SAMPLES_MAX) -> None:
        super().__init__(
            _LAYOUT, BUCKETS, accumulated=_ACCUMULATED, bounds=_BOUNDS, samples_max=samples_max
        )
        self._hidden1 = aligned_floats(samples_max, HIDDEN)
        self._hidden2 = aligned_floats(samples_max, HIDDEN)
        self._hidden1_gradient = aligned_floats(samples_max, HIDDEN)
        self._input_gradient = InputGradient(samples_max, HIDDEN, HIDDEN)
        self._thread_pool = PROCESS_DEFAULTS.thread_pool

    def _forward(self, weights: list[Floats], inputs: Floats, *, training: bool) -> Floats:
        """Return the second hidden layer's output, shape (n, 200)."""
        del training
        params, samples = Mnist2nnArrays(*weights), len(inputs)
        assert inputs.shape == (samples, PIXELS)
        assert 1 <= samples <= self.samples_max
        hidden1, hidden2 = self._hidden1[:samples], self._hidden2[:samples]
        layer_inputs = LayerInputs(inputs)
        parts = split_range(
            samples, useful_threads(self._thread_pool, samples * PARAMETERS), _TILE_ROWS
        )

        def forward_rows(_thread_index: int, number: int) -> None:
            rows = parts[number]
            layer_inputs.write_outputs((rows, _ALL), params.w1, hidden1[rows])
            add_bias_relu(hidden1[rows], params.b1)
            multiply(hidden1[rows], params.w2, hidden2[rows])
            add_bias_relu(hidden2[rows], params.b2)

        self._thread_pool.run(len(parts), forward_rows)
        return hidden2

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
        params, grads, samples = Mnist2nnArrays(*weights), Mnist2nnArrays(*sums), len(inputs)
        hidden1, hidden1_gradient = self._hidden1[:samples], self._hidden1_gradient[:samples]
        relu_backward(gradient, self._hidden2[:samples], grads.b2)
        self._input_gradient.set_gradient(gradient)
        parts = split_range(
            HIDDEN, useful_threads(self._thread_pool, 2 * samples * params.w2.size), _TILE_ROWS
        )

        def write_w2(_thread_index: int, number: int) -> None:
            rows = parts[number]
            multiply(hidden1[:, rows].T, gradient, grads.w2[rows], accumulate=accumulate)
            self._input_gradient.write_inputs(params.w2, rows, hidden1_gradient)

        self._thread_pool.run(len(parts), write_w2)
        ready(_W2_BUCKET)
        relu_backward(hidden1_gradient, hidden1, grads.b1)
        self._w1_backward(inputs, hidden1_gradient, grads.w1, ready, accumulate=accumulate)

    def _w1_backward(
        self,
        inputs: Floats,
        gradient: Floats,
        sums: Floats,
        ready: Callable[[int], None],
        *,
        accumulate: bool,
    ) -> None:
        threads, layer_inputs = (
            useful_threads(self._thread_pool, len(inputs) * sums.size),
            LayerInputs(inputs),
        )
        parts = split_range(W1_BLOCK_ROWS, -(-threads // _W1_BLOCKS), _TILE_ROWS)

        def write(_thread_index: int, number: int) -> None:
            block, part = divmod(number, len(parts))
            first = block * W1_BLOCK_ROWS
            rows = slice(first + parts[part].start, first + parts[part].stop)
            layer_inputs.write_gradient(rows, gradient, sums, accumulate=accumulate)

        def on_done(number: int) -> None:
            block, part = divmod(number, len(parts))
            if part == len(parts) - 1:
                ready(_W1_FIRST_BUCKET + block)

        self._thread_pool.run(_W1_BLOCKS * len(parts), write, on_done, threads)
