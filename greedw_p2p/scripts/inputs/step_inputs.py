"""The recorded inputs of a training step (``input_search.py``), and their changes."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from greedw_p2p.compute.programs.profiling import paused_collection
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.inputs.data_parts import work_of
from greedw_p2p.scripts.inputs.data_records import within_budget
from greedw_p2p.scripts.inputs.framework_counters import SET_BY_MEMBERS, counters_of
from greedw_p2p.scripts.inputs.input_records import (
    DATA_ROOT,
    MODEL_ROOT,
    Input,
    InputChange,
)
from greedw_p2p.scripts.inputs.input_rules import (
    MODULE_ATTRIBUTES,
    is_adapter_hook,
    is_compiler_mark,
    unnamed_place,
)
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.input_tables import InputTables, has_same_parts
from greedw_p2p.scripts.objects.contents import (
    CONTAINERS,
    MISSING,
    Attributes,
    are_equal,
    is_a,
    memory_of,
    parts_of,
)
from greedw_p2p.scripts.script_code.origins import class_of

_SCANNED_ITEMS_MAX: Final = 2**16
"""The items of all long containers together that each step compares by identity."""

_HASHED_WORK_MAX: Final = 3 * 2**21
"""The work of the digests in each step: once for the data set, and once for all other data."""

_ADDED_ITEMS_MAX: Final = 256
"""A list that has grown by more, such as a history of losses, is not compared item by item."""

_TINY_ELEMENTS_MAX: Final = 256
"""A smaller tensor is hashed in every step, because a write through ``data`` has no version."""


class StepInputs:
    """The values that the inputs had at one time. Guards share the records of equal values."""

    def __init__(
        self, search: InputSearch, *, with_data: bool = True, with_samples: bool = True
    ) -> None:
        """Record the current values.

        Arrays and long containers are recorded only ``with_data``, and the objects that only the
        data set reaches only ``with_samples``.
        """
        self._search: Final = search
        with paused_collection():
            self.inputs = [one.duplicate() for one in search.inputs(with_samples=with_samples)]
        self.is_complete: Final = search.is_complete
        self._tables: Final = InputTables()
        if with_data:
            self.record_data(search.recorded_data)

    def record_data(self, known: Mapping[int, Input], *, may_fork: bool = False) -> None:
        """Record the data. ``known`` has earlier records that still apply, by the data's id."""
        data = self.data()
        frequent = frequent_data(data)
        for found in data:
            found.is_frequent = found in frequent
            if (earlier := known.get(id(found.value))) is not None:
                found.data = earlier.data
        self.renew([one for one in data if id(one.value) not in known], may_fork=may_fork)

    def renew(self, data: Sequence[Input], *, may_fork: bool = False) -> None:
        """Take the current content of some data as the expected one."""
        of_model = (one.value for one in data if one.path[0] == MODEL_ROOT)
        weights = {id(one) for one in of_model if is_a(one, torch.Tensor)}
        values = [one.value for one in data]
        records = self._search.data.records_of(values, weights=weights, may_fork=may_fork)
        for found, record in zip(data, records, strict=True):
            found.data = record

    def restrict(self, unread_keys: Mapping[int, frozenset[Any]]) -> None:
        """Compare only the inputs with these ids, and omit some keys of each."""
        self.inputs = [one for one in self.inputs if id(one.value) in unread_keys]
        for found in self.inputs:
            found.unread = unread_keys[id(found.value)]

    def data(self) -> list[Input]:
        """Return the arrays, the data frames and the long containers."""
        return [one for one in self.inputs if one.parts is None]

    def changes(self, *, is_thorough: bool = True) -> list[InputChange]:
        """Return the differences from the recorded values."""
        changes: list[InputChange] = []
        for found in self._tables.suspects(self.inputs):
            if found.parts is not None:
                changes += self._changes_of(found, found.parts)
            elif found.has_changed(is_thorough=is_thorough):
                changes.append(data_change(found))
        return changes

    def direct_numbers(self) -> Iterator[InputChange]:
        """Yield the numbers and flags that the step's own code reads, as if they had changed."""
        for found in self.inputs:
            if found.parts is not None and not is_a(found.value, CONTAINERS):
                for key in self._search.direct_keys(found, found.parts):
                    if type(found.parts.get(key)) in {bool, int, float}:
                        yield InputChange(found, key, is_direct=False)

    def changed_parts(self) -> list[InputChange]:
        """Return ``changes`` without those of data."""
        described = ((found, found.parts) for found in self.inputs if found.parts is not None)
        return [change for pair in described for change in self._changes_of(*pair)]

    def accept(self, change: InputChange, *, forever: bool = False) -> None:
        """Take a change's new value as the expected one, or ignore that value from now on."""
        found = change.input
        if found.holder is not None and found.path[-1] in MODULE_ATTRIBUTES and not found.parts:
            self._add_filled_table(found)
        if change.key is MISSING and forever:
            found.data = None
            self.inputs = [other for other in self.inputs if other is not found]
        elif found.parts is None:
            self.renew([found])
        elif change.key is MISSING:
            found.parts = parts_of(found.value)
        elif forever:
            found.unread |= {change.key}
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

    def _add_filled_table(self, table: Input) -> None:
        """Give one of a module's ``empty_tables`` its own input."""
        for owner in self.inputs:
            if owner.value is table.holder and table.path[-1] in (
                tables := owner.empty_tables or {}
            ):
                owner.empty_tables = {k: one for k, one in tables.items() if k != table.path[-1]}
                self.inputs = [*self.inputs, table]

    def _changes_of(self, found: Input, before: Mapping[Any, Any]) -> list[InputChange]:
        changes = self._changed_parts(found, before)
        for name in found.filled_tables():
            table = Input((*found.path, name), before[name], False, found.value, parts={})  # noqa: FBT003
            table.unnamed = unnamed_place(found, name)
            changes += self._changed_parts(table, {})
        return changes

    def _changed_parts(self, found: Input, before: Mapping[Any, Any]) -> list[InputChange]:
        if class_of(found.value) is list and len(found.value) > len(before) + _ADDED_ITEMS_MAX:
            return [data_change(found)]
        if has_same_parts(found.value, before):
            return []
        now = parts_of(found.value)
        compared = {**before, **now} if found.keys is None else found.keys
        if is_a(found.value, Attributes):  # a step may read a frame's new one by a computed name
            compared = dict.fromkeys([*compared, *(key for key in now if key not in before)])
        keys = [
            key
            for key in compared
            if key not in found.unread or (key not in now and is_a(found.value, dict))
            if not are_equal(before.get(key, MISSING), now.get(key, MISSING))
            if not (is_adapter_hook(now.get(key)) or is_compiler_mark(key))
        ]
        if not keys:
            return []
        parts = {**before, **now}
        if not is_a(found.value, CONTAINERS):  # an attribute is direct regardless of the others
            parts = {key: parts[key] for key in (*keys, "__self__") if key in parts}
        direct = self._search.direct_keys(found, parts)
        counters = counters_of(class_of(found.value))
        places = {
            # A placeholder would hide that a variable has been deleted.
            key: unnamed_place(found, key) if key in now and key not in direct else found.unnamed
            for key in keys
            if key not in counters or (key in direct and key not in SET_BY_MEMBERS)
        }
        if not is_a(found.value, CONTAINERS):
            return [
                InputChange(found, key, key in direct, () if place is None else (place,))
                for key, place in places.items()
            ]
        unnamed = tuple(filter(None, places.values())) if all(places.values()) else ()
        is_direct = any(key in direct for key in keys)
        return [InputChange(found, MISSING, is_direct, unnamed)]


def data_change(found: Input) -> InputChange:
    """Return the change of some data's content."""
    unnamed = () if found.unnamed is None else (found.unnamed,)
    return InputChange(found, MISSING, found.is_direct, unnamed)


def frequent_data(data: Sequence[Input]) -> set[Input]:
    """Return the data whose content the quick test compares."""
    containers = (one for one in data if is_a(one.value, CONTAINERS))
    frequent = set(within_budget(containers, lambda one: len(one.value), _SCANNED_ITEMS_MAX))
    arrays = list(filter(_needs_digest, data))
    for is_sample in (False, True):
        some = (one for one in arrays if (one.path[0] == DATA_ROOT) == is_sample)
        frequent.update(within_budget(some, lambda one: work_of(one.value), _HASHED_WORK_MAX))
    return frequent


def _needs_digest(found: Input) -> bool:
    value = found.value
    if not is_a(value, torch.Tensor):
        return not (is_a(value, CONTAINERS) or found.is_large_array())
    # Each digest waits for the device, and a quantized model has a scalar in each layer.
    limit = _TINY_ELEMENTS_MAX if value.is_cpu else int(found.is_direct)
    return bool(value.numel() <= limit)
