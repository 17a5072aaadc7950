"""Everything that a training step can read from the script's objects, and its changes.

A search from the model, the data set and the loss records each object, container and array. A
*direct* input is one whose name the step's own code reads, or a data set's array or long list. The
other inputs are mostly those of libraries, such as a dropout rate. Any change of an input counts as
a change of the training, except that of a framework's counter (``framework_counters.py``).

The search also finds the script's *unnamed* variables: the attributes of its own objects that the
step's code does not name, such as a list of validation losses, and everything inside them. They are
inputs only if the step turns out to use them (``guards.py``).
"""

import inspect
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from operator import is_
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from greedw_p2p.adapters.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SCALARS,
    copy_content,
    digest_of,
    is_a,
    memory_of,
    parts_of,
    set_content,
    set_part,
    table_reader,
    version_of,
)
from greedw_p2p.adapters.framework_counters import counters_of, is_private_to_trainer
from greedw_p2p.adapters.own_code import ReadNames, is_own_module
from greedw_p2p.adapters.placeholders import Place
from greedw_p2p.pytorch.tensor_watch import is_watched
from greedw_p2p.pytorch.tensors import torch
from greedw_p2p.shipping.file_access import GREEDW_MODULES

Path = tuple[Any, ...]
"""The name of a root or of a module, and the keys that lead from there to a value."""

DATA_ROOT: Final = "the data set"
MODEL_ROOT: Final = "the model"
COLLATE_ROOT: Final = "collate_fn"
OPTIMIZER_ROOT: Final = "the optimizer"

_SEARCHED_ITEMS_MAX: Final = 256
"""A longer container is data, and is compared as a whole."""

_SEARCHED_TENSORS_MAX: Final = 4096
"""The limit for a container of tensors outside the data set, such as a copy of the weights."""

_SCANNED_ITEMS_MAX: Final = 2**16
"""The items of a shorter container are compared by identity in every step."""

_DATA_ITEMS_MIN: Final = 16
_TINY_ELEMENTS_MAX: Final = 256
"""A smaller tensor is hashed in every step, because a write through ``data`` has no version."""

_SMALL_BYTES_MAX: Final = 2**20
"""A smaller array is copied, so that a change can be undone, and is compared in every step."""

_UNNAMED_DEPTH_MAX: Final = 3
OBJECTS_MAX: Final = 200_000

_UNSEARCHED: Final = frozenset({
    "accelerate.Accelerator", "lightning.Logger", "lightning_fabric.Logger", "logging.Logger",
    "numpy.Generator", "numpy.RandomState", "random.Random", "threading.Thread", "torch.DataLoader",
    "torch.Generator", "torch.Optimizer", "torchmetrics.Metric",
    "transformers.TrainerControl",
})  # fmt: skip
"""Classes whose state is not an input of a step, or has its own guard, with their packages."""

_OPTIMIZER_STATE: Final = frozenset(
    {"_opt_called", "_step_count", "defaults", "param_groups", "state", "step"}
)
"""The attributes of the script's own optimizer that a job replicates, or that schedulers set."""

_PASSIVE_CLASSES: Final = frozenset({
    "ABC", "CheckpointHooks", "DataHooks", "Dataset", "Generic", "HyperparametersMixin",
    "LightningDataModule", "LightningModule", "ModelHooks", "Module", "Namespace",
    "SimpleNamespace", "_AttributeHolder", "_DeviceDtypeModuleMixin", "object",
})  # fmt: skip
"""Classes of libraries whose methods read none of the attributes that a script adds."""

_NAMED_ONLY: Final = frozenset({
    "lightning.Trainer", "lightning.TrainerState", "lightning._LoggerConnector",
    "pytorch_lightning.Trainer", "pytorch_lightning.TrainerState",
    "pytorch_lightning._LoggerConnector", "transformers.CallbackHandler",
    "transformers.TrainerState",
})  # fmt: skip
"""Classes of frameworks that only the script's own code reads during a step."""

_LOGGED_VALUES: Final = frozenset({"callback_metrics", "logged_metrics", "progress_bar_metrics"})
_CLOCKS: Final = frozenset({"global_step", "epoch"})
"""The attributes of a ``TrainerState`` that members set themselves."""

_MODULE_TABLES: Final = frozenset({
    "_modules", "_parameters", "_buffers", "_forward_hooks", "_forward_pre_hooks",
    "_backward_hooks", "_backward_pre_hooks",
})  # fmt: skip


@dataclass(slots=True, eq=False)
class Input:
    """An object with its attributes, a container with its items, or an array, as it was found."""

    path: Path
    value: Any
    is_direct: bool
    holder: Any = None
    """The object or container in which it was found."""

    is_used: bool = True
    """Whether it is direct, or a part of the model or of the data set. Another object, such as the
    held-out data, has no direct attributes."""

    unnamed: Place | None = None
    """The unnamed variable that holds it, unless it can be reached in another way."""

    parts: Mapping[Any, Any] | None = None
    """None for data: an array, or a long container."""

    keys: frozenset[Any] | None = None
    """The compared parts; None for all."""

    read_table: Callable[[Any], Mapping[Any, Any]] | None = None
    content: Any = None
    digest: int = 0
    version: int = 0

    def record(self) -> None:
        """Take the current content of data as the expected one."""
        value = self.value
        self.digest = digest_of(value)
        self.version = version_of(value) if is_a(value, torch.Tensor) else 0
        is_copied = not is_a(value, torch.nn.Parameter) and not self.is_large_array()
        self.content = copy_content(value) if is_copied else None

    def is_untouched(self, parts: Mapping[Any, Any]) -> bool:
        """Return whether a quick test shows the recorded parts. Each step tests thousands."""
        if (read := self.read_table) is None:
            return False
        now = read(self.value)
        return len(now) == len(parts) and (
            not now or (all(map(is_, now.values(), parts.values())) and all(map(is_, now, parts)))
        )

    def has_changed(self, *, is_thorough: bool) -> bool:
        """Return whether data has changed. Unless ``is_thorough``, only a quick test is made."""
        value = self.value
        if is_a(value, torch.Tensor):
            is_tiny = value.numel() <= (_TINY_ELEMENTS_MAX if value.is_cpu else 1)
            is_hashed = (is_thorough or is_tiny) and not is_watched(value)
            is_hashed |= version_of(value) != self.version
        elif is_a(value, CONTAINERS):
            now, before = (v.values() if is_a(v, dict) else v for v in (value, self.content))
            is_scanned = is_thorough or len(now) <= _SCANNED_ITEMS_MAX
            if len(now) != len(before) or (
                is_scanned
                and not all(map(is_, now, before))
                and not all(map(_are_equal, now, before))
            ):
                return True
            is_hashed = is_thorough
        else:
            is_hashed = is_thorough or not self.is_large_array()
        if is_hashed and digest_of(value) != self.digest:
            return True
        self.version = version_of(value) if is_a(value, torch.Tensor) else 0
        return False

    def is_large_array(self) -> bool:
        """Return whether the value is an array that is neither copied nor hashed in each step."""
        value = self.value
        if is_a(value, torch.Tensor):
            return bool(value.numel() * value.element_size() > _SMALL_BYTES_MAX)
        return is_a(value, ARRAYS) and value.nbytes > _SMALL_BYTES_MAX


class InputChange(NamedTuple):
    """A changed attribute ``key`` of an input, or its changed content if ``key`` is ``MISSING``."""

    input: Input
    key: Any
    is_direct: bool
    unnamed: tuple[Place, ...] = ()
    """The unnamed variables that hold all of the change, if there are such."""

    @property
    def path(self) -> Path:
        """The path of the changed value."""
        return self.input.path if self.key is MISSING else (*self.input.path, self.key)

    def places(self) -> list[Place]:
        """Return the places of the values that differ from the recorded ones."""
        found = self.input
        if self.key is not MISSING:
            return [Place(found.value, self.key)]
        if found.parts is None or not is_a(found.value, dict):
            return [Place(found.holder, found.path[-1])]
        now = parts_of(found.value).items()
        return [Place(found.value, key) for key, one in now if one is not found.parts.get(key)]

    @property
    def name(self) -> str:
        """The value's name in messages."""
        return name_of(self.path)

    def value(self) -> Any:  # noqa: ANN401
        """Return the new attribute, or a copy of the new content."""
        owner = self.input.value
        return (
            copy_content(owner) if self.key is MISSING else parts_of(owner).get(self.key, MISSING)
        )

    def old_value(self) -> Any:  # noqa: ANN401
        """Return the recorded counterpart of ``value``; None for data that has no copy."""
        found = self.input
        if found.parts is None:
            return found.content
        if self.key is not MISSING:
            return found.parts.get(self.key, MISSING)
        return found.parts if is_a(found.value, dict | set) else list(found.parts.values())


def assign(owner: object, key: object, value: object) -> None:
    """Set what ``InputChange.value`` has returned."""
    set_content(owner, value) if key is MISSING else set_part(owner, key, value)


@contextmanager
def undone(changes: Iterable[InputChange]) -> Generator[None]:
    """Return a context in which the changed inputs have their recorded values, where possible."""
    with ExitStack() as stack:
        for change in changes:
            if (old := change.old_value()) is not None or change.key is not MISSING:
                stack.callback(assign, change.input.value, change.key, change.value())
                assign(change.input.value, change.key, old)
        yield


class StepInputs:
    """The inputs that can be reached from some roots, and from the globals that a step reads."""

    def __init__(
        self, roots: Mapping[str, object], names: ReadNames, *, with_data: bool = True
    ) -> None:
        """Search the inputs. Each function of the script that is found adds to ``names``."""
        self.roots, self._names = roots, names
        self.inputs: list[Input] = []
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
        for found in self.inputs:
            if found.parts is not None:
                if not found.is_untouched(found.parts):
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
            if not _are_equal(before.get(key, MISSING), now.get(key, MISSING))
        ]
        direct = self._direct_keys(found, {**before, **now}) if keys else ()
        counters = counters_of(_class_of(found.value))
        places = {
            # A placeholder would hide that a variable has been deleted.
            key: _unnamed_place(found, key) if key in now and key not in direct else found.unnamed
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
        return [InputChange(found, MISSING, is_direct, unnamed)] if keys else []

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
        if found.path[-1] in _MODULE_TABLES:
            return named
        if is_a(value, (*CONTAINERS, CellType, FunctionType)) or "__self__" in parts:
            # Without a constant key in the code, any item may be read.
            is_whole = not named or not is_a(value, dict)
            return (set(parts) if is_whole else named) if found.is_direct else set()
        if found.path[0] == DATA_ROOT:
            named |= {key for key, part in parts.items() if _is_samples(part)}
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
            if is_known or not _is_searched(found, self.roots.get(OPTIMIZER_ROOT)):
                continue
            is_new = earlier is None or (earlier.parts is None and not _is_compared(earlier))
            if earlier is not None:  # the step reaches it by another path
                earlier.is_direct |= found.is_direct
                earlier.is_used |= found.is_used
                earlier.unnamed, found = found.unnamed, earlier
            seen[id(value)] = found
            if is_a(value, ARRAYS) or _is_long(found):
                if is_new and _is_compared(found):
                    yield found
                continue
            parts = found.parts = parts_of(value)
            found.keys, found.read_table = self._compared_keys(found, parts), table_reader(value)
            if is_new:
                yield found
            pending.extend(self._children(found, parts, depth))
            pending.extend((one, 0) for one in self._code_of(found))
        self.is_complete = not pending

    def _children(
        self, found: Input, parts: Mapping[Any, Any], depth: int
    ) -> Iterator[tuple[Input, int]]:
        """Yield the parts that are searched, each with its depth below a module or a data set."""
        direct, counters = self._direct_keys(found, parts), counters_of(_class_of(found.value))
        for key, part in parts.items():
            is_direct = key in direct
            if is_a(part, SCALARS) or not (found.keys is None or key in found.keys):
                continue
            unnamed = None if is_direct else _unnamed_place(found, key)
            is_central = unnamed is None or key in _MODULE_TABLES or _is_component(part)
            if is_direct or (key not in counters and (is_central or depth < _UNNAMED_DEPTH_MAX)):
                is_used = is_direct or (found.is_used and _is_part(found, key))
                child = Input((*found.path, key), part, is_direct, found.value, is_used, unnamed)
                yield child, 0 if is_central else depth + 1

    def _compared_keys(self, found: Input, parts: Mapping[Any, Any]) -> frozenset[Any] | None:
        value, names = found.value, self._names
        if is_a(value, torch.optim.Optimizer):
            keys = {*parts, *names.attributes} - _OPTIMIZER_STATE
            return frozenset(key for key in keys if not key.endswith("_hooks"))
        is_of_framework = bool(_NAMED_ONLY & _library_classes(_class_of(value)))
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
            kind: type = value if is_a(value, type) else _class_of(value)
            if found.path == (OPTIMIZER_ROOT,):  # no code of the loss names its step
                yield Input((*found.path, "step"), inspect.unwrap(value.__class__.step), True)  # noqa: FBT003
            for index, base in enumerate(kind.__mro__):
                if is_own_module(base.__module__):
                    yield Input((*found.path, ("__mro__", index)), base, True)  # noqa: FBT003


def resolve(roots: Mapping[str, object], path: Path) -> Any:  # noqa: ANN401
    """Return the value at a path; raises LookupError."""
    value: Any = roots[path[0]] if path[0] in roots else sys.modules[path[0]]
    for key in path[1:]:
        if is_a(key, tuple) and key[:1] == ("__mro__",):
            kind: Any = value if is_a(value, type) else value.__class__
            value = kind.__mro__[key[1]]
        else:
            value = parts_of(value)[key]
    return value


def name_of(path: Path) -> str:
    """Return a path as the script's author would name it."""
    hidden = {"_modules", "_parameters", "_buffers", "__self__", "__func__", "cell_contents"}
    keys = [str(key) for key in path[1:] if is_a(key, str | int) and key not in hidden]
    if path[0] in sys.modules:
        return ".".join(keys if path[0] == "__main__" else [path[0], *keys])
    return f"{'.'.join(keys)} of {path[0]}" if keys else str(path[0])


def is_own_input(found: Input) -> bool:
    """Return whether the script's own code may write an input, and a library would not."""
    value = found.value
    if found.path[-1] in _MODULE_TABLES:
        return found.path[-1] == "_buffers" and _is_own_object(found.holder)
    if is_a(value, (*CONTAINERS, *ARRAYS, CellType)):
        is_in_table = len(found.path) > 1 and found.path[-2] in _MODULE_TABLES
        is_own = found.is_direct or found.unnamed is not None or _is_own_object(found.holder)
        return is_own and not (is_in_table and is_a(value, torch.nn.Parameter))
    return is_a(value, ModuleType | type) or _is_own_object(value)


def _is_own_object(value: object) -> bool:
    return is_own_module(type(value).__module__) or is_a(value, Namespace | SimpleNamespace)


def _is_searched(found: Input, optimizer: object) -> bool:
    value, kind = found.value, _class_of(found.value)
    if issubclass(kind, SCALARS):
        return False
    if issubclass(kind, ModuleType | type):
        return is_own_module(value.__name__ if issubclass(kind, ModuleType) else value.__module__)
    if found.path == (OPTIMIZER_ROOT,):
        return is_own_module(kind.__module__)
    classes = _library_classes(kind)
    if "torch.LRScheduler" in classes:  # members step only the schedulers of the optimizer
        stepped = parts_of(value).get("optimizer")
        return found.is_direct and optimizer not in {stepped, getattr(stepped, "optimizer", None)}
    is_excluded = _UNSEARCHED & classes or (_NAMED_ONLY & classes and not found.is_direct)
    module = str(kind.__module__)
    is_tool = module.partition(".")[0] in GREEDW_MODULES or module.startswith("torch._dynamo")
    return not is_excluded and (not is_tool or issubclass(kind, list | torch.nn.Module))


def _class_of(value: object) -> type:
    return type(value)


@lru_cache(1024)
def _library_classes(kind: type) -> frozenset[str]:
    """Return the package and the name of a class and of its base classes."""
    return frozenset(
        f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in kind.__mro__
    )


def _relevance(found: Input) -> tuple[bool, bool, bool]:
    return found.is_direct, found.unnamed is None, found.is_used


def _is_compared(data: Input) -> bool:
    """Return whether an array or a long container is compared."""
    return data.unnamed is None or is_a(data.value, ARRAYS)


def _unnamed_place(owner: Input, key: object) -> Place | None:
    """Return the unnamed variable that holds a part which is not direct."""
    if owner.unnamed is not None:
        return owner.unnamed
    value = owner.value
    if owner.path[-1] in _MODULE_TABLES:  # a module runs its hooks itself
        is_own = _is_passive(_class_of(owner.holder)) and not owner.path[-1].endswith("_hooks")
    elif is_a(value, dict):
        is_own = owner.is_direct
    else:
        is_own = _is_passive(_class_of(value)) and key not in _MODULE_TABLES and key != "training"
        is_own |= is_private_to_trainer(_class_of(value), key)
    return Place(value, key) if is_own else None


@lru_cache(1024)
def _is_passive(kind: type) -> bool:
    """Return whether only the script's own methods read the attributes of a class's objects."""
    return all(
        base.__name__ in _PASSIVE_CLASSES or is_own_module(base.__module__) for base in kind.__mro__
    )


def _is_long(found: Input) -> bool:
    value = found.value
    if found.path[-1] in _MODULE_TABLES or not is_a(value, CONTAINERS):
        return False
    first: Any = next(iter(value.values() if is_a(value, dict) else value), None)
    has_weights = found.path[0] != DATA_ROOT and is_a(first, torch.Tensor)
    return len(value) > (_SEARCHED_TENSORS_MAX if has_weights else _SEARCHED_ITEMS_MAX)


def _is_part(owner: Input, key: object) -> bool:
    """Return whether a library may use an attribute or an item of a used object."""
    is_in_table = key in _MODULE_TABLES or owner.path[-1] in _MODULE_TABLES
    return is_in_table or owner.path[0] in {DATA_ROOT, COLLATE_ROOT}


def _is_component(value: object) -> bool:
    """Return whether a value is a module, a transformation or a data set."""
    if is_a(value, (*SCALARS, *CONTAINERS, *ARRAYS, FunctionType, type)):
        return False
    return callable(value) or hasattr(type(value), "__getitem__")


def _is_samples(value: Any) -> bool:  # noqa: ANN401
    if is_a(value, list | tuple):
        return len(value) >= _DATA_ITEMS_MIN or any(is_a(item, ARRAYS) for item in value)
    return is_a(value, ARRAYS)


def _are_equal(one: Any, other: Any) -> bool:  # noqa: ANN401
    if one is other or type(one) is not type(other):
        return one is other
    if is_a(one, SCALARS):
        return bool(one == other or (one != one and other != other))  # noqa: PLR0124
    is_data = is_a(one, (*CONTAINERS, *ARRAYS)) and not is_a(one, torch.nn.Parameter)
    return (
        is_data
        and len(getattr(one, "shape", one)) == len(getattr(other, "shape", other))
        and (digest_of(one) == digest_of(other))
    )
