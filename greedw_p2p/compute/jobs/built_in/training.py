"""The training job for built-in models: mini-batch gradients, summed once per round."""

import math
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

import numpy as np

from greedw_p2p.compute.jobs.job import Gradient, JobLayout, StateArray, StateBytes
from greedw_p2p.compute.models.layout import Shapes
from greedw_p2p.compute.models.model import Model, Score
from greedw_p2p.compute.optim.optimizer import Step
from greedw_p2p.compute.optim.schedule import learning_rate_of
from greedw_p2p.data.permutation import EpochOrders
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import Floats, aligned_floats, padded
from greedw_p2p.kernels.pixels import Order
from greedw_p2p.kernels.softmax import Labels
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout
from greedw_p2p.reduction.parts import MetricSums

BLOCK_SAMPLES: Final = 512
"""Maximum samples per forward pass. It bounds the scratch memory for any batch size. A larger share
is summed block by block, at one addition per parameter and block."""


BatchT = TypeVar("BatchT")
"""The type of a batch of inputs to the job's model."""

BatchT_co = TypeVar("BatchT_co", covariant=True)


class Samples(Protocol[BatchT_co]):
    """A data set in its model's input format. Each call overwrites the previous batch."""

    def training_batch(self, round_number: int, block: Order) -> tuple[BatchT_co, Labels]:
        """Return the inputs and labels of the training samples ``block`` in a round."""
        ...

    def held_out(self, block: Order) -> tuple[BatchT_co, Labels]:
        """Return the inputs and labels of the held-out samples ``block``."""
        ...


class Update(Protocol):
    """An update rule that maps a state and a mean gradient to the next state."""

    @property
    def rows(self) -> int:
        """Number of vectors in a state. The first holds the parameters."""
        ...

    def apply(self, state: Floats, gradient: Floats, new_state: Floats, step: Step) -> None:
        """Write the state after a round. Both states have shape (rows, parameters)."""
        ...


def training_layout(buckets: tuple[int, ...], shapes: Shapes, slots: tuple[str, ...]) -> JobLayout:
    """Return the memory layout of a model's gradient, parameters and optimizer state."""
    parameters = sum(padded(math.prod(shape)) for _, shape in shapes)
    state_bytes = (1 + len(slots)) * parameters * ELEMENT_BYTES
    return JobLayout(BucketLayout(buckets), state_bytes)


def training_arrays(shapes: Shapes, slots: tuple[str, ...]) -> tuple[StateArray, ...]:
    """Return the arrays of a training state, given the model's array names and shapes.

    Parameters keep the model's names. Optimizer arrays get a prefix such as ``velocity.``.
    """
    arrays: list[StateArray] = []
    offset = 0
    for prefix in ("", *(f"{slot}." for slot in slots)):
        for name, shape in shapes:
            arrays.append(StateArray(prefix + name, shape, offset))
            offset += padded(math.prod(shape)) * ELEMENT_BYTES
    return tuple(arrays)


class TrainingJob(Generic[BatchT]):
    """A model with its optimizer and data. Implements :class:`greedw_p2p.compute.jobs.job.Job`.

    The state is the parameters followed by the optimizer state, in float32.
    """

    def __init__(
        self,
        spec: JobSpec,
        layout: JobLayout,
        model: Model[BatchT],
        samples: Samples[BatchT],
        update: Update,
        orders: EpochOrders,
    ) -> None:
        """Split computations into blocks of at most the model's maximum batch size."""
        self._spec = spec
        self._layout = layout
        self._model = model
        self._samples = samples
        self._update = update
        self._orders = orders
        self._block_size = min(BLOCK_SAMPLES, model.samples_max)
        self._held_out_order: Order = np.arange(spec.held_out, dtype=np.int64)

    @property
    def layout(self) -> JobLayout:
        """The sizes of the gradient and the state."""
        return self._layout

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache, by running on one sample."""
        state, new_state = self._empty_state(), self._empty_state()
        gradient = aligned_floats(self._layout.gradient.elements)
        self.compute(state, 0, 0, 1, gradient=gradient, ready=_ignore_bucket)
        self.apply(state, 0, gradient, new_state)
        self.evaluate(new_state, 0, min(1, self._spec.held_out))

    def initial_state(self, state: StateBytes) -> None:
        """Write the model's initial parameters and zero the optimizer state."""
        rows = self._rows_of(state)
        self._model.initial_parameters(self._spec.seed, rows[0])
        rows[1:] = 0

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Write the sum of the gradients over ``count`` samples from position ``start`` on."""
        order = self._orders.of(self._spec.epoch_of(round_number))
        assert 0 <= start <= start + count <= len(order)
        if count == 0:
            gradient[...] = 0
            for bucket in self._layout.gradient.send_order:
                ready(bucket)
            return MetricSums(0, 0.0, 0)
        parameters = self._rows_of(state)[0]
        scores: list[Score] = []
        for first, block in self._blocks(order[start : start + count]):
            is_last = first + len(block) == count
            inputs, labels = self._samples.training_batch(round_number, block)
            score = self._model.gradient(
                parameters,
                inputs,
                labels,
                gradient,
                ready=ready if is_last else _ignore_bucket,
                accumulate=first > 0,
            )
            scores.append(score)
        return _sum_scores(count, scores)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the state after one optimizer step with the mean gradient ``result``."""
        step = self._step_of(round_number)
        self._update.apply(self._rows_of(state), result, self._rows_of(new_state), step)

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples [start, start + count)."""
        assert 0 <= start <= start + count <= self._spec.held_out
        parameters = self._rows_of(state)[0]
        scores = [
            self._model.score(parameters, *self._samples.held_out(block))
            for _, block in self._blocks(self._held_out_order[start : start + count])
        ]
        return _sum_scores(count, scores)

    def _blocks(self, order: Order) -> list[tuple[int, Order]]:
        """Split ``order`` into blocks that the model accepts, each with its start position."""
        return [
            (first, order[first : first + self._block_size])
            for first in range(0, len(order), self._block_size)
        ]

    def _step_of(self, round_number: int) -> Step:
        """Return a round's optimizer step. In a resumed job, the earlier rounds count too."""
        return Step(round_number + 1, learning_rate_of(self._spec, round_number))

    def _rows_of(self, state: StateBytes) -> Floats:
        """View a state as rows: the parameters, then each optimizer vector."""
        assert state.shape == (self._layout.state_bytes,)
        return state.view(np.float32).reshape(self._update.rows, -1)

    def _empty_state(self) -> StateBytes:
        return aligned_floats(self._layout.state_bytes // ELEMENT_BYTES).view(np.uint8)


def _sum_scores(samples: int, scores: list[Score]) -> MetricSums:
    """Add up the blocks' scores, in order."""
    loss_sum = sum((score.loss_sum for score in scores), start=0.0)
    return MetricSums(samples, loss_sum, sum(score.correct for score in scores))


def _ignore_bucket(bucket: int) -> None:
    """Ignore a bucket that is not final yet or will not be sent."""
