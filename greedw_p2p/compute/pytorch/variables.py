"""Finds a program's variables: attributes of its model, its globals, and their contents.

Programs keep state in many places: helper objects for moving averages, dicts, class attributes.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from types import FunctionType, MappingProxyType, ModuleType, SimpleNamespace
from typing import Any, Final

import torch

from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.type_guards import (
    DICTS,
    FROZEN_DICTS,
    attributes_of,
    is_mapping,
    mapping_behind,
)

_DEPTH_MAX: Final = 4
_ITEMS_MAX: Final = 1024
"""A longer list or dict is treated as data and is not searched."""

_CONTAINERS_MAX: Final = 10_000
_LEAVES: Final = frozenset[type]({bool, float, int, str, type(None)})
_MODULE_INTERNALS: Final = frozenset(attributes_of(torch.nn.Module()))


@dataclass(slots=True, eq=False)
class Variable:
    """The attribute ``key`` of ``owner``.

    ``is_own`` is true if the program, not a library, defines the owner.
    """

    name: str
    owner: Any
    key: str
    value: Any
    is_own: bool
    is_in_model: bool = False


class _Item:
    """An item of a list or dict, exposed as the attribute ``value``."""

    def __init__(self, container: Any, key: object) -> None:  # noqa: ANN401
        self._container, self._key = container, key

    @property
    def value(self) -> object:
        try:
            return self._container[self._key]
        except LookupError:
            return None

    @value.setter
    def value(self, value: object) -> None:
        self._container[self._key] = value


class _FrozenItem:
    """An item of the ``frozendict`` in a variable. Assigning ``value`` replaces that mapping."""

    def __init__(self, variable: Variable, key: object) -> None:
        self._variable, self._key = variable, key

    @property
    def value(self) -> object:
        table = getattr(self._variable.owner, self._variable.key, None)
        return table.get(self._key) if is_mapping(table) else None

    @value.setter
    def value(self, value: object) -> None:
        owner, name = self._variable.owner, self._variable.key
        if value is not self.value:
            setattr(owner, name, getattr(owner, name) | {self._key: value})


def variables_of(program: Program, model: torch.nn.Module) -> list[Variable]:
    """Return the variables under unique names, the model's first. Data sets are left out."""
    by_name: dict[str, Variable] = {}
    seen = {id(model), id(program.train), id(program.held_out)}
    roots = [*_attributes(program, Variable("", None, "", model, is_own=True))]
    roots += (Variable(n, owner, n, v, is_own=True) for owner, n, v in program.variables())
    pending = deque((variable, 1) for variable in roots)
    while pending:
        variable, depth = pending.popleft()
        name, value = variable.name, variable.value
        while name in by_name:
            name = f"program.{name}"
        variable.name = name
        by_name[name] = variable
        if _type_of(value) in _LEAVES:
            continue
        if id(value) not in seen and depth < _DEPTH_MAX and len(seen) < _CONTAINERS_MAX:
            inside = list(_attributes(program, variable))
            if inside:
                seen.add(id(value))
                pending.extend((inner, depth + 1) for inner in inside)
    return list(by_name.values())


def _attributes(program: Program, variable: Variable) -> Iterator[Variable]:
    name, value, is_own = variable.name, variable.value, variable.is_own
    if _type_of(value) is MappingProxyType:
        value = mapping_behind(value)
    kind = _type_of(value)
    if issubclass(kind, torch.nn.Module):
        for path, part in value.named_modules(prefix=name):
            is_own_attribute = program.is_own(_type_of(part)) or part is value
            for key, inner in tuple(attributes_of(part).items()):
                if key not in _MODULE_INTERNALS:
                    yield Variable(
                        f"{path}.{key}".lstrip("."), part, key, inner, is_own_attribute, not name
                    )
    elif kind is list or issubclass(kind, DICTS):
        is_frozen = issubclass(kind, FROZEN_DICTS)
        items: Any = value.items() if is_mapping(value) else enumerate(value)
        for key, inner in tuple(items) if len(value) <= _ITEMS_MAX else ():
            if type(key) in {str, int}:
                item = _FrozenItem(variable, key) if is_frozen else _Item(value, key)
                yield Variable(f"{name}[{key!r}]", item, "value", inner, is_own)
    elif issubclass(kind, type) or kind is FunctionType:
        if program.is_own(value):
            own: dict[str, Any] = dict(value.__dict__)
            named = [(k, v) for k, v in own.items() if not k.startswith("__")]
            yield from (Variable(f"{name}.{k}", value, k, v, is_own=True) for k, v in named)
    elif not issubclass(kind, ModuleType | torch.Tensor):
        is_own_attribute = program.is_own(kind) or (is_own and kind is SimpleNamespace)
        for key, inner in tuple(attributes_of(value).items()):
            yield Variable(f"{name}.{key}", value, key, inner, is_own_attribute)


def _type_of(value: object) -> type[object]:
    return type(value)
