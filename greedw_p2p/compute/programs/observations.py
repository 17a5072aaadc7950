"""The calls with which the analysis observes a program's loss, and their results."""

import math
from collections.abc import Collection, Hashable, Iterable, Mapping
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


class TraceEvidence(NamedTuple):
    """A place in a loss at which a trace may be inconclusive.

    A mask that selects under two samples, for example, cannot show whether their rows stay apart.
    """

    place: str
    is_conclusive: bool


class LossStructure:
    """The findings on the operations of a loss, which ``loss_trace.py`` adds for each group."""

    def __init__(self) -> None:
        self.samples = 0
        """The size of the group that is being traced."""

        self.has_label_mean = False
        """Whether a cross-entropy is a mean over labels that the job does not count."""

        self._obstacle = ""
        self._is_proved: Final = {"in any pass": False}
        """For each place with evidence, whether a conclusive trace has passed it."""

        self.reads_positions = False
        self.sizes: Final[dict[Hashable, set[frozenset[Hashable]]]] = {}
        """For each place that branches on sizes, those of each call (``padding_trace.py``)."""

    def add(self, obstacle: str, evidence: Collection[TraceEvidence]) -> None:
        """Add the result of a trace. Its ``obstacle`` counts only if it is conclusive."""
        is_conclusive = all(one.is_conclusive for one in evidence)
        for place in ("in any pass", *sorted(one.place for one in evidence)):
            self._is_proved[place] = self._is_proved.get(place, False) or is_conclusive
        self._obstacle = self._obstacle or (obstacle if is_conclusive else "")

    def obstacle(self, kind: LossKind) -> str:
        """Return why the traces do not prove that the parts of a batch add up, or ""."""
        if self._obstacle:
            return self._obstacle
        if places := [place for place, is_proved in self._is_proved.items() if not is_proved]:
            return f"the tested samples do not show that the loss keeps them apart {places[-1]}"
        # Only a mean is corrected for later samples with an ignored label (``unlabeled.py``).
        if self.has_label_mean and kind is not LossKind.MEAN:
            return "the loss scales a mean over labels, where it could take their sum"
        return ""

    @property
    def depends_on_padding(self) -> bool:
        """Whether the loss may take another branch at a padded length that was not traced."""
        return self.reads_positions or any(len(calls) > 1 for calls in self.sizes.values())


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
