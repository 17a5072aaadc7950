"""The variables that schedulers reach but do not own (``scheduler_state.py``).

These are closures, globals, class attributes, and the attributes of objects such as the model. Only
the attributes that the schedulers' own code names are searched, so the search stays small.
"""

import io
import sys
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    MethodWrapperType,
    ModuleType,
)
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensor_watch import is_watched
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.inputs.input_records import Input, InputChange, Path, name_of
from greedw_p2p.scripts.inputs.input_rules import MODULE_TABLES, is_long
from greedw_p2p.scripts.loaders.plain_values import GENERATOR_TYPES
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SCALARS,
    are_equal,
    is_a,
    parts_of,
)
from greedw_p2p.scripts.recipes.optimization import Scheduler
from greedw_p2p.scripts.recipes.scheduler_state import is_owned_object, objects_of
from greedw_p2p.scripts.script_code.bytecode import instructions_of
from greedw_p2p.scripts.script_code.origins import class_of
from greedw_p2p.scripts.script_code.own_code import is_own_module

_ENTRY_POINTS: Final = ("get_lr", "_get_closed_form_lr", "__call__", "__getitem__")
_UNSEARCHED: Final[Any] = (*SCALARS, torch.nn.Parameter, torch.optim.Optimizer)
_WITHOUT_NAMES: Final[Any] = (
    *CONTAINERS,
    CellType,
    FunctionType,
    MappingProxyType,
    MethodType,
    partial,
)
"""Code uses the parts of these without naming them."""


def scheduler_roots(schedulers: Sequence[Scheduler]) -> dict[str, Scheduler]:
    """Return the schedulers by their names in paths and messages."""
    return {f"scheduler {n + 1}" if n else "the scheduler": s for n, s in enumerate(schedulers)}


class SchedulerVariables:
    """The values that some schedulers' variables had at one time."""

    def __init__(self, schedulers: Sequence[Scheduler], groups: Sequence[object]) -> None:
        """``groups`` are the parameter groups that the schedulers set, which are no variables."""
        self._groups: Final = groups
        self._roots: Final = scheduler_roots(schedulers)
        self._objects: Final = self._current_objects()
        self._code: Final = set[CodeType]()
        self._attributes: Final = set[str](_ENTRY_POINTS)
        self._globals: Final[dict[str, set[str]]] = {}
        self.strings: Final = set[str]()
        """The string constants of the schedulers' own code."""

        self.inputs: Final[list[Input]] = []
        self.streams: Final[list[Input]] = []
        """The iterators, open files and random number generators, whose positions no job gets."""

        known = -1
        while known != len(self._code):  # each new function names further attributes
            known = len(self._code)
            self._search()

    def changes(self) -> list[InputChange]:
        """Return the differences from the recorded values."""
        changes: list[InputChange] = []
        for found in self.inputs:
            changes += (InputChange(found, key, is_direct=True) for key in _changed_keys(found))
        return changes

    def changed_variable(self) -> str:
        """Return the name of a changed variable that the schedulers' code names, or else ""."""
        return next((one.name for one in self.changes() if self._is_named(one)), "")

    def _is_named(self, change: InputChange) -> bool:
        """A dict with a configuration may also hold unrelated values, such as the best loss."""
        if change.input.parts is None or not is_a(change.input.value, dict):
            return True
        names = self.strings | self._attributes
        return any(not is_a(key, str) or key in names for _, key in change.places())

    def replaced_object(self) -> str:
        """Return the name of an attribute that has got another object, or else ""."""
        known = set(map(id, self._objects.values()))
        for path, value in self._current_objects().items():
            before = self._objects.get(path)
            # A script that adds a parameter group repeats an item of the scheduler's lists.
            is_repeated = before is None and is_a(path[-1], int) and id(value) in known
            if not (is_repeated or are_equal(before, value)):
                return name_of(path)
        return ""

    def unstorable_object(self) -> str:
        """Return the name of an object whose state a restart would lack, or else ""."""
        iterators = (
            one for one in self.streams if not is_a(one.value, (io.IOBase, *GENERATOR_TYPES))
        )
        return next((name_of(one.path) for one in iterators), "") or self.replaced_object()

    def _current_objects(self) -> dict[Path, Any]:
        return {
            (name, *path): value
            for name, scheduler in self._roots.items()
            for path, value in (((), scheduler), *objects_of(scheduler))
        }

    def _search(self) -> None:
        self.inputs.clear()
        self.streams.clear()
        owned = {id(value) for value in self._objects.values() if is_owned_object(value)}
        pending = deque(self._objects.items())
        pending += (((name,), sys.modules.get(name)) for name in self._globals)
        seen = set(map(id, self._groups))
        while pending:
            path, value = pending.popleft()
            if id(value) in seen or not _is_searched(value):
                continue
            seen.add(id(value))
            pending += self._code_of(path, value)
            if id(value) not in owned:
                parts = self._record(Input(path, value, is_direct=True))
                pending += (((*path, key), part) for key, part in parts.items())

    def _record(self, found: Input) -> Mapping[Any, Any]:
        """Record a variable's value, and return the parts that are searched next."""
        value = found.value
        if is_a(value, (Iterator, *GENERATOR_TYPES)):
            self.streams.append(found)
            return {}
        if is_a(value, ARRAYS) or is_long(found):
            if not (found.is_large_array() or _is_outdated(value)):
                found.record()
                self.inputs.append(found)
            return {}
        parts = found.parts = parts_of(value)
        self.inputs.append(found)
        is_whole = is_a(value, _WITHOUT_NAMES) or is_owned_object(value)
        if is_whole and found.path[-1] not in MODULE_TABLES:
            return parts
        found.keys = self._named_keys(value)
        return {key: part for key, part in parts.items() if key in found.keys}

    def _named_keys(self, value: Any) -> frozenset[str]:  # noqa: ANN401
        if is_a(value, ModuleType):
            attributes = () if value.__name__ == "__main__" else self._attributes
            return frozenset({*self._globals.get(value.__name__, ()), *attributes})
        if is_a(value, type) and not issubclass(value, torch.nn.Module):
            return frozenset({*self._attributes, "step"})  # a model's step is a training step
        private = (f"_{name}" for name in self._attributes)  # behind a library's property
        return frozenset({*self._attributes, *private, "_modules", "_buffers"})

    def _code_of(self, path: Path, value: Any) -> Iterator[tuple[Path, Any]]:  # noqa: ANN401
        """Add a function's names, or yield the objects that hold a value's code."""
        if is_a(value, FunctionType):
            if is_own_module(module := value.__globals__.get("__name__")):
                self._add_names(value.__code__, module)
        elif is_a(value, property | staticmethod | classmethod):
            yield (*path, "__func__"), value.fget if is_a(value, property) else value.__func__
        elif is_a(value, BuiltinMethodType | MethodWrapperType):
            yield (*path, "__self__"), value.__self__
        else:
            kind: type = value if is_a(value, type) else class_of(value)
            yield from (((*path, ("__mro__", n)), base) for n, base in enumerate(kind.__mro__))

    def _add_names(self, code: CodeType, module: str) -> None:
        if code in self._code:
            return
        self._code.add(code)
        for instruction in instructions_of(code):
            if instruction.opname.endswith("_GLOBAL"):
                self._globals.setdefault(module, set()).add(instruction.argval)
            elif instruction.opname.endswith(("_ATTR", "_METHOD")):
                self._attributes.add(instruction.argval)
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                self._add_names(constant, module)
            elif isinstance(constant, str):
                self.strings.add(constant)
                if {"getattr", "setattr"} & {*code.co_names}:
                    self._attributes.add(constant)


def _is_searched(value: Any) -> bool:  # noqa: ANN401
    if is_a(value, ModuleType):
        return is_own_module(value.__name__)
    if is_a(value, type):
        return is_own_module(value.__module__)
    return not is_a(value, _UNSEARCHED)


def _is_outdated(value: Any) -> bool:  # noqa: ANN401
    """Return whether reading a tensor would count as the script's use of a job's state."""
    return is_a(value, torch.Tensor) and is_watched(value)


def _changed_keys(found: Input) -> list[Any]:
    """Return the keys of ``InputChange`` for a variable."""
    if found.parts is None:
        has_changed = not _is_outdated(found.value) and found.has_changed(is_thorough=False)
        return [MISSING] if has_changed else []
    before = found.parts
    now = parts_of(found.value)
    keys = before.keys() | now.keys() if found.keys is None else found.keys
    changed = [k for k in keys if not are_equal(before.get(k, MISSING), now.get(k, MISSING))]
    return [MISSING] if changed and is_a(found.value, CONTAINERS) else changed
