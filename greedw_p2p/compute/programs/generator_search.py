"""Finds all random number generators in some objects, without a limit on their number or depth.

The search enters containers, closures and *components*: the script's own objects, and whatever is
callable or indexable. Within a long container, it enters all objects. Native loops visit the items,
and a large container is visited only once. The guards report later changes of its items.
"""

import gc
import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Iterable
from functools import lru_cache
from itertools import compress, islice
from types import CellType, FrameType, FunctionType, GeneratorType, ModuleType, SimpleNamespace
from typing import Any, Final, cast

import numpy as np

from greedw_p2p.compute.programs.type_guards import DICTS, attributes_of

_SHORT_ITEMS_MAX: Final = 64
_ATTRIBUTES_MAX: Final = 256
"""A shorter dict may have a trainer's attributes, which lead to loggers and other services."""

_PIECE_OBJECTS: Final = 1024
"""The objects whose referents are listed at once, which bounds the memory."""

_REMEMBERED_ITEMS_MIN: Final = 50_000
_CONTAINERS: Final[Any] = (*DICTS, list, tuple, deque, set, frozenset)
_HOLDERS: Final[Any] = (*_CONTAINERS, CellType, Namespace, SimpleNamespace)
_OPAQUE: Final[Any] = (
    type(None), int, float, str, bytes, np.generic, type, ModuleType, FrameType, GeneratorType,
)  # fmt: skip
_OPAQUE_MODULES: Final = (
    "greedw_p2p.", "greedw_cli.", "greedw_daemon.", "logging", "torch._C",
    "torch.utils.data.dataloader", "torch.utils.data.sampler",
)  # fmt: skip
"""Modules whose objects are no data, or have their own guards."""

_REMEMBERED: Final[dict[tuple[int, ...], set[object]]] = {}
"""By the ids of a container and its first items, and its length, which keep nothing alive."""


def generator_types() -> tuple[type, ...]:
    """Return the classes of generators, without importing PyTorch."""
    kinds = random.Random, np.random.Generator, np.random.RandomState
    return kinds if (torch := sys.modules.get("torch")) is None else (*kinds, torch.Generator)


def all_generators(roots: Iterable[object]) -> set[object]:
    """Return the generators that have a state, except the global ones."""
    methods: Any = random.getstate, np.random.get_state
    shared = {method.__self__ for method in methods}
    shared.add(getattr(sys.modules.get("torch"), "default_generator", None))
    search = _Search(is_in_data=False)
    search.visit(list(roots))
    for container in search.long_containers:
        search.found |= _generators_in(container, search.seen)
    return {one for one in search.found - shared if not isinstance(one, random.SystemRandom)}


def _generators_in(container: Any, outside: set[int]) -> set[object]:  # noqa: ANN401
    base = _base_of(container)  # the methods of a subclass may read samples
    items: Iterable[object] = base.__iter__(container)
    key = id(container), *map(id, islice(items, 4)), base.__len__(container)
    if key in _REMEMBERED:
        return _REMEMBERED[key]
    search = _Search(is_in_data=True, outside=outside)
    search.visit(gc.get_referents(container))
    if search.items >= _REMEMBERED_ITEMS_MIN:
        _REMEMBERED[key] = search.found
    return search.found


class _Search:
    def __init__(self, *, is_in_data: bool, outside: Iterable[int] = ()) -> None:
        self._is_in_data: Final = is_in_data
        self._outside: Final = outside
        self.found = set[object]()
        self.long_containers: Final[list[object]] = []
        self.seen: Final = set[int]()
        self.items = 0

    def visit(self, values: list[Any]) -> None:
        pending = self._select(values)
        while pending:
            piece = pending[-_PIECE_OBJECTS:]
            del pending[-_PIECE_OBJECTS:]
            pending += self._select(gc.get_referents(*piece))

    def _select(self, values: list[Any]) -> list[object]:
        """Note the generators among some values, and return the new objects to enter."""
        self.items += len(values)
        kinds: set[type] = set(map(type, values))
        generators = generator_types()
        entered = {kind for kind in kinds if _is_entered(kind, is_in_data=self._is_in_data)}
        entered.update(kind for kind in kinds if issubclass(kind, generators))
        if not entered:
            return []
        new = self._unseen(list(compress(values, map(entered.__contains__, map(type, values)))))
        if self._is_in_data and entered.issubset(_CONTAINERS):
            return new
        selected: list[object] = []
        for value in new:
            kind = type(cast("object", value))
            if issubclass(kind, generators):
                self.found.add(value)
            elif kind is FunctionType:  # its globals lead to all modules
                selected += filter(None, (value.__closure__, value.__defaults__))
            elif issubclass(kind, np.ndarray):
                selected += [list(value.flat)] if value.dtype.kind == "O" else ()
            elif not self._is_in_data and _is_long(value):
                self.long_containers.append(value)
            else:
                selected.append(value)
        return selected

    def _unseen(self, values: list[Any]) -> list[Any]:
        # Unlike ``id``, this hash runs no audit hooks.
        by_address = dict(zip(map(object.__hash__, values), values, strict=True))
        new = set(by_address).difference(self.seen).difference(self._outside)
        self.seen.update(new)
        return list(map(by_address.__getitem__, new))


def _base_of(value: object) -> Any:  # noqa: ANN401
    return next((base for base in _CONTAINERS if issubclass(type(value), base)), None)


def _is_long(value: object) -> bool:
    if (base := _base_of(value)) is None:
        return False
    return bool(base.__len__(value) > (_ATTRIBUTES_MAX if base in DICTS else _SHORT_ITEMS_MAX))


@lru_cache(4096)
def _is_entered(kind: type, *, is_in_data: bool) -> bool:
    modules = [str(base.__module__) for base in kind.__mro__]
    if issubclass(kind, _OPAQUE) or any(one.startswith(_OPAQUE_MODULES) for one in modules):
        return False
    if is_in_data or issubclass(kind, _HOLDERS):
        return True
    if any(vars(base).keys() & {"__call__", "__getitem__"} for base in kind.__mro__):
        return True
    package = modules[0].partition(".")[0]
    file = str(attributes_of(sys.modules.get(package)).get("__file__"))
    return package not in sys.stdlib_module_names and "-packages" not in file
