"""The objects that a script changes in place, such as a pandas table or a library's early stopper.

Each attribute of such an object is compared by the digest of its pickle. A restart sets the changed
attributes of the object that its set-up has created, so all references to that object stay valid.

An attribute is not compared if it is data, or a connection that the set-up opens again: if at the
training's start it has very many items or no pickle, or if it leads to a thread or a socket.
"""

import io
import pickle
import sys
from collections.abc import Container, Hashable, Mapping
from functools import lru_cache
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
import xxhash

from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    BUFFERS,
    CONTAINERS,
    MISSING,
    SCALARS,
    digest_of,
    is_a,
    is_frame,
    parts_of,
    set_content,
    set_part,
)
from greedw_p2p.scripts.restart.nested_items import ITEMS_MAX, NestedItems
from greedw_p2p.scripts.restart.pickled_values import is_connection, is_irreplaceable
from greedw_p2p.scripts.script_code.origins import class_of, library_classes
from greedw_p2p.scripts.script_code.own_code import is_own_module

_OBJECTS_MAX: Final = 256
"""A variable with more objects is taken for data."""

_NEUTRAL_PACKAGES: Final = frozenset({"abc", "builtins", "typing"})
_SAVED_ELSEWHERE: Final = frozenset({
    "accelerate", "datasets", "lightning", "lightning_fabric", "pytorch_lightning", "tokenizers",
    "torch", "transformers", *GREEDW_MODULES, *sys.stdlib_module_names,
}) - {"collections"}  # fmt: skip
"""The adapters save the frameworks' objects. Those of Python are streams, locks and the like."""

_CONTENT: Final = ""
"""Stands for the attributes of a table or an array."""

Changes = dict[Hashable, dict[str, object]]


class ChangedObjects:
    """The objects in some variables, as they were at the start of the training."""

    def __init__(self) -> None:
        self.known: Final[dict[Hashable, object]] = {}
        """The objects, and their parts that no copy can replace. A restart has the same names."""

        self._digests: Final[dict[Hashable, dict[str, int | None]]] = {}
        self._named: Final = set[int]()
        """The ids of the objects that a pickle has only by name."""

    def add(self, variables: Mapping[Hashable, NestedItems], known: Mapping[Any, object]) -> None:
        """Record the objects in further variables. ``known`` has the set-up's other objects."""
        found: dict[Hashable, object] = {}
        for place, items in variables.items():
            objects = items.of_type(tuple(filter(_is_compared, items.types)))
            some = list(islice(objects, _OBJECTS_MAX + 1))
            if len(some) <= _OBJECTS_MAX:
                found |= {(place, "object", number): one for number, one in enumerate(some)}
        found |= {name: one for name, one in known.items() if _is_metric(class_of(one))}
        compared = set(map(id, self.known.values()))
        new = {id(one): name for name, one in found.items() if id(one) not in compared}
        self._named.update(map(id, known.values()), new)
        self.known.update({name: found[name] for name in new.values()})
        for name in new.values():
            parts = _parts_of(found[name]).items()
            self._digests[name] = {key: self._digest(part, (name, key)) for key, part in parts}

    def changes(self) -> Changes:
        """Return the changed attributes by their objects' names."""
        changes: Changes = {}
        for name, digests in list(self._digests.items()):  # another thread may import a module
            parts = dict.fromkeys(digests, MISSING) | _parts_of(self.known[name])
            for key, part in parts.items():
                before = digests.get(key, 0)
                if before is not None and self._digest(part) not in {before, None}:
                    changes.setdefault(name, {})[key] = part
        return changes

    def restore(self, name: Hashable, parts: Mapping[str, object]) -> None:
        """Set the attributes of one object in ``changes``."""
        for key, value in parts.items():
            if key == _CONTENT:
                set_content(self.known[name], value)
            else:
                set_part(self.known[name], key, value)

    def _digest(self, value: object, place: Hashable = None) -> int | None:
        """Return None for a value that is not compared. Only the first call has a ``place``."""
        pickler = _DigestPickler(self._named, is_first=place is not None)
        has_failed = isinstance(attempt(pickler.dump, value), Unknown)
        if pickler.has_connection or (has_failed and place is not None):
            return None
        if place is not None:
            self.known.update({(place, n): one for n, one in enumerate(pickler.irreplaceable)})
        return -1 if has_failed else pickler.state.intdigest()


class _DigestPickler(pickle.Pickler):
    def __init__(self, named: Container[int], *, is_first: bool) -> None:
        self.state: Final = xxhash.xxh3_64()
        sink: Any = SimpleNamespace(write=self.state.update)
        super().__init__(sink)
        self._named: Final = named
        self._remaining = ITEMS_MAX if is_first else sys.maxsize
        self.irreplaceable: Final[list[object]] = []
        self.has_connection = False

    def persistent_id(self, obj: object) -> object:
        self._remaining -= 1
        if self._remaining < 0:
            raise pickle.PicklingError("the value is data")
        if is_a(obj, (*SCALARS, *CONTAINERS)):
            return None
        if id(obj) in self._named:
            return id(obj)
        if is_a(obj, (*ARRAYS, *BUFFERS)) or is_frame(obj):
            return digest_of(obj)
        if is_irreplaceable(obj) or is_a(obj, io.IOBase):
            self.has_connection |= is_connection(obj)
            self.irreplaceable.append(obj)
            return id(obj)
        return None


def _parts_of(value: Any) -> dict[str, object]:  # noqa: ANN401
    if is_frame(value):
        return {_CONTENT: value.copy(deep=False)}  # a pickle has the table itself only by name
    if is_a(value, np.ndarray):
        is_in_memory = value.flags.writeable and not is_a(value, np.memmap)
        return {_CONTENT: value[...]} if is_in_memory else {}
    return {_CONTENT: value[:]} if is_a(value, BUFFERS) else dict(parts_of(value))


def _is_metric(kind: type) -> bool:
    """Return whether a module of PyTorch has a state besides its parameters and buffers."""
    return any(name.startswith("torchmetrics.") for name in library_classes(kind))


@lru_cache(1024)
def _is_compared(kind: type) -> bool:
    """Return whether no other part of a restart checkpoint has the state of a class's objects."""
    if issubclass(kind, (np.ndarray, *BUFFERS)) or _is_metric(kind):
        return True
    if issubclass(kind, (*SCALARS, *CONTAINERS, *ARRAYS, type)):
        return False
    modules = (str(base.__module__) for base in kind.__mro__)
    packages = {one.partition(".")[0] for one in modules if not is_own_module(one)}
    if packages <= _NEUTRAL_PACKAGES:  # ``script_variables.py`` reads a ``__dict__``
        return is_own_module(kind.__module__) and not kind.__dictoffset__
    return _SAVED_ELSEWHERE.isdisjoint(packages - _NEUTRAL_PACKAGES)
