"""Finds the few inputs that may have changed among the thousands that each step compares.

Most inputs are *tables*: plain containers, and the attributes of objects. Native loops compare the
versions of the dicts, and the items of other tables by identity, and only rule inputs out. If they
find a difference in a group of inputs, that group is divided again, and the inputs that differ are
left to the full comparison.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, compress, repeat
from operator import attrgetter, is_, ne
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.scripts.inputs.dict_versions import dict_version, has_version
from greedw_p2p.scripts.inputs.input_records import Input
from greedw_p2p.scripts.objects.contents import has_only_attributes, owner_of, parts_of

_GROUP_SIZE: Final = 256
_SETTLED_MAX: Final = 8
"""A group is also divided again when more than this many no longer differ, as the modules do
after an evaluation."""

_PARTS: Final = attrgetter("parts")
_PLAIN_CONTAINERS: Final[Any] = frozenset({dict, OrderedDict, set, list, tuple})


class InputTables:
    """Divides a list of inputs into the unchanged tables and all others."""

    def __init__(self) -> None:
        self._groups: Final = defaultdict[int, _Group](_Group)

    def suspects(self, inputs: Sequence[Input]) -> list[Input]:
        """Return the inputs, in order, without tables that still have their recorded parts."""
        found: list[Input] = []
        for start in range(0, len(inputs), _GROUP_SIZE):
            found += self._groups[start].suspects(inputs[start : start + _GROUP_SIZE])
        return found


class _Group:
    def __init__(self) -> None:
        self._inputs: list[Input] = []
        self._suspects: list[Input] = []
        self._differing: list[Input] = []
        self._index = _Index({}, {})

    def suspects(self, inputs: Sequence[Input]) -> Sequence[Input]:
        if inputs != self._inputs or not self._index.is_unchanged() or self._have_settled():
            self._divide(inputs)
        return self._suspects

    def _have_settled(self) -> bool:
        if len(self._differing) <= _SETTLED_MAX:
            return False
        return sum(_is_unchanged(one, _table_of(one)) for one in self._differing) > _SETTLED_MAX

    def _divide(self, inputs: Sequence[Input]) -> None:
        tables = {one: table for one in inputs if (table := _table_of(one)) is not None}
        # The versions precede the comparison, because another thread may write meanwhile.
        versions = {one: dict_version(table) for one, table in tables.items() if has_version(table)}
        self._differing = [one for one, table in tables.items() if not _is_unchanged(one, table)]
        for one in self._differing:
            del tables[one]
        self._inputs = list(inputs)
        self._suspects = [one for one in inputs if one not in tables]
        self._index = _Index(tables, versions)


class _Index:
    """Some live tables, and their recorded versions, keys and values in flat lists."""

    def __init__(self, tables: Mapping[Input, Any], versions: Mapping[Input, int]) -> None:
        self._dicts: Final = {one: table for one, table in tables.items() if one in versions}
        self._versions = [versions[one] for one in self._dicts]
        self._inputs: Final = list(tables)
        self._recorded: Final = list(map(_PARTS, tables))
        self._owners: Final[list[object]] = []
        self._attributes: Final[list[object]] = []
        self._empty: Final[list[object]] = []
        self._tables: Final[list[Any]] = []
        self._lengths: Final[list[int]] = []
        self._views: Final[list[Iterable[object]]] = []
        self._items: Final[list[object]] = []
        for found, table in tables.items():
            if table is not found.value:
                self._owners.append(owner_of(found.value))
                self._attributes.append(table)
            if found.empty_tables:
                self._empty.extend(found.empty_tables.values())
            if not found.parts:
                self._empty.append(table)
            elif found not in versions:
                self._add(table, found.parts)

    def is_unchanged(self) -> bool:
        attributes = map(object.__getattribute__, self._owners, repeat("__dict__"))
        return (
            all(map(is_, map(_PARTS, self._inputs), self._recorded))
            and all(map(is_, attributes, self._attributes))
            and not any(self._empty)
            and list(map(len, self._tables)) == self._lengths
            and all(map(is_, chain.from_iterable(self._views), self._items))
            and self._has_same_dicts()
        )

    def _has_same_dicts(self) -> bool:
        versions = list(map(dict_version, self._dicts.values()))
        if versions != self._versions:  # a write may have been undone
            written = compress(self._dicts.items(), map(ne, versions, self._versions))
            if not all(_is_unchanged(*pair) for pair in written):
                return False
            self._versions = versions
        return True

    def _add(self, table: Any, parts: Mapping[Any, Any]) -> None:  # noqa: ANN401
        self._tables.append(table)
        self._lengths.append(len(parts))
        self._views.append(table)
        if table.__class__ in {list, tuple}:
            self._items.extend(parts.values())
            return
        self._items.extend(parts)
        if table.__class__ is not set:
            self._views.append(table.values())
            self._items.extend(parts.values())


def has_same_parts(value: Any, before: Mapping[Any, Any]) -> bool:  # noqa: ANN401
    """Return whether an object still has the identical parts."""
    if not before and type(value) in _PLAIN_CONTAINERS:
        return not value
    now = parts_of(value)
    return now.keys() == before.keys() and all(map(is_, now.values(), before.values()))


def _table_of(found: Input) -> Any:  # noqa: ANN401
    """Return the live container with an input's parts; None if it has no such container."""
    if found.parts is None:
        return None
    if type(found.value) in _PLAIN_CONTAINERS:
        return found.value
    if not has_only_attributes(found.value):
        return None
    owner = owner_of(found.value)
    table = attributes_of(owner)  # a proxy may create it anew for each access
    return table if table is attributes_of(owner) else None


def _is_unchanged(found: Input, table: Any) -> bool:  # noqa: ANN401
    parts = found.parts
    if table is None or parts is None or len(table) != len(parts):
        return False
    if not parts:
        return True
    if table.__class__ in {list, tuple}:
        return all(map(is_, table, parts.values()))
    if found.filled_tables() or not all(map(is_, table, parts)):
        return False
    return table.__class__ is set or all(map(is_, table.values(), parts.values()))
