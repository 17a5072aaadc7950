"""The relation of a tensor to its batch, as ``batch_flow.py`` records it."""

from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final, NamedTuple

from greedw_p2p.compute.programs.observations import TraceEvidence
from greedw_p2p.compute.pytorch.model.sample_maps import SEVERAL, SampleMap, StorageMap
from greedw_p2p.compute.pytorch.tensors import Tensor


@dataclass(frozen=True, eq=False, slots=True)
class Count:
    """A number that depends on all samples. Two counts may differ later, even if they are equal.

    A cross-entropy that shows no sign of ignored labels is not ``is_masked``. ``unlabeled.py``
    handles its late ones.
    """

    value: float
    is_masked: bool = True


class Total(NamedTuple):
    """A sum: the number of each sample's terms, and their divisors, with None for no count."""

    terms: tuple[int, ...]
    divisors: frozenset[Count | None]


class ValueKind(IntEnum):
    """What the operators have shown about a tensor's values."""

    PLAIN = auto()
    POSITIONS = auto()
    DRAWN = auto()
    EDITED = auto()
    """Integers of several tensors, among which an ignored label may appear at any time."""

    UNWRITTEN = auto()
    """New memory. If it is read, then a kernel outside PyTorch has filled it."""

    UNKNOWN_ROWS = auto()


class BatchOrigin(NamedTuple):
    """How a storage was computed from the batch. Without ``samples``, it is independent of it."""

    samples: StorageMap | None = None
    content: ValueKind = ValueKind.PLAIN
    selection: Count | None = None
    """The number of rows, if a mask has selected them."""

    total: Total | None = None
    number: Count | None = None
    """The identity of a single number, in case it becomes a divisor."""

    obstacle: str = ""
    evidence: frozenset[TraceEvidence] = frozenset()

    @property
    def has_unknown_rows(self) -> bool:
        """Whether code without rules has written the storage."""
        return self.content in {ValueKind.UNKNOWN_ROWS, ValueKind.UNWRITTEN}

    @property
    def is_independent(self) -> bool:
        """Whether no element depends on the batch."""
        return self.samples is None and not self.obstacle and not self.has_unknown_rows


class MappedTensor(NamedTuple):
    """A tensor with its origin and its own map."""

    tensor: Tensor
    origin: BatchOrigin
    samples: SampleMap

    @property
    def total(self) -> Total | None:
        """The sum that its elements of several samples are, if it has any."""
        return self.origin.total if (self.samples == SEVERAL).any() else None


INDEPENDENT: Final = BatchOrigin()
