"""Detection of the state that ``loss()`` writes, by calling it repeatedly on one batch.

A write that the second call does not repeat is a data-dependent initialization, as in ActNorm or a
quantization observer. Its result becomes part of the initial state, provided that the loss then
reproduces the first call exactly. All other writes are undone, because the first round repeats
them.
"""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.pytorch.summaries import checksum
from greedw_p2p.compute.pytorch.tensors import (
    Module,
    Role,
    Tensor,
    TensorSlot,
    are_same,
    flatten_arguments,
    intercepting,
    torch,
)
from greedw_p2p.compute.pytorch.variables import variables_of

_BACKUP_ELEMENTS_MAX: Final = 2**24
"""Frozen parameters are backed up if they have at most this many elements, or at most twice as many
as the trained ones."""

_LIST_ITEM: Final = re.compile(r"\[\d+\]")
_OVERWRITES: Final = {"copy_", "fill_", "zero_", "normal_", "uniform_", "__set__"}
_CONVERSIONS: Final = {"item", "tolist", "numpy", "__bool__", "__float__", "__int__", "__index__"}

LossRunner = Callable[[Callable[[], None]], float]
"""Computes the loss, calls the given callback, runs the backward pass, and returns the loss."""


@dataclass(slots=True)
class DetectedWrites:
    """The result of ``detect_writes``, which leaves the tensors at their initial values."""

    slots: list[TensorSlot]
    written: set[TensorSlot] = field(default_factory=set[TensorSlot])
    """Tensors that the loss writes, even if their values do not change."""

    changed: set[TensorSlot] = field(default_factory=set[TensorSlot])
    """Tensors whose values the first call changed."""

    in_backward: bool = False
    initialises: bool = False
    """Whether the model initializes itself from its first batch."""

    set_once: dict[str, Any] = field(default_factory=dict[str, Any])
    """Variables that the first call set and the second left unchanged, by name."""

    pre_saturation_values: dict[TensorSlot, Tensor] = field(
        default_factory=dict[TensorSlot, Tensor]
    )
    """Original values of tensors that the first call changed and the second rewrote with the same
    values, such as a running maximum."""

    step_counters: set[TensorSlot] = field(default_factory=set[TensorSlot])
    """Step counters: scalar tensors that each call increments by 1."""

    unreplicated: list[str] = field(default_factory=list[str])
    """Names of state that changes with each call but cannot be replicated, such as Python numbers.
    """

    is_repeatable: bool = True


def detect_writes(
    program: Program,
    model: Module,
    initial: list[TensorSlot],
    collect: Callable[[], list[TensorSlot]],
    call: LossRunner,
    samples: int,
) -> DetectedWrites:
    """Call the loss up to four times and classify the tensors that it writes.

    Args:
        program: the program.
        model: the program's model, which has not been called yet.
        initial: the program's tensors.
        collect: returns them again. A call of the loss may create or resize some.
        call: computes the loss of the same batch each time.
        samples: the size of that batch.
    """
    before = [slot for slot in initial if slot.is_dense]
    backups, values = _back_up(before), [_program_values(program, model)]
    checksums = {slot: checksum(slot.storage) for slot in backups}
    first_call = _trace_call(before, call)
    values.append(_program_values(program, model))
    slots, new = _merge_slots(before, collect())
    dense = [slot for slot in slots if slot.is_dense]
    changed = {s for s in dense if s in backups and checksum(s.current) != checksums[s]}
    after_first_call = {
        s: s.current.detach().clone() for s in dense if s in first_call.touched | changed | new
    }
    is_unchanged = values[0].keys() == values[1].keys() and all(
        one is values[1][name] for name, one in values[0].items()
    )
    if is_unchanged and not (after_first_call or program.creates_models):
        return DetectedWrites(slots)  # a script's own checks have already repeated its loss
    second_call, first_loss = _trace_call(dense, call), first_call.loss
    values.append(_program_values(program, model))

    evolving = {s for s in after_first_call if not _is_unchanged(s, after_first_call[s])}
    touched = {*second_call.touched, *evolving}
    # An attribute whose old value is never read is scratch memory.
    updated = {s for s in touched & second_call.read if s.role is Role.ATTRIBUTE}
    per_sample = {s for s in updated & new if samples in s.storage.shape}
    per_sample |= {s for s in updated if not s.has_original_shape}
    written = {s for s in {*after_first_call, *touched} if s.role is not Role.ATTRIBUTE} | (
        updated - per_sample
    )
    writes = DetectedWrites(slots, written, changed, first_call.in_backward)
    writes.step_counters = {
        s for s in evolving & written if _is_step_counter(after_first_call[s], s.current)
    }
    writes.unreplicated = [
        n for n, v in values[2].items() if _has_number_changed(values[1].get(n), v)
    ]
    writes.unreplicated += (slot.name for slot in slots if slot in per_sample)
    writes.set_once = {
        name: value
        for name, value in values[1].items()
        if value is not values[0].get(name) and value is values[2].get(name)
        if name in values[0]
        or not _LIST_ITEM.search(name)  # ignore items appended to a growing list
    } | {s.name: s.current for s in changed - touched if s.role is Role.ATTRIBUTE}
    writes.initialises = bool(writes.set_once) or any(
        slot.role is not Role.ATTRIBUTE or slot in written for slot in new
    )
    if not written:
        writes.is_repeatable = _is_close(first_loss, second_call.loss)
        return writes

    def restore(kept: set[TensorSlot]) -> None:
        for slot in written:
            source = after_first_call if slot in kept or slot not in backups else backups
            if slot in source and slot.has_original_shape:
                slot.set(source[slot])

    def mismatches(kept: set[TensorSlot]) -> set[TensorSlot] | None:
        """Replay the first call and return the tensors that differ.

        Return None if the loss and all tensors match.
        """
        restore(kept)
        loss = call(lambda: None)
        mismatched = {
            s
            for s in written & set(after_first_call)
            if not _are_close(after_first_call[s], s.current.detach())
        }
        return None if not mismatched and _is_close(loss, first_loss) else mismatched

    # A script's model has already initialized itself, from a whole batch.
    may_initialize = program.creates_models and math.isfinite(first_loss)
    initialized = (changed & written) - evolving if may_initialize else set[TensorSlot]()
    mismatched = mismatches(initialized)
    if mismatched is not None and initialized and mismatches(set()) is None:
        initialized, mismatched = set[TensorSlot](), None
    writes.is_repeatable = mismatched is None
    writes.initialises |= bool(initialized or mismatched)
    rewritten = (s for s in initialized & second_call.touched if not s.tensor.requires_grad)
    writes.pre_saturation_values = {slot: backups[slot] for slot in rewritten}
    restore(initialized | (mismatched or set()))
    return writes


def _back_up(slots: list[TensorSlot]) -> dict[TensorSlot, Tensor]:
    """Back up the tensors on the host, except the parameters of a large frozen model."""
    frozen = {s for s in slots if s.role is Role.PARAMETER and not s.tensor.requires_grad}
    trained = sum(slot.tensor.numel() for slot in slots if slot.tensor.requires_grad)
    is_large = sum(s.tensor.numel() for s in frozen) > max(_BACKUP_ELEMENTS_MAX, 2 * trained)
    return {s: s.storage.to("cpu", copy=True) for s in slots if not (is_large and s in frozen)}


@dataclass(frozen=True, slots=True)
class _CallTrace:
    """The tensors that one call wrote, and those that it read before overwriting them."""

    loss: float
    touched: set[TensorSlot]
    read: set[TensorSlot]
    in_backward: bool


def _trace_call(slots: list[TensorSlot], call: LossRunner) -> _CallTrace:
    by_tensor = {id(slot.current): (slot, slot.current) for slot in slots}
    aliases: list[tuple[TensorSlot, Tensor]] = []
    is_read: dict[TensorSlot, bool] = {}

    def watch(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        result, name = function(*args, **kwargs), getattr(function, "__name__", "")
        if name == "__get__" and function.__self__.__name__ == "data":
            # ``tensor.data`` has its own version counter, which counts the writes made through it.
            if known := by_tensor.get(id(args[0])) or by_tensor.get(id(args[0]._base)):  # noqa: SLF001
                aliases.append((known[0], result))
                by_tensor[id(result)] = known[0], result
        elif isinstance(result, torch.Tensor | list | tuple | None) or name in _CONVERSIONS:
            for position, value in enumerate(flatten_arguments((args, kwargs))):
                is_metadata = name in {"__get__", "size"} and not isinstance(result, torch.Tensor)
                if id(value) in by_tensor and not is_metadata:
                    is_read.setdefault(
                        by_tensor[id(value)][0], position > 0 or name not in _OVERWRITES
                    )
        return result

    def snapshot() -> list[object]:
        versions = [alias._version for _, alias in aliases if alias._version]  # noqa: SLF001
        buffers = (s.current for s in slots if s.role is Role.BUFFER and s.has_original_shape)
        sums = [
            repr(buffer.sum().item()) for buffer in buffers
        ]  # batch_norm does not bump versions
        return [*(slot.version_stamp() for slot in slots), *versions, *sums]

    version_stamps, after_forward = [slot.version_stamp() for slot in slots], list[object]()
    with intercepting(watch):
        loss = call(lambda: after_forward.extend(snapshot()))
    touched = {
        slot
        for slot, version_stamp in zip(slots, version_stamps, strict=True)
        if slot.version_stamp() != version_stamp
    }
    touched |= {slot for slot, alias in aliases if alias._version}  # noqa: SLF001
    read = {slot for slot, was_read in is_read.items() if was_read}
    return _CallTrace(loss, touched, read, snapshot() != after_forward)


def _merge_slots(
    before: list[TensorSlot], after: list[TensorSlot]
) -> tuple[list[TensorSlot], set[TensorSlot]]:
    """Return the tensors after the first call, and the subset that it created or resized."""
    known = {slot.name: slot for slot in before}
    slots, new = list[TensorSlot](), set[TensorSlot]()
    for slot in after:
        old = known.get(slot.name)
        is_replaced = (
            old is not None and slot.role is Role.PARAMETER and old.current is not old.tensor
        )
        if old is not None and old.has_original_shape and not is_replaced:
            slots.append(old)
        else:
            slots.append(slot)
            new |= {slot} if slot.is_dense else set()
    return slots, new


def _program_values(program: Program, model: Module) -> dict[str, object]:
    """Return the numbers and arrays in the variables that the program itself defines."""
    kinds = int, float, np.ndarray, torch.Tensor
    own = (variable for variable in variables_of(program, model) if variable.is_own)
    return {v.name: v.value for v in own if issubclass(type(v.value), kinds)}


def _is_unchanged(slot: TensorSlot, values: Tensor) -> bool:
    current = slot.current
    return torch.is_tensor(current) and are_same(values, current.detach().to(values.device))


def _is_step_counter(before: Tensor, after: Tensor) -> bool:
    return bool(before.numel() == after.numel() == 1 and after.item() - before.item() == 1)


def _has_number_changed(before: object, after: object) -> bool:
    are_numbers = isinstance(before, int | float) and isinstance(after, int | float)
    return are_numbers and repr(before) != repr(after)


def _is_close(one: float, other: float) -> bool:
    return bool(np.isclose(one, other, rtol=1e-5, atol=0, equal_nan=True))


def _are_close(one: Tensor, other: Tensor) -> bool:
    if one.shape != other.shape:
        return False
    return bool(torch.allclose(one, other.to(one.dtype), rtol=1e-4, atol=1e-6, equal_nan=True))
