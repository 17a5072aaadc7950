"""The model backend interface: what inspection and evaluation need of a program's model."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Final, Protocol

from greedw_p2p.compute.models.layout import Shapes
from greedw_p2p.compute.programs.flat_layout import ArrayLocation, TrainedArray
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.observations import LossCall, Observation
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.description.program_settings import LossKind, WeightSummary

FROZEN_TOLERANCE: Final = 1e-4
"""Tolerance for ``WeightSummary.projection``. Weights of another model revision differ by
more than this value. Weights initialized on another kind of processor differ by far less."""

NOT_REPEATABLE_NOTE: Final = (
    "the same samples gave another loss when they were computed again. State that loss() keeps"
    " belongs in the model, and random numbers should come from random, numpy.random or torch;"
    " otherwise each machine has its own"
)


@dataclass(frozen=True, slots=True)
class BatchScore:
    """Sums over a set of samples. ``weight`` is 0 unless the loss returns ``(sum, weight)``."""

    loss_sum: float
    correct: int = 0
    weight: float = 0.0
    named: Mapping[str, tuple[float, float]] = field(default_factory=dict[str, tuple[float, float]])
    """The (sum, weight) of each value that ``metrics()`` returned."""


Observer = Callable[[Batch, int, LossCall], Observation]
"""Computes the loss and gradient of a batch, given its sample count, without training."""


class ModelBackend(Protocol):
    """A program's model in its framework. Arrays are indexed ``buffers`` first, then ``trained``.

    An error in the program is raised as a ProgramError and does not affect the next call.
    """

    @property
    def host(self) -> ProgramHost:
        """The resources of the process."""
        ...

    @property
    def buffers(self) -> Shapes:
        """The arrays that the program may write itself, such as running statistics."""
        ...

    @property
    def trained(self) -> Sequence[TrainedArray]:
        """The trained arrays, roughly in the order in which backward produces their gradients."""
        ...

    @property
    def frozen(self) -> WeightSummary:
        """A summary of the tensors that are not in the state.

        Machines compare it to check that they loaded the same frozen weights. It is insensitive to
        differences in the last bits, such as random initialization produces on different kinds of
        processors.
        """
        ...

    @property
    def initialises(self) -> bool:
        """Whether the model initialized itself from its dry-run samples."""
        ...

    @property
    def has_global_state(self) -> bool:
        """Whether training changes global variables, so a new model needs a fresh import."""
        ...

    @property
    def allows_any_size(self) -> bool:
        """Whether micro-batches change no state, except for batch normalization's statistics."""
        ...

    @property
    def has_loss_state(self) -> bool:
        """Whether the loss writes tensors or variables, or gives another result when repeated."""
        ...

    @property
    def notes(self) -> Sequence[str]:
        """Notes for the program's author."""
        ...

    @property
    def declared_kind(self) -> LossKind:
        """The loss kind by return type: a pair is ``(sum, weight)``, and one value a mean."""
        ...

    def set_loss_kind(self, kind: LossKind) -> None:
        """Set how the loss is scaled."""
        ...

    def reset(self) -> None:
        """Return to the state after the dry run, for another job."""
        ...

    def compiled_graphs(self) -> int:
        """Return the number of graphs so far. Each new shape of the inputs may add one."""
        ...

    def untouched_bytes(self, batch: int) -> int:
        """Return the estimated float32 bytes of the embedding rows that a batch does not use."""
        ...

    def collate(self, samples: list[object]) -> Batch:
        """Collate samples with the framework's default, for programs without ``collate()``."""
        ...

    def dry_run(self, batch: Batch, seed: int) -> None:
        """Compute the training loss of a batch as a dry run, to check that it works."""
        ...

    def influential_variable(self, batch: Batch, samples: int) -> str:
        """Return a Python variable that the loss changes and depends on; empty if there is none."""
        ...

    def score(self, batch: Batch, samples: int, seed: int) -> BatchScore:
        """Evaluate held-out samples."""
        ...

    def inspect_optimizer(self, steps: int, seed: int) -> tuple[int, str]:
        """Try the program's ``optimizer()``; return its state's size and ``averaging_obstacle``."""
        ...

    def observing(self) -> AbstractContextManager[Observer]:
        """Return a context for inspecting the loss. On exit, the initial state is restored."""
        ...

    def model_file(self, locations: Sequence[ArrayLocation]) -> ModelFile:
        """Describe the model. ``locations`` are the locations of its arrays in the state."""
        ...
