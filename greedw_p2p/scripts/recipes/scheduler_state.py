"""The state of a script's scheduler: its copy for a guard, and its stored form.

A scheduler *owns* the plain containers, arrays, nested schedulers and callable objects among its
attributes, and in turn among theirs. These are copied and stored, even if its ``state_dict`` omits
them. Any other value, such as a function or the model, is a *reference*, and each process keeps its
own. ``scheduler_variables.py`` covers what a scheduler reaches through references.
"""

from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from enum import Enum
from functools import partial
from types import FunctionType
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.inputs.input_records import Path
from greedw_p2p.scripts.objects.contents import MISSING, copy_content, is_a, parts_of, set_part
from greedw_p2p.scripts.objects.side_effects import assigned
from greedw_p2p.scripts.recipes.optimization import PeriodicScheduler, Scheduler
from greedw_p2p.scripts.script_code.origins import class_of

_NUMBERS: Final[Any] = (type(None), int, float, str, np.generic, Enum)
_ARRAYS: Final[frozenset[Any]] = frozenset({torch.Tensor, np.ndarray})
_MAPPINGS: Final[frozenset[Any]] = frozenset({dict, Counter})
_SEQUENCES: Final[frozenset[Any]] = frozenset({list, tuple, set})

_STANDARD_MODULES: Final = frozenset({"torch.optim.lr_scheduler", "transformers.optimization"})
"""Their schedules change only their own attributes and the optimizer's groups."""

_ATTRIBUTES: Final = "greedw attributes"
_REFERENCE: Final = "greedw reference"
_ENUM: Final = "greedw enum"
"""Keys that mark the stored forms of an owned object, a reference and an enum member."""


def scheduler_state(scheduler: Scheduler) -> dict[str, Any]:
    """Return a state that ``encode_tree`` accepts. For PyTorch's own, it is the ``state_dict``."""
    state: dict[str, Any] = _stored(dict(scheduler.state_dict()), {id(scheduler)})
    if all(class_of(one).__module__.startswith("torch.") for one in owned_objects(scheduler)):
        return state
    return state | {_ATTRIBUTES: _stored(parts_of(scheduler), {id(scheduler)})}


def load_scheduler_state(scheduler: Scheduler, state: Mapping[str, Any]) -> None:
    """Load the result of ``scheduler_state`` or of ``state_dict``; raises ProgramError."""
    name = class_of(scheduler).__name__
    attributes = parts_of(scheduler)
    declared = {key: value for key, value in state.items() if key != _ATTRIBUTES}
    scheduler.load_state_dict(_restored(declared, scheduler.state_dict(), name))
    for key, value in _restored(state.get(_ATTRIBUTES, {}), attributes, name).items():
        set_part(scheduler, key, value)


def is_standard_schedule(schedulers: Iterable[PeriodicScheduler]) -> bool:
    """Return whether a schedule consists only of numbers, and code of PyTorch or transformers."""
    return all(
        _is_standard(scheduler) and all(_is_standard(value) for _, value in objects_of(scheduler))
        for scheduler, _ in schedulers
    )


def is_standard_function(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is a function of those schedules, and not a wrapper with its name."""
    return is_a(value, FunctionType) and value.__globals__.get("__name__") in _STANDARD_MODULES


def _is_standard(value: Any) -> bool:  # noqa: ANN401
    if class_of(value) is partial:
        arguments = *value.args, *value.keywords.values()
        return is_standard_function(value.func) and all(is_a(one, _NUMBERS) for one in arguments)
    if class_of(value).__module__ in _STANDARD_MODULES and is_owned_object(value):
        return all(map(is_standard_function, methods_of(value)))  # a script may patch the class
    return is_standard_function(value) or is_a(value, torch.optim.Optimizer)


def methods_of(value: object) -> list[FunctionType]:
    """Return the functions in a value's class and in its base classes."""
    parts = (part for base in class_of(value).__mro__ for part in parts_of(base).values())
    return [part for part in parts if is_a(part, FunctionType)]


def owned_objects(scheduler: Scheduler) -> list[Any]:
    """Return a scheduler, and the schedulers and callable objects that it owns."""
    return [scheduler, *(value for _, value in objects_of(scheduler) if is_owned_object(value))]


class SchedulerCounters:
    """The schedulers' current attributes, such as ``last_epoch``, which a loss may read."""

    def __init__(self, schedulers: Iterable[PeriodicScheduler]) -> None:
        objects = (one for scheduler, _ in schedulers for one in owned_objects(scheduler))
        self._attributes: Final = [(one, dict(attributes_of(one))) for one in objects]

    @contextmanager
    def restored(self) -> Generator[None]:
        """Return a context in which the schedulers have these attributes again."""
        with ExitStack() as stack:
            for owner, attributes in self._attributes:
                stack.enter_context(assigned(owner, **attributes))
            yield


def copy_owned(value: Any, copies: dict[int, Any]) -> Any:  # noqa: ANN401
    """Copy a scheduler with all that it owns. ``copies`` has the known copies by their ids."""
    kind: Any = class_of(value)
    if id(value) in copies:
        return copies[id(value)]
    if kind in _ARRAYS:
        copies[id(value)] = copy_content(value)
    elif kind in _SEQUENCES:
        copies[id(value)] = kind(copy_owned(item, copies) for item in value)
    elif kind in _MAPPINGS or is_owned_object(value):
        copies[id(value)] = kind() if kind in _MAPPINGS else object.__new__(kind)
        for key, part in parts_of(value).items():
            set_part(copies[id(value)], key, copy_owned(part, copies))
    return copies.get(id(value), value)


def objects_of(scheduler: Scheduler) -> Iterator[tuple[Path, Any]]:
    """Yield a scheduler's owned objects and references, with the keys that lead to them."""
    pending: list[tuple[Path, Any]] = [((), scheduler)]
    seen = {id(scheduler)}
    while pending:
        path, owner = pending.pop()
        for key, part in parts_of(owner).items():
            if _is_data(part):
                continue
            if not _is_container(part):
                yield (*path, key), part
            if (_is_container(part) or is_owned_object(part)) and id(part) not in seen:
                seen.add(id(part))
                pending.append(((*path, key), part))


def is_owned_object(value: object) -> bool:
    """Return whether a value is a scheduler, or a callable whose attributes are all its state."""
    if is_a(value, torch.optim.lr_scheduler.LRScheduler):
        return True
    kind: Any = class_of(value)
    is_plain = kind.__new__ is object.__new__ and not hasattr(kind, "__del__")
    if not is_plain or kind.__module__ == "builtins":
        return False
    if is_a(value, (torch.nn.Module, torch.optim.Optimizer)):
        return False
    return callable(value) or (hasattr(kind, "step") and "optimizer" in attributes_of(value))


def _is_data(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value has no objects. A table of rates is judged by its ends."""
    if class_of(value) is list and value and is_a(value[0], float) and is_a(value[-1], float):
        return True
    return is_a(value, _NUMBERS) or class_of(value) in _ARRAYS


def _is_container(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is a plain container, and not one of the optimizer's groups."""
    kind = class_of(value)
    return kind in _SEQUENCES or (kind in _MAPPINGS and not ("params" in value and "lr" in value))


def _stored(value: Any, parents: set[int]) -> Any:  # noqa: ANN401
    kind: Any = class_of(value)
    if is_a(value, Enum):
        return {_ENUM: value.name}
    if is_a(value, _NUMBERS) or kind in _ARRAYS:
        return value
    if id(value) in parents or not (_is_container(value) or is_owned_object(value)):
        return {_REFERENCE: kind.__name__}
    if kind is set:
        return set(value)
    parents = parents | {id(value)}
    parts = {key: _stored(part, parents) for key, part in parts_of(value).items()}
    if kind in _SEQUENCES:
        return kind(parts.values())
    return kind(parts) if kind in _MAPPINGS else {_ATTRIBUTES: parts}


def _restored(stored: Any, own: Any, name: str) -> Any:  # noqa: ANN401
    """Invert ``_stored`` with this process's objects. Owned objects are loaded in place."""
    kind: Any = class_of(stored)
    if kind is set or not _is_container(stored):
        return stored
    if kind is dict and stored.keys() & {_ATTRIBUTES, _REFERENCE, _ENUM}:
        if own is MISSING or own is None:
            raise ProgramError(f"{name} cannot be restored, because the set-up does not create it")
        if _ENUM in stored:
            return own.__class__[stored[_ENUM]]
        for key, value in _restored(stored.get(_ATTRIBUTES, {}), own, name).items():
            set_part(own, key, value)
        return own
    own_parts = parts_of(own)
    parts = {
        key: _restored(part, own_parts.get(key, MISSING), f"{name}.{key}")
        for key, part in parts_of(stored).items()
    }
    return stored.__class__(parts if kind in _MAPPINGS else parts.values())
