"""Detection of writes to tensors that are not replicated, which would make machines diverge."""

from collections.abc import Collection, Container, Iterable, Iterator
from typing import Final

from greedw_p2p.compute.program_errors import UnsupportedError
from greedw_p2p.compute.pytorch.tensors import Tensor, TensorSlot, are_same, torch
from greedw_p2p.errors import Cause

_SAMPLED_ELEMENTS: Final = 1024
"""Elements sampled per guarded tensor, to detect writes that bypass the version counter."""


class WriteGuard:
    """Finds writes to trained parameters between optimizer steps, and to other tensors at all."""

    def __init__(self, slots: Collection[TensorSlot], trained: Container[TensorSlot] = ()) -> None:
        self._trained: Final = _Reference(slot for slot in slots if slot in trained)
        self._constant: Final = _Reference(slot for slot in slots if slot not in trained)

    def accept(self) -> None:
        """Record the current values of all tensors as the reference."""
        self._trained.accept()
        self._constant.accept()

    def accept_step(self) -> None:
        """Record the trained parameters after an optimizer step, which may write nothing else."""
        self._trained.accept()

    def written(self) -> list[TensorSlot]:
        """Return the tensors that were written since the reference was recorded."""
        return self._trained.written() + self._constant.written()

    def check(self) -> None:
        """Check that no tensor was written since the reference was recorded.

        Raises:
            UnsupportedError: a tensor was written or unfrozen.
        """
        for slot in self.written():
            other = "" if slot in self._trained.slots else ", or optimizer() has written to it"
            raise UnsupportedError(
                f"loss() writes to {slot.name}, although it did not on the first batch{other}",
                hint="write to it in every call of loss(), if only the same values:"
                f" {slot.name.rpartition('.')[2]}.data.add_(0). Machines then share a batch only"
                " with --micro-batch N, which may change the result",
                cause=Cause.WROTE_TENSOR,
                subject=slot.name,
            )
        for slot in self._trained.frozen + self._constant.frozen:
            if slot.tensor.requires_grad:
                raise UnsupportedError(
                    f"loss() unfreezes {slot.name}, which model() has frozen",
                    hint="leave it trainable in model(), and detach() its output until it is to be"
                    " trained",
                    cause=Cause.UNFROZE_PARAMETER,
                    subject=slot.name,
                )


class _Reference:
    """Compares tensors with a reference: their version counters, and a sample of their elements."""

    def __init__(self, slots: Iterable[TensorSlot]) -> None:
        self.slots: Final = tuple(slots)
        self._groups: Final[dict[object, dict[TensorSlot, Tensor]]] = {}
        """Views of the sampled elements, grouped by device and dtype, so that a comparison needs
        one device synchronization per group."""

        for slot in self.slots:
            if slot.is_dense and slot.storage.numel():
                key = slot.storage.device, slot.storage.dtype
                self._groups.setdefault(key, {})[slot] = _sample_of(slot)
        self.accept()

    def accept(self) -> None:
        self._stamps = [slot.version_stamp() for slot in self.slots]
        self.frozen = [slot for slot in self.slots if not slot.tensor.requires_grad]
        self._samples = [_joined(group) for group in self._groups.values()]

    def written(self) -> list[TensorSlot]:
        pairs = zip(self.slots, self._stamps, strict=True)
        stamped = (slot for slot, stamp in pairs if slot.version_stamp() != stamp)
        return list(dict.fromkeys((*stamped, *self._slots_with_changed_elements())))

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
