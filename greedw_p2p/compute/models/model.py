"""Interface between a model and a training job."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, TypeVar

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.softmax import Labels

InputT_contra = TypeVar("InputT_contra", contravariant=True)
"""Type of a model's input batch."""


@dataclass(frozen=True, slots=True)
class Score:
    """Summed loss and number of correctly classified samples of a batch."""

    loss_sum: float
    correct: int


class Model(Protocol[InputT_contra]):
    """Forward and backward passes over a flat parameter vector, with private scratch memory.

    Parameters and gradients are stored as arrays in the order in which the backward pass produces
    the gradients, each aligned to a cache line. The padding between arrays is zero in both. The two
    layouts are equal except for an embedding, whose gradient has different rows or is absent.
    """

    @property
    def buckets(self) -> tuple[int, ...]:
        """Number of elements in each bucket, in backward order."""
        ...

    @property
    def elements(self) -> int:
        """Number of elements in the parameter vector."""
        ...

    @property
    def samples_max(self) -> int:
        """Maximum batch size; a larger one needs more scratch memory."""
        ...

    def initial_parameters(self, seed: int, parameters: Floats) -> None:
        """Fill ``parameters`` from a seed."""
        ...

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
        """Write the batch's summed gradient to ``gradient``, or add it if ``accumulate``.

        ``ready(bucket)`` is called for each bucket, in order, once its gradient is final.
        An exception from it aborts the computation and does not affect the next one.
        """
        ...

    def score(self, parameters: Floats, inputs: InputT_contra, labels: Labels) -> Score:
        """Evaluate a batch without computing a gradient."""
        ...

    def classify(self, parameters: Floats, inputs: InputT_contra, count: int) -> Floats:
        """Return the class probabilities of ``count`` samples, shape (count, classes)."""
        ...
