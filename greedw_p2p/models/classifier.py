"""What all models here are: layers of their own, then a fully connected one with softmax."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Generic

import numpy as np

from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.contraction import multiply
from greedw_p2p.kernels.softmax import Labels, softmax_cross_entropy
from greedw_p2p.kernels.transposition import transpose
from greedw_p2p.models.layout import Layout
from greedw_p2p.models.model import InputT_contra, Score, is_there


class Classifier(ABC, Generic[InputT_contra]):
    """Implements :class:`greedw_p2p.models.model.Model` but for the hidden layers.

    The first two arrays of a layout are the last layer's weights, (hidden, classes), and its bias:
    they are the first bucket.
    """

    def __init__(
        self,
        layout: Layout,
        buckets: tuple[int, ...],
        *,
        added_to: tuple[str, ...],
        bounds: Mapping[str, float],
        samples_max: int,
        gradient_layout: Layout | None = None,
    ) -> None:
        """Allocate what the last layer needs.

        Args:
            layout: that of the parameters.
            buckets: elements of each bucket of a gradient.
            added_to: gradients that kernels only add to; the others are overwritten.
            bounds: by name, what initial parameters are uniformly within; the others are zero.
            samples_max: largest batch.
            gradient_layout: that of gradients, if it is another.
        """
        self._layout = layout
        self._gradient_layout = gradient_layout or layout
        self._buckets = buckets
        self._added_to = self._gradient_layout.with_padding(*added_to)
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
        """Elements of each bucket, in backward order."""
        return self._buckets

    @property
    def elements(self) -> int:
        """Elements of the parameters."""
        return self._layout.elements

    @property
    def samples_max(self) -> int:
        """Largest batch."""
        return self._samples_max

    def initial_parameters(self, seed: int, parameters: Floats) -> None:
        """Fill what has a bound with uniform numbers, in the order of the bounds; zero the rest."""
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
        needs: Callable[[int], None] = is_there,
        accumulate: bool = False,
    ) -> Score:
        """Write the sum of the batch's gradients, or add it if ``accumulate``.

        Args:
            parameters: flat, in the model's layout.
            inputs: 1 to ``samples_max`` samples.
            labels: shape (n,).
            gradient: flat.
            ready: called with each bucket's number, in order, as soon as it is final.
            needs: called with a bucket's number before its parameters are read.
            accumulate: whether ``gradient`` already holds the sum of other batches.
        """
        weights, sums = self._layout.views(parameters), self._gradient_layout.views(gradient)
        if not accumulate:
            for place in self._added_to:
                gradient[place] = 0
        hidden = self._forward(weights, inputs, needs, trains=True)
        needs(0)
        logits = self._logits_of(hidden, weights[0])
        score = Score(*softmax_cross_entropy(logits, weights[1], labels, sums[1]))
        # By classes: with so few columns, a product would wait for one sum after the other.
        if accumulate:
            transpose(sums[0], self._sums_by_class)
        multiply(logits.T, hidden, self._sums_by_class, adds=accumulate)
        transpose(self._sums_by_class, sums[0])
        ready(0)
        hidden_gradient = self._hidden_gradient[: len(labels)]
        transpose(weights[0], self._weights_by_class)
        multiply(logits, self._weights_by_class, hidden_gradient)
        self._backward(weights, inputs, hidden_gradient, sums, ready, adds=accumulate)
        return score

    def score(self, parameters: Floats, inputs: InputT_contra, labels: Labels) -> Score:
        """Score a batch of 1 to ``samples_max`` samples without a gradient."""
        weights = self._layout.views(parameters)
        logits = self._logits_of(self._forward(weights, inputs, is_there, trains=False), weights[0])
        return Score(*softmax_cross_entropy(logits, weights[1], labels, self._unused_bias_gradient))

    def classify(self, parameters: Floats, inputs: InputT_contra, count: int) -> Floats:
        """Return the probability of each class for a batch of so many samples."""
        weights = self._layout.views(parameters)
        logits = self._logits_of(self._forward(weights, inputs, is_there, trains=False), weights[0])
        assert len(logits) == count
        logits += weights[1]
        # Nobody compares these bits, so that numpy's exponential will do.
        exponentials = np.exp(logits - logits.max(axis=1, keepdims=True))
        probabilities: Floats = exponentials / exponentials.sum(axis=1, keepdims=True)
        return probabilities

    def _logits_of(self, hidden: Floats, weights: Floats) -> Floats:
        """Return hidden @ weights, in scratch memory."""
        logits = self._logits[: len(hidden)]
        multiply(hidden, weights, logits)
        return logits

    @abstractmethod
    def _forward(
        self,
        weights: list[Floats],
        inputs: InputT_contra,
        needs: Callable[[int], None],
        *,
        trains: bool,
    ) -> Floats:
        """Return the last hidden layer, shape (n, hidden), in scratch memory."""

    @abstractmethod
    def _backward(
        self,
        weights: list[Floats],
        inputs: InputT_contra,
        gradient: Floats,
        sums: list[Floats],
        ready: Callable[[int], None],
        *,
        adds: bool,
    ) -> None:
        """Go on from the gradient of what ``_forward`` returned, to all buckets from 1 on."""
