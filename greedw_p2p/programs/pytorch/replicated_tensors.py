"""Replication of the tensors that a program writes, and a guard for all other tensors.

Buffers, frozen parameters and trained parameters that ``loss()`` writes are part of the job's
state. Small buffers are included even if the trial run did not write them, since a later call may.
Other parameters and buffers must not be written by the program, which is checked in each round.
"""

import sys
from collections.abc import Iterable, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.programs import buffers
from greedw_p2p.programs.errors import ProgramError, UnsupportedError
from greedw_p2p.programs.pytorch.tensors import Role, Tensor, TensorSlot, are_same, floats_of, torch
from greedw_p2p.programs.pytorch.write_detection import DetectedWrites

BATCH_COUNTER: Final = "num_batches_tracked"
_STATISTICS: Final = {"running_mean", "running_var"}
"""Batch normalization statistics. They are always replicated, as the trial may bypass a layer."""

_UNWRITTEN_ELEMENTS_MAX: Final = 2**14
"""Budget, in elements, for buffers that the trial run did not write but that are sent in every
round.

A model that counts its steps may update a target network only periodically. Such a model's frozen
parameters are therefore sent too, unless they exceed both this budget and the size of the trained
parameters.
"""

_EXACT_INTEGER_MAX: Final = 2**24
"""float32 represents every integer up to this value."""

_SAMPLED_ELEMENTS: Final = 1024
"""Elements sampled per guarded tensor, to detect writes that bypass the version counter."""


def is_statistic(slot: TensorSlot) -> bool:
    """Return whether a tensor is a batch normalization buffer."""
    return slot.role is Role.BUFFER and (slot.key in _STATISTICS or slot.key == BATCH_COUNTER)


def replicated_slots(writes: DetectedWrites, trained: Sequence[TensorSlot]) -> list[TensorSlot]:
    """Return the tensors whose changes are sent in each round.

    Raises:
        ProgramError: the loss writes a tensor whose changes cannot be summed.
    """
    for slot in (slot for slot in writes.slots if slot in writes.written):
        if not slot.has_original_shape:
            raise _resize_error(slot)
        if slot.tensor.is_complex() or not (slot.tensor.is_floating_point() or _fits_float32(slot)):
            raise ProgramError(
                f"loss() writes to {slot.name}, whose values float32 cannot hold",
                hint="machines add up changes as float32: use floats, or integers up to 2**24",
            )
    replicated = writes.written | set(filter(is_statistic, writes.slots))
    has_counter = any(s.tensor.numel() == 1 and not is_statistic(s) for s in writes.written)
    has_counter |= bool(writes.unreplicated)
    budget = max(
        _UNWRITTEN_ELEMENTS_MAX, has_counter * sum(slot.tensor.numel() for slot in trained)
    )
    # A view of a trained parameter changes with it, and must not be set from the state.
    memory = {_memory_of(slot) for slot in trained}
    others = [
        slot
        for slot in writes.slots
        if slot.is_dense and not slot.tensor.requires_grad and _memory_of(slot) not in memory
        if slot not in replicated and slot.tensor.is_contiguous() and slot.tensor.numel()
    ]
    frozen = [slot for slot in others if slot.role is Role.PARAMETER]
    if has_counter and sum(slot.tensor.numel() for slot in frozen) <= budget:
        replicated |= set(filter(_fits_float32, frozen))
    for slot in sorted(others, key=lambda slot: slot.tensor.numel()):
        if slot.role is Role.BUFFER and slot.tensor.numel() <= budget and _fits_float32(slot):
            replicated.add(slot)
            budget -= slot.tensor.numel()
    return [slot for slot in writes.slots if slot in replicated]


def replicated_slots_0_2(writes: DetectedWrites) -> list[TensorSlot]:
    """Return the tensors that version 0.2.0 sent: the model's float buffers that had changed."""
    return [
        slot
        for slot in writes.slots
        if slot.role is Role.BUFFER and slot.is_in_model and slot.tensor.is_floating_point()
        if slot.key in _STATISTICS or slot in writes.changed
    ]


def _fits_float32(slot: TensorSlot) -> bool:
    """Return whether float32 holds a tensor's values exactly."""
    tensor = slot.tensor.detach()
    return not tensor.is_complex() and are_same(tensor.float().to(tensor.dtype), tensor)


def _memory_of(slot: TensorSlot) -> int:
    return int(slot.storage.untyped_storage().data_ptr())


def _resize_error(slot: TensorSlot) -> UnsupportedError:
    return UnsupportedError(
        f"loss() changes the shape of {slot.name}",
        hint="give it a fixed size; or register it with persistent=False, if it is only a cache",
    )


class ReplicatedTensor:
    """A tensor that is reset to the state before each micro-batch, and whose change is sent."""

    def __init__(self, slot: TensorSlot, *, is_expected: bool) -> None:
        """``is_expected`` is true if the trial run wrote the tensor."""
        self.slot: Final = slot
        self.initial: Final = buffers.encode_buffer(floats_of(slot.current))
        self._has_huge = buffers.has_huge(self.initial)
        self._is_float = bool(slot.tensor.is_floating_point())
        self._is_half = self._is_float and slot.tensor.element_size() < self.initial.itemsize
        self._expects_writes = is_expected or is_statistic(slot)
        self._has_warned = False
        is_simple = slot.storage.is_cpu and slot.storage.dtype in {torch.float32, torch.int64}
        self._view: NDArray[Any] | None = (
            slot.storage.numpy() if is_simple and not self._has_huge else None
        )
        """A numpy view, which is several times faster for small arrays. A model may have hundreds.
        """

    def set(self, stored: Floats) -> None:
        """Write the state's values into the tensor."""
        if self._view is not None and self.slot.is_original:
            self._view[...] = stored if self._is_float else np.rint(stored)
            return
        values = torch.from_numpy(buffers.decode_buffer(stored) if self._has_huge else stored)
        self.slot.set(values if self._is_float else values.round())

    def change(self, stored: Floats) -> Floats:
        """Return the update to send for the writes since ``set``.

        Raises:
            UnsupportedError: the tensor's shape has changed.
        """
        if self._view is not None and self.slot.is_original:
            values = self._view.astype(np.float32, copy=False)
        elif self.slot.has_original_shape:
            values = floats_of(self.slot.current)
        else:
            raise _resize_error(self.slot)
        if self._has_huge:
            change = buffers.change_of_huge(stored, values)
        elif self._is_half:  # the rounding in ``set`` is not a change
            rounded = floats_of(torch.from_numpy(stored).to(self.slot.tensor.dtype))
            change = np.where(values != rounded, values - stored, np.float32(0))
        else:
            change = values - (stored if self._is_float else np.rint(stored))
        if not self._expects_writes and change.any():
            self._warn(
                "although it did not on the first batch. From now on it changes by the mean of the"
                " changes in all micro-batches; --micro-batch as large as --batch gives a plain"
                " loop's result"
            )
        if not self._is_float and (abs(values) > _EXACT_INTEGER_MAX).any():
            self._warn("and its values have grown beyond 2**24: float32 rounds them from now on")
        return change

    def _warn(self, detail: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            sys.stderr.write(f"warning: loss() writes to {self.slot.name}, {detail}\n")


class WriteGuard:
    """Detects writes to tensors that are not replicated, which would make machines diverge."""

    def __init__(self, slots: Iterable[TensorSlot]) -> None:
        self._samples = {slot: _sample_of(slot) for slot in slots}
        self._references: dict[TensorSlot, tuple[object, bool, Tensor]] = {}
        self.accept_all()

    def accept(self, slot: TensorSlot) -> None:
        """Record a tensor's current values as the reference."""
        if (sample := self._samples.get(slot)) is not None:
            self._references[slot] = slot.version_stamp(), slot.tensor.requires_grad, sample.clone()

    def accept_all(self) -> None:
        """Record the current values of all tensors as the reference."""
        for slot in self._samples:
            self.accept(slot)

    def check(self) -> None:
        """Check that no tensor was written since its reference was recorded.

        Raises:
            UnsupportedError: a tensor was written or unfrozen.
        """
        for slot, (version_stamp, was_trained, sample) in self._references.items():
            if slot.version_stamp() != version_stamp or not are_same(sample, self._samples[slot]):
                raise UnsupportedError(
                    f"loss() writes to {slot.name}, although it did not on the first batch",
                    hint="write to it in every call, if only the same values:"
                    f" {slot.name.rpartition('.')[2]}.data.add_(0)",
                )
            if slot.tensor.requires_grad and not was_trained:
                raise UnsupportedError(
                    f"loss() unfreezes {slot.name}, which model() has frozen",
                    hint="leave it trainable in model(), and detach() its output until it is to be"
                    " trained",
                )


def _sample_of(slot: TensorSlot) -> Tensor:
    """Return a view of evenly spaced elements of a tensor."""
    if not slot.is_dense:
        return torch.empty(0)
    data = slot.storage.view(-1) if slot.storage.is_contiguous() else slot.storage
    return data[:: slot.storage.numel() // _SAMPLED_ELEMENTS | 1]
