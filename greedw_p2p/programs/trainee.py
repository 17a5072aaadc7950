"""What a job needs of a framework: a model that computes gradients on the job's vectors."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final, Protocol

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.models.layout import Shapes
from greedw_p2p.programs.flat import ArrayPlace, Outgoing, TrainedArray
from greedw_p2p.programs.model_file import ModelFile
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.settings import LossKind
from greedw_p2p.programs.splitting import LossCall, Observation

FROZEN_TOLERANCE: Final = 1e-4
"""Weights of another revision differ by more, those of another kind of processor by far less."""

NOT_REPEATABLE: Final = (
    "the same samples gave another loss when they were computed again. State that loss() keeps"
    " belongs in the model, and random numbers should come from random, numpy.random or torch;"
    " otherwise each machine has its own"
)


@dataclass(frozen=True, slots=True)
class Scored:
    """Sums over some samples. ``weight`` is 0 unless the loss returns ``(sum, weight)``."""

    loss_sum: float
    correct: int = 0
    weight: float = 0.0


Observer = Callable[[Batch, int, LossCall], Observation]
"""Computes the loss and the gradient of a batch of so many samples, without training."""


class Trainee(Protocol):
    """A program's model. Arrays have numbers: ``buffers`` first, then ``trained``.

    What the program does wrong is raised as a ProgramError, and does not harm the next call.
    """

    @property
    def buffers(self) -> Shapes:
        """What the program may write itself, such as running statistics."""
        ...

    @property
    def trained(self) -> Sequence[TrainedArray]:
        """What is trained, in about the order in which backward produces the gradients."""
        ...

    @property
    def frozen(self) -> float:
        """A projection of the tensors that are not in the state; 0 without any.

        It is about the same where they differ in their last bits, as random ones do between kinds
        of processors.
        """
        ...

    @property
    def initial(self) -> Sequence[Floats]:
        """What the arrays began with."""
        ...

    @property
    def initialises(self) -> bool:
        """Whether the model has kept something from the samples that it was tried on."""
        ...

    @property
    def has_global_state(self) -> bool:
        """Whether training changes global variables, so that another model needs a new import."""
        ...

    @property
    def notes(self) -> Sequence[str]:
        """What the program's author may want to know."""
        ...

    @property
    def declared_kind(self) -> LossKind:
        """What the loss is by its form: a pair is ``(sum, weight)``, and one value a mean."""
        ...

    def set_loss_kind(self, kind: LossKind) -> None:
        """Set how the loss is scaled."""
        ...

    def use(
        self, arrays: Sequence[Floats], rounds: int, needs: Callable[[int], None] | None = None
    ) -> None:
        """Compute on these arrays from now on, which are never written.

        Args:
            arrays: in the order of their numbers.
            rounds: that were applied so far.
            needs: called with an array's number before it is read; None: all are there.
        """
        ...

    def collate(self, samples: list[object]) -> Batch:
        """Return a batch as the framework makes one, for programs that say nothing of it."""
        ...

    def rehearse(self, batch: Batch, seed: int) -> None:
        """Compute the loss of a batch as for a gradient, to see whether that can be done."""
        ...

    def gradient(
        self, batch: Batch, samples: int, seed: int, out: Outgoing, round_samples: int
    ) -> Scored:
        """Add a batch's part of the round's gradient to ``out``, and return its loss."""
        ...

    def score(self, batch: Batch, samples: int, seed: int) -> Scored:
        """Score held-out samples."""
        ...

    def observing(self) -> AbstractContextManager[Observer]:
        """Return a context for examining the loss. The initial state is in use after it."""
        ...

    def model_file(self, places: Sequence[ArrayPlace]) -> ModelFile:
        """Describe the model; ``places`` are those of its arrays in the state."""
        ...
