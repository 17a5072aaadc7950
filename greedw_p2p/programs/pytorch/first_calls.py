"""Finds out what a program's ``loss()`` writes, by calling it a few times on one batch.

A write that is not repeated by the second call initialises the model, as in ActNorm or an observer
of quantization. Its result becomes part of the initial state, provided that the loss then repeats
the first call exactly. All other writes are undone, because round 1 makes them again.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from greedw_p2p.programs.given import attributes_of, is_mapping
from greedw_p2p.programs.program import Program
from greedw_p2p.programs.pytorch.tensors import (
    Module,
    Role,
    Slot,
    Tensor,
    are_same,
    intercepting,
    torch,
)

_COPIED_ELEMENTS: Final = 2**24
"""Frozen parameters are copied beforehand up to this size, or twice that of the trained ones."""

_NUMBERS_MAX: Final = 8
"""A list or dict up to this length is searched for counters."""

Call = Callable[[Callable[[], None]], float]
"""Computes the loss, calls its argument, runs the backward pass, and returns the loss."""


@dataclass(slots=True)
class Writes:
    """What was found. The tensors have their initial values afterwards."""

    slots: list[Slot]
    written: set[Slot] = field(default_factory=set[Slot])
    """Written by the loss, if only with the same values."""

    changed: set[Slot] = field(default_factory=set[Slot])
    """Those whose values the first call has changed."""

    in_backward: bool = False
    initialises: bool = False
    """Whether the model keeps something from its first batch."""

    counters: list[str] = field(default_factory=list[str])
    """Python numbers that change with each call."""

    is_repeatable: bool = True


def first_calls(
    program: Program, model: Module, collect: Callable[[], list[Slot]], call: Call
) -> Writes:
    """Call the loss two to four times.

    Args:
        program: the program.
        model: its model, which has not been called yet.
        collect: returns the program's tensors. A call may create or resize some.
        call: computes the loss of the same batch each time.
    """
    before = [slot for slot in collect() if slot.is_dense]
    original, variables = _originals(before), [dict(_variables(program, model))]
    first_loss, touched, in_backward = _observed(before, call)
    variables.append(dict(_variables(program, model)))
    slots, new = _merged(before, collect())
    dense = [slot for slot in slots if slot.is_dense]
    changed = {s for s in dense if s in original and not are_same(original[s], s.now.detach())}
    first = {s: s.now.detach().clone() for s in dense if s in touched | changed | new}
    second_loss, touched_again, _ = _observed(dense, call)
    variables.append(dict(_variables(program, model)))

    evolving = {s for s in first if s.has_its_shape and not are_same(first[s], s.now.detach())}
    written = {s for s in {*first, *touched_again} if s.role is not Role.ATTRIBUTE}
    written |= evolving - new
    writes = Writes(slots, written, changed, in_backward)
    writes.counters = [n for n, v in variables[2].items() if _has_counted(variables[1].get(n), v)]
    writes.initialises = any(slot.role is not Role.ATTRIBUTE for slot in new) or any(
        value is not variables[0].get(name) and value is variables[2].get(name)
        for name, value in variables[1].items()
    )
    writes.initialises |= any(s.role is Role.ATTRIBUTE for s in changed - touched_again - evolving)
    if not written:
        writes.is_repeatable = _is_close(first_loss, second_loss)
        return writes

    def put(kept: set[Slot]) -> None:
        for slot in written:
            source = first if slot in kept or slot not in original else original
            if slot in source and slot.has_its_shape:
                slot.set(source[slot])

    def mismatches(kept: set[Slot]) -> set[Slot] | None:
        """Return the tensors that a repetition of the first call misses; None if it is exact."""
        put(kept)
        loss = call(lambda: None)
        missed = {s for s in written & set(first) if not _are_close(first[s], s.now.detach())}
        return None if not missed and _is_close(loss, first_loss) else missed

    once = (changed & written) - evolving if math.isfinite(first_loss) else set[Slot]()
    missed = mismatches(once)
    if missed is not None and once and mismatches(set()) is None:
        once, missed = set[Slot](), None
    writes.is_repeatable = missed is None
    writes.initialises |= bool(once or missed)
    put(once | (missed or set()))
    return writes


def _originals(slots: list[Slot]) -> dict[Slot, Tensor]:
    """Copy the tensors, but not a large frozen model."""
    frozen = {s for s in slots if s.role is Role.PARAMETER and not s.tensor.requires_grad}
    trained = sum(slot.tensor.numel() for slot in slots if slot.tensor.requires_grad)
    is_large = sum(s.tensor.numel() for s in frozen) > max(_COPIED_ELEMENTS, 2 * trained)
    return {s: s.storage.clone() for s in slots if not (is_large and s in frozen)}


def _observed(slots: list[Slot], call: Call) -> tuple[float, set[Slot], bool]:
    """Return the loss of a call, the tensors that it wrote, and whether the backward pass did."""
    by_tensor = {id(slot.tensor): slot for slot in slots}
    aliases: list[tuple[Slot, Tensor]] = []

    def watch(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
        # ``tensor.data`` has its own version counter, which counts the writes through it.
        result = function(*args, **kwargs)
        if getattr(getattr(function, "__self__", None), "__name__", "") == "data" and args:
            slot = by_tensor.get(id(args[0])) or by_tensor.get(id(args[0]._base))  # noqa: SLF001
            if slot is not None and result is not None:
                aliases.append((slot, result))
        return result

    def count() -> list[object]:
        versions = [alias._version for _, alias in aliases if alias._version]  # noqa: SLF001
        buffers = (s.now for s in slots if s.role is Role.BUFFER and s.has_its_shape)
        sums = [repr(buffer.sum().item()) for buffer in buffers]  # batch_norm counts no write
        return [*(slot.mark() for slot in slots), *versions, *sums]

    marks, after_forward = [slot.mark() for slot in slots], list[object]()
    with intercepting(watch):
        loss = call(lambda: after_forward.extend(count()))
    touched = {slot for slot, mark in zip(slots, marks, strict=True) if slot.mark() != mark}
    touched |= {slot for slot, alias in aliases if alias._version}  # noqa: SLF001
    return loss, touched, count() != after_forward


def _merged(before: list[Slot], after: list[Slot]) -> tuple[list[Slot], set[Slot]]:
    """Return the tensors after the first call, and those of them that it created or resized."""
    known = {slot.name: slot for slot in before}
    slots, new = list[Slot](), set[Slot]()
    for slot in after:
        old = known.get(slot.name)
        is_replaced = old is not None and slot.role is Role.PARAMETER and old.now is not old.tensor
        if old is not None and old.has_its_shape and not is_replaced:
            slots.append(old)
        else:
            slots.append(slot)
            new |= {slot} if slot.is_dense else set()
    return slots, new


def _variables(program: Program, model: Module) -> Iterator[tuple[str, object]]:
    """Yield the numbers and arrays in the program's globals and in objects of its own classes."""
    named = [(name, value) for _, name, value in program.variables()]
    for prefix, root in [("model", model), *named]:
        is_module = isinstance(root, torch.nn.Module)
        for path, part in root.named_modules(prefix=prefix) if is_module else [(prefix, root)]:
            if program.is_own(type(part)):  # pyright: ignore[reportUnknownArgumentType]
                named += ((f"{path}.{key}", value) for key, value in attributes_of(part).items())
    for name, value in named:
        inside: Any = value
        if type(inside) in {list, dict} and len(inside) <= _NUMBERS_MAX:
            items: Any = inside.items() if is_mapping(inside) else enumerate(inside)
            yield from ((f"{name}[{key!r}]", v) for key, v in items if type(v) in {int, float})
        elif (
            isinstance(inside, int | float | np.ndarray | torch.Tensor) and ".training" not in name
        ):
            yield name, value


def _has_counted(before: object, after: object) -> bool:
    are_numbers = isinstance(before, int | float) and isinstance(after, int | float)
    return are_numbers and repr(before) != repr(after)


def _is_close(one: float, other: float) -> bool:
    return bool(np.isclose(one, other, rtol=1e-5, atol=0, equal_nan=True))


def _are_close(one: Tensor, other: Tensor) -> bool:
    if one.shape != other.shape:
        return False
    return bool(torch.allclose(one, other.to(one.dtype), rtol=1e-4, atol=1e-6, equal_nan=True))
