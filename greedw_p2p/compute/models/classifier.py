"""Base class of the built-in models: hidden layers, then a linear layer with softmax."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Generic

import numpy as np

from greedw_p2p.compute.models.layout import Layout
from greedw_p2p.compute.models.model import InputT_contra, Score
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.contraction import multiply
from greedw_p2p.kernels.softmax import Labels, softmax_cross_entropy
from greedw_p2p.kernels.transposition import transpose


class Classifier(ABC, Generic[InputT_contra]):
    """Implementation of :class:`greedw_p2p.compute.models.model.Model` without the hidden layers.

    The first two arrays of a layout are the output layer's weights, shape (hidden, classes), and
    its bias. They form the first bucket.
    """

    def __init__(
        self,
        layout: Layout,
        buckets: tuple[int, ...],
        *,
        accumulated: tuple[str, ...],
        bounds: Mapping[str, float],
        samples_max: int,
        gradient_layout: Layout | None = None,
    ) -> None:
        """Allocate the output layer's scratch memory.

        Args:
            layout: layout of the parameters.
            buckets: number of elements in each gradient bucket.
            accumulated: gradients that kernels accumulate into, so that they must be zeroed first;
                the others are overwritten.
            bounds: bound of the uniform initialization, by array name; other arrays start at zero.
            samples_max: maximum batch size.
            gradient_layout: layout of the gradients, if it differs from ``layout``.
        """
        self._layout = layout
        self._gradient_layout = gradient_layout or layout
        self._buckets = buckets
        self._accumulated = self._gradient_layout.with_padding(*accumulated)
        self._bounds = bounds
        self._samples_max = samples_max
        hidden, classes = layout.shape_of_first
        self._logits = aligned_floats(samples_max, classes)
        self._hidden_gradient = aligned_floats(samples_max, hidden)
        self._unused_bias_gradient = aligned_floats(classes)
        self._weights_by_class = aligned_floats(classes, hidden)
        self._sums_by_class = aligned_floats(classes, hidden)

    @property
    def buckets(self) -> tuple[int, ...]:
        """Number of elements in each bucket, in backward order."""
        return self._buckets

    @property
    def elements(self) -> int:
        """Number of elements in the parameter vector."""
        return self._layout.elements

    @property
    def samples_max(self) -> int:
        """Maximum batch size."""
        return self._samples_max

    def initial_parameters(self, seed: int, parameters: Floats) -> None:
        """Initialize the arrays in ``bounds`` uniformly, in that order, and zero the others."""
        random = np.random.default_rng(seed)
        parameters[...] = 0
        arrays = self._layout.named_views(parameters)
        for name, bound in self._bounds.items():
            arrays[name][...] = random.uniform(-bound, bound, arrays[name].shape)

    def gradient(
        self,
        parameters: Floats,
        inputs: InputT_contra,
        labels: Labels,
        gradient: Floats,
        *,
        ready: Callable[[int], None],
        accumulate: bool = False,
    ) -> Score:
        """Write the batch's summed gradient, or add it if ``accumulate`` is set.

        Args:
            parameters: flat vector in the model's layout.
            inputs: 1 to ``samples_max`` samples.
            labels: shape (n,).
            gradient: flat output vector.
            ready: called with each bucket's index, in order, as soon as its gradient is final.
            accumulate: whether ``gradient`` already holds the sum of other batches.
        """
        weights, sums = self._layout.views(parameters), self._gradient_layout.views(gradient)
        if not accumulate:
            for span in self._accumulated:
                gradient[span] = 0
        hidden = self._forward(weights, inputs, training=True)
        logits = self._logits_of(hidden, weights[0])
        score = Score(*softmax_cross_entropy(logits, weights[1], labels, sums[1]))
        # Compute the transposed product: with so few columns, FMA latency would limit the
        # throughput.
        if accumulate:
            transpose(sums[0], self._sums_by_class)
        multiply(logits.T, hidden, self._sums_by_class, accumulate=accumulate)
        transpose(self._sums_by_class, sums[0])
        ready(0)
        hidden_gradient = self._hidden_gradient[: len(labels)]
        transpose(weights[0], self._weights_by_class)
        multiply(logits, self._weights_by_class, hidden_gradient)
        self._backward(weights, inputs, hidden_gradient, sums, ready, accumulate=accumulate)
        return score

    def score(self, parameters: Floats, inputs: InputT_contra, labels: Labels) -> Score:
        """Evaluate a batch of 1 to ``samples_max`` samples without computing a gradient."""
        weights = self._layout.views(parameters)
        logits = self._logits_of(self._forward(weights, inputs, training=False), weights[0])
        return Score(*softmax_cross_entropy(logits, weights[1], labels, self._unused_bias_gradient))

    def classify(self, parameters: Floats, inputs: InputT_contra, count: int) -> Floats:
        """Return the class probabilities for a batch of ``count`` samples."""
        weights = self._layout.views(parameters)
        logits = self._logits_of(self._forward(weights, inputs, training=False), weights[0])
        assert len(logits) == count
        logits += weights[1]
        # These results need not be bit-identical across hosts, so numpy's exp is sufficient.
        exponentials = np.exp(logits - logits.max(axis=1, keepdims=True))
        exponentials /= exponentials.sum(axis=1, keepdims=True)
        return exponentials

    def _logits_of(self, hidden: Floats, weights: Floats) -> Floats:
        """Return hidden @ weights, in scratch memory."""
        logits = self._logits[: len(hidden)]
        multiply(hidden, weights, logits)
        return logits

    @abstractmethod
    def _forward(self, weights: list[Floats], inputs: InputT_contra, *, training: bool) -> Floats:
        """Return the last hidden layer's output, shape (n, hidden), in scratch memory."""

    @abstractmethod
    def _backward(
        self,
        weights: list[Floats],
        inputs: InputT_contra,
        gradient: Floats,
        sums: list[Floats],
        ready: Callable[[int], None],
        *,
        accumulate: bool,
    ) -> None:
        """Backpropagate the gradient of ``_forward``'s output into all buckets but the first."""
