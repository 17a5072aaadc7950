"""Selection of the tensors that are replicated because the program writes them.

Buffers, frozen parameters and trained parameters that ``loss()`` writes are part of the job's
state. Small buffers are included even if the dry run did not write them, since a later call may.
Other parameters and buffers must not be written by the program, which is checked in each round.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, UnsupportedError
from greedw_p2p.compute.pytorch.model.write_detection import DetectedWrites
from greedw_p2p.compute.pytorch.tensors import Role, TensorSlot, are_same, private_torch

BATCH_COUNTER: Final = "num_batches_tracked"
_STATISTICS: Final = {"running_mean", "running_var"}
"""Batch normalization statistics. They are always replicated, as the dry run may bypass a layer."""

_UNWRITTEN_ELEMENTS_MAX: Final = 2**14
"""Budget, in elements, for buffers that the dry run did not write but that are sent in every
round.

A model with a step counter may update a target network only periodically, so the dry run can miss
that write. Such a model's frozen parameters are therefore sent too, unless they exceed both this
budget and the size of the trained parameters.
"""


def is_statistic(slot: TensorSlot) -> bool:
    """Return whether a tensor is a batch normalization buffer."""
    return slot.role is Role.BUFFER and (slot.key in _STATISTICS or slot.key == BATCH_COUNTER)


def is_of_batch_norm(slot: TensorSlot) -> bool:
    """Return whether a tensor is a statistic of one of PyTorch's own batch normalization layers."""
    kind = private_torch.nn.modules.batchnorm._BatchNorm  # noqa: SLF001
    return is_statistic(slot) and isinstance(slot.owner, kind)


def is_normalization(module: object) -> bool:
    """Return whether a module is one of PyTorch's batch or instance normalization layers."""
    return isinstance(module, private_torch.nn.modules.batchnorm._NormBase)  # noqa: SLF001


def replicated_slots(writes: DetectedWrites, trained: Sequence[TensorSlot]) -> list[TensorSlot]:
    """Return the tensors whose changes are sent in each round.

    Raises:
        ProgramError: the loss writes a tensor whose changes cannot be summed.
    """
    for slot in (slot for slot in writes.slots if slot in writes.written):
        if not slot.has_original_shape:
            raise resize_error(slot)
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


def resize_error(slot: TensorSlot) -> UnsupportedError:
    """Return the error for a replicated tensor whose shape has changed."""
    return UnsupportedError(
        f"loss() changes the shape of {slot.name}",
        hint="give it a fixed size; or register it with persistent=False, if it is only a cache",
    )
