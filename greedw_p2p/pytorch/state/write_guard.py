"""Detection of writes to tensors that are not replicated, which would make machines diverge."""

from collections.abc import Iterable, Iterator
from typing import Final

from greedw_p2p.errors import Cause
from greedw_p2p.program_errors import UnsupportedError
from greedw_p2p.pytorch.tensors import Tensor, TensorSlot, are_same, torch

_SAMPLED_ELEMENTS: Final = 1024
"""Elements sampled per guarded tensor, to detect writes that bypass the version counter."""


class WriteGuard:
    """Compares tensors with a reference: their version counters, and a sample of their elements."""

    def __init__(self, slots: Iterable[TensorSlot]) -> None:
        self._slots: Final = tuple(slots)
        self._groups: Final[dict[object, dict[TensorSlot, Tensor]]] = {}
        """Views of the sampled elements, grouped by device and dtype, so that a comparison needs
        one device synchronization per group."""

        for slot in self._slots:
            if slot.is_dense and slot.storage.numel():
                key = slot.storage.device, slot.storage.dtype
                self._groups.setdefault(key, {})[slot] = _sample_of(slot)
        self.accept()

    def accept(self) -> None:
        """Record the current values of all tensors as the reference."""
        self._stamps = [slot.version_stamp() for slot in self._slots]
        self._frozen = [slot for slot in self._slots if not slot.tensor.requires_grad]
        self._samples = [_joined(group) for group in self._groups.values()]

    def written(self) -> list[TensorSlot]:
        """Return the tensors that were written since the reference was recorded."""
        pairs = zip(self._slots, self._stamps, strict=True)
        stamped = (slot for slot, stamp in pairs if slot.version_stamp() != stamp)
        return list(dict.fromkeys((*stamped, *self._slots_with_changed_elements())))

    def check(self) -> None:
        """Check that ``loss()`` has written no tensor since the reference was recorded.

        Raises:
            UnsupportedError: a tensor was written or unfrozen.
        """
        for slot in self.written():
            raise UnsupportedError(
                f"loss() writes to {slot.name}, although it did not on the first batch",
                hint="write to it in every call, if only the same values:"
                f" {slot.name.rpartition('.')[2]}.data.add_(0)",
                cause=Cause.WROTE_TENSOR,
                subject=slot.name,
            )
        for slot in self._frozen:
            if slot.tensor.requires_grad:
                raise UnsupportedError(
                    f"loss() unfreezes {slot.name}, which model() has frozen",
                    hint="leave it trainable in model(), and detach() its output until it is to be"
                    " trained",
                    cause=Cause.UNFROZE_PARAMETER,
                    subject=slot.name,
                )

    def _slots_with_changed_elements(self) -> Iterator[TensorSlot]:
        for group, reference in zip(self._groups.values(), self._samples, strict=True):
            if not are_same(_joined(group), reference):
                parts = reference.split_with_sizes([sample.numel() for sample in group.values()])
                for (slot, sample), part in zip(group.items(), parts, strict=True):
                    if not are_same(sample.reshape(-1), part):
                        yield slot


def _sample_of(slot: TensorSlot) -> Tensor:
    """Return a view of evenly spaced elements of a tensor."""
    data = slot.storage.view(-1) if slot.storage.is_contiguous() else slot.storage
    return data[:: slot.storage.numel() // _SAMPLED_ELEMENTS | 1]


def _joined(group: dict[TensorSlot, Tensor]) -> Tensor:
    return torch.cat([one if one.ndim == 1 else one.reshape(-1) for one in group.values()])
