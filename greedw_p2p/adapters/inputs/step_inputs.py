"""Everything that a training step can read from the script's objects, and its changes.

A search from the model, the data set and the loss records each object, container and array. A
*direct* input is one whose name the step's own code reads, or a data set's array or long list. The
other inputs are mostly those of libraries, such as a dropout rate. Any change of an input counts as
a change of the training, except that of a framework's counter (``framework_counters.py``).

The search also finds the script's *unnamed* variables: the attributes of its own objects that the
step's code does not name, such as a list of validation losses, and everything inside them. They are
inputs only if the step turns out to use them (``step_guards.py``).
"""

import inspect
import sys
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from operator import is_
from types import CellType, FunctionType, ModuleType
from typing import Any, Final

from greedw_p2p.adapters.context.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SCALARS,
    is_a,
    memory_of,
    parts_of,
)
from greedw_p2p.adapters.context.own_code import ReadNames, is_own_module
from greedw_p2p.adapters.inputs.framework_counters import counters_of
from greedw_p2p.adapters.inputs.input_records import (
    DATA_ROOT,
    OPTIMIZER_ROOT,
    Input,
    InputChange,
    are_equal,
)
from greedw_p2p.adapters.inputs.input_rules import (
    MODULE_TABLES,
    NAMED_ONLY,
    class_of,
    is_compared,
    is_component,
    is_long,
    is_part,
    is_samples,
    is_searched,
    library_classes,
    unnamed_place,
)
from greedw_p2p.adapters.inputs.input_tables import InputTables
from greedw_p2p.pytorch.tensors import torch

_UNNAMED_DEPTH_MAX: Final = 3
_TABLES: Final[Any] = (dict, OrderedDict, set)


OBJECTS_MAX: Final = 200_000


_OPTIMIZER_STATE: Final = frozenset(
    {"_opt_called", "_step_count", "defaults", "param_groups", "state", "step"}
)
"""The attributes of the script's own optimizer that a job replicates, or that schedulers set."""


_LOGGED_VALUES: Final = frozenset({"callback_metrics", "logged_metrics", "progress_bar_metrics"})


_CLOCKS: Final = frozenset({"global_step", "epoch"})
"""The attributes of a ``TrainerState`` that members set themselves."""


class StepInputs:
    """The inputs that can be reached from some roots, and from the globals that a step reads."""

    def __init__(
        self, roots: Mapping[str, object], names: ReadNames, *, with_data: bool = True
    ) -> None:
        """Search the inputs. Each function of the script that is found adds to ``names``."""
        self.roots, self._names = roots, names
        self.inputs: list[Input] = []
        self._tables: Final = InputTables()
        self.is_complete = True
        """False if the search has ended after ``OBJECTS_MAX`` objects."""

        known = -1
        while known != len(names.functions):
            known = len(names.functions)
            if _LOGGED_VALUES & names.attributes:  # these are properties of Lightning's trainer
                names.attributes.add("_logger_connector")
            self.inputs = list(self._search())
        for found in self.inputs if with_data else ():
            if found.parts is None:
                found.record()

    def changes(self, *, is_thorough: bool = True) -> list[InputChange]:
        """Return the differences from the recorded values."""
        changes: list[InputChange] = []
        for found in self._tables.suspects(self.inputs):
            if found.parts is not None:
                changes += self._changed_parts(found, found.parts)
            elif found.has_changed(is_thorough=is_thorough):
                unnamed = () if found.unnamed is None else (found.unnamed,)
                changes.append(InputChange(found, MISSING, found.is_direct, unnamed))
        return changes

    def direct_numbers(self) -> Iterator[InputChange]:
        """Yield the numbers and flags that the step's own code reads, as if they had changed."""
        for found in self.inputs:
            if found.parts is not None and not is_a(found.value, CONTAINERS):
                for key in self._direct_keys(found, found.parts):
                    if type(found.parts.get(key)) in {bool, int, float}:
                        yield InputChange(found, key, is_direct=False)

    def changed_parts(self) -> list[InputChange]:
        """Return ``changes`` without those of data."""
        described = ((found, found.parts) for found in self.inputs if found.parts is not None)
        return [change for pair in described for change in self._changed_parts(*pair)]

    def accept(self, change: InputChange, *, forever: bool = False) -> None:
        """Take a change's new value as the expected one, or ignore that value from now on."""
        found = change.input
        if change.key is MISSING and forever:
            self.inputs = [other for other in self.inputs if other is not found]
        elif found.parts is None:
            found.record()
        elif change.key is MISSING:
            found.parts = parts_of(found.value)
        elif forever:
            found.keys = frozenset(found.parts if found.keys is None else found.keys) - {change.key}
        else:
            found.parts = {**found.parts, change.key: change.value()}

    def omit(self, tensors: Sequence[Any]) -> None:
        """Stop comparing the content of some tensors, and of their views."""
        omitted, memory = set(map(id, tensors)), set(map(memory_of, tensors)) - {0}
        self.inputs = [
            found
            for found in self.inputs
            if not is_a(found.value, torch.Tensor)
            or (id(found.value) not in omitted and memory_of(found.value) not in memory)
        ]

    def _changed_parts(self, found: Input, before: Mapping[Any, Any]) -> list[InputChange]:
        now = parts_of(found.value)
        is_same = len(now) == len(before) and all(map(is_, now.values(), before.values()))
        if is_same and (not is_a(found.value, dict | set) or now.keys() == before.keys()):
            return []
        keys = [
            key
            for key in ({**before, **now} if found.keys is None else found.keys)
            if not are_equal(before.get(key, MISSING), now.get(key, MISSING))
        ]
        if not keys:
            return []
        parts = {**before, **now}
        if not is_a(found.value, CONTAINERS):  # an attribute is direct regardless of the others
            parts = {key: parts[key] for key in (*keys, "__self__") if key in parts}
        direct = self._direct_keys(found, parts)
        counters = counters_of(class_of(found.value))
        places = {
            # A placeholder would hide that a variable has been deleted.
            key: unnamed_place(found, key) if key in now and key not in direct else found.unnamed
            for key in keys
            if key in direct or key not in counters
        }
        if not is_a(found.value, CONTAINERS):
            return [
                InputChange(found, key, key in direct, () if place is None else (place,))
                for key, place in places.items()
            ]
        unnamed = tuple(filter(None, places.values())) if all(places.values()) else ()
        is_direct = any(key in direct for key in keys)
        return [InputChange(found, MISSING, is_direct, unnamed)]

    def _direct_keys(self, found: Input, parts: Mapping[Any, Any]) -> set[Any]:
        value, names = found.value, self._names
        if is_a(value, ModuleType):
            return set(found.keys or ())
        if id(value) in names.layers:  # two samples may not show the effect of class weights
            return {key for key in parts if not key.startswith("_") and key != "training"}
        if not found.is_used:
            return set()
        named = {key for key, part in parts.items() if names.reads(key, part)}
        if is_a(value, dict):
            named |= names.constants & parts.keys()
        if found.path[-1] in MODULE_TABLES:
            return named
        if is_a(value, (*CONTAINERS, CellType, FunctionType)) or "__self__" in parts:
            # Without a constant key in the code, any item may be read.
            is_whole = not named or not is_a(value, dict)
            return (set(parts) if is_whole else named) if found.is_direct else set()
        if found.path[0] == DATA_ROOT:
            named |= {key for key, part in parts.items() if is_samples(part)}
        return named

    def _search(self) -> Iterator[Input]:
        pending = deque((Input((name,), root, True), 0) for name, root in self.roots.items())  # noqa: FBT003
        for name in sorted(self._names.globals):
            pending.append((Input((name,), sys.modules.get(name), False), 0))  # noqa: FBT003
        seen: dict[int, Input] = {}
        while pending and len(seen) < OBJECTS_MAX:
            found, depth = pending.popleft()
            value, earlier = found.value, seen.get(id(found.value))
            is_known = earlier is not None and _relevance(earlier) >= _relevance(found)
            # Most objects of a model are the empty tables of its modules' hooks.
            if earlier is None and _is_empty_table(found):
                found.parts, seen[id(value)] = {}, found
                yield found
                continue
            if is_known or not is_searched(found, self.roots.get(OPTIMIZER_ROOT)):
                continue
            is_new = earlier is None or (earlier.parts is None and not is_compared(earlier))
            if earlier is not None:  # the step reaches it by another path
                earlier.is_direct |= found.is_direct
                earlier.is_used |= found.is_used
                earlier.unnamed, found = found.unnamed, earlier
            seen[id(value)] = found
            if is_a(value, ARRAYS) or is_long(found):
                if is_new and is_compared(found):
                    yield found
                continue
            parts = found.parts = parts_of(value)
            found.keys = self._compared_keys(found, parts)
            if is_new:
                yield found
            pending.extend(self._children(found, parts, depth))
            pending.extend((one, 0) for one in self._code_of(found))
        self.is_complete = not pending

    def _children(
        self, found: Input, parts: Mapping[Any, Any], depth: int
    ) -> Iterator[tuple[Input, int]]:
        """Yield the parts that are searched, each with its depth below a module or a data set."""
        direct, counters = self._direct_keys(found, parts), counters_of(class_of(found.value))
        for key, part in parts.items():
            is_direct = key in direct
            if is_a(part, SCALARS) or not (found.keys is None or key in found.keys):
                continue
            unnamed = None if is_direct else unnamed_place(found, key)
            is_central = unnamed is None or key in MODULE_TABLES or is_component(part)
            if is_direct or (key not in counters and (is_central or depth < _UNNAMED_DEPTH_MAX)):
                is_used = is_direct or (found.is_used and is_part(found, key))
                child = Input((*found.path, key), part, is_direct, found.value, is_used, unnamed)
                yield child, 0 if is_central else depth + 1

    def _compared_keys(self, found: Input, parts: Mapping[Any, Any]) -> frozenset[Any] | None:
        value, names = found.value, self._names
        if is_a(value, torch.optim.Optimizer):
            keys = {*parts, *names.attributes} - _OPTIMIZER_STATE
            return frozenset(key for key in keys if not key.endswith("_hooks"))
        is_of_framework = bool(NAMED_ONLY & library_classes(class_of(value)))
        if not (is_of_framework or is_a(value, ModuleType | type)):
            return None
        named = {key for key, part in parts.items() if names.reads(key, part)}
        if is_a(value, ModuleType):
            read = names.globals.get(value.__name__, set())
            return frozenset(read | (named if found.is_direct else set()))
        return frozenset(named - _CLOCKS if is_of_framework else named)

    def _code_of(self, found: Input) -> Iterator[Input]:
        """Add a function's names, or yield the script's classes that define an object's methods."""
        value = found.value
        if is_a(value, FunctionType):
            if is_own_module(module := value.__globals__.get("__name__")):
                self._names.add(value.__code__, module)
        elif is_a(value, property | staticmethod | classmethod):
            function = getattr(value, "fget", None) or getattr(value, "__func__", None)
            yield Input((*found.path, "__func__"), function, found.is_direct)
        else:
            kind: type = value if is_a(value, type) else class_of(value)
            if found.path == (OPTIMIZER_ROOT,):  # no code of the loss names its step
                yield Input((*found.path, "step"), inspect.unwrap(value.__class__.step), True)  # noqa: FBT003
            for index, base in enumerate(kind.__mro__):
                if is_own_module(base.__module__):
                    yield Input((*found.path, ("__mro__", index)), base, True)  # noqa: FBT003


def _is_empty_table(found: Input) -> bool:
    is_table = class_of(found.value) in _TABLES
    return is_table and not found.value and is_a(found.holder, torch.nn.Module)


def _relevance(found: Input) -> tuple[bool, bool, bool]:
    return found.is_direct, found.unnamed is None, found.is_used
