"""The calls with which the analysis observes a program's loss, and their results."""

import math
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import numpy as np

from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.description.program_settings import BatchSlicing, LossKind, ProgramOptions
from greedw_p2p.kernels.arrays import Floats

_OBSERVED_ELEMENTS: Final = 2**16
PERTURBATION: Final = 0.05
"""The noise's size, relative to the mean magnitude of a parameter's elements."""


@dataclass(frozen=True, slots=True)
class LossCall:
    """The settings for one call of the loss.

    If ``part`` is None, the call's random draws are recorded. Otherwise the call replays the
    recorded draws, and ``part`` is the position of its samples among the recorded ones.
    ``step_offset`` is added to the model's step counters. ``is_negated`` flips the signs of the
    parameters, and ``is_initial`` omits their perturbation. With ``is_forward_only``, the
    observation needs no gradient. A call that ``rerounds`` has other rounding errors. With a
    ``term`` of an earlier observation, the gradient is that of this term alone.
    """

    seed: int
    part: range | None = None
    step_offset: int = 0
    is_negated: bool = False
    is_initial: bool = False
    is_forward_only: bool = False
    rerounds: bool = False
    term: Hashable | None = None


class LossStructure:
    """The findings on the operations of a loss, which ``loss_trace.py`` adds for each group."""

    def __init__(self) -> None:
        self.samples = 0
        """The size of the group that is being traced."""

        self.has_other_count = False
        """Whether the loss depends on a count over the batch by which parts are not weighted."""

        self.has_several_terms = False
        self.has_uneven_labels = False
        self.uses_some_rows = False
        """Whether the loss uses the values of some samples in place of all."""

        self.reads_values = False
        """Whether code that can affect the loss has combined or read the batch's values."""

        self.has_library_read = False
        """Whether such a read is in library code that has not been reviewed."""

        self.has_varied: Final[dict[Hashable, bool]] = {}
        """For each place of such a read, whether the samples have ever differed in its values."""

        self.reads_positions = False
        self.sizes: Final[dict[Hashable, set[frozenset[Hashable]]]] = {}
        """For each place that branches on sizes, those of each call (``padding_trace.py``)."""

    @property
    def depends_on_padding(self) -> bool:
        """Whether the loss may take another branch at a padded length that was not traced."""
        return self.reads_positions or any(len(calls) > 1 for calls in self.sizes.values())

    @property
    def depends_on_batch(self) -> bool:
        """Whether later samples may show a dependence that the traced ones have not shown.

        If all samples had equally many labels, any term has passed as a mean over labels.
        """
        return self.has_other_count or (self.has_several_terms and not self.has_uneven_labels)


class TracedBatch(NamedTuple):
    """A batch for which the operations of the loss are traced.

    The trace follows its values if it ``is_group``, and its lengths if it ``has_padding``.
    """

    batch: Any
    structure: LossStructure
    is_group: bool = True
    has_padding: bool = False


@dataclass(frozen=True, slots=True)
class Observation:
    """The effect of one call of ``loss()`` and its backward pass.

    ``second_value`` is the second number that the loss returned, if any. ``gradient`` may be a
    fixed subset of the elements. ``writes`` has the values before and after the call of each tensor
    that the loss may write. ``tolerance`` is the relative rounding error of the arithmetic.
    """

    loss: float
    gradient: Floats
    second_value: float | None = None
    writes: Mapping[str, tuple[Floats, Floats]] = field(
        default_factory=dict[str, tuple[Floats, Floats]]
    )
    tolerance: float = 1e-3
    has_batch_norm: bool = False
    has_class_weights: bool = False
    has_extra_values: bool = False
    second_has_gradient: bool = False
    has_half_precision: bool = False
    terms: tuple[Hashable, ...] = ()
    """The additive terms of a script's loss, for a whole group."""

    has_draws: bool = False
    """Whether the call has drawn random numbers, which the parts of a group replay."""

    @property
    def is_finite(self) -> bool:
        """Whether the loss and the gradient are finite."""
        return math.isfinite(self.loss) and bool(np.isfinite(self.gradient).all())


@dataclass(slots=True)
class ObservedGroup:
    """A group of samples and its parts, whose observations a later comparison can reuse."""

    positions: range
    call: LossCall
    observations: dict[range, Observation] = field(default_factory=dict[range, Observation])
    headroom: float = 0.0
    """The ratio of the free memory to that of the group's passes."""


@dataclass(frozen=True, slots=True)
class SplitAnalysis:
    """Whether micro-batches give the same training step as the whole batch.

    ``obstacle`` is the reason why batches cannot be split, and ``uncertainty`` the reason why the
    result is uncertain. Each is empty if there is none.
    """

    kind: LossKind = LossKind.MEAN
    obstacle: str = ""
    uncertainty: str = ""
    has_ignored_values: bool = False
    """Whether the loss returns further values that are not a weight."""

    has_batch_norm: bool = False
    is_weighted_by_model: bool = False
    slicing: BatchSlicing | None = None
    samples_min: int = 1
    """The size of the smallest parts that have given the result of their group."""

    reads_values: bool = False
    """``LossStructure.reads_values`` for all groups."""

    last_group: ObservedGroup | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Inspection:
    """The analysis of a program for a job with ``options``, from which it derives its notes.

    ``batch`` and ``micro_batch`` are the sizes in effect, unless each machine chooses its own.
    ``can_normalize_parts`` is true if only batch normalization depends on the micro-batch size, and
    the batch is large enough for ``--fastest`` to split it.
    """

    options: ProgramOptions
    batch: int
    micro_batch: int
    has_flexible_micro_batch: bool
    splitting: SplitAnalysis
    layout: FlatLayout
    can_normalize_parts: bool


def observed_stride(elements: int) -> int:
    """Return the distance between the elements of a gradient that an observation keeps."""
    return elements // _OBSERVED_ELEMENTS | 1


def subsample(gradient: Floats) -> Floats:
    """Return the elements of an array's gradient that an observation keeps."""
    return gradient.ravel()[:: observed_stride(gradient.size)].copy()


def perturbed(parameters: Iterable[Floats]) -> list[Floats]:
    """Return the parameters with noise added. Zeros would hide terms of the gradient."""
    rng, found = np.random.default_rng(0), list[Floats]()
    for array in parameters:
        size = PERTURBATION * (float(np.abs(array).mean()) if array.any() else 1.0)
        found.append(
            np.asarray(array + size * rng.standard_normal(array.shape, np.float32), np.float32)
        )
    return found
