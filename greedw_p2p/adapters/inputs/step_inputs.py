"""The recorded inputs of a training step (``input_search.py``), and their changes."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from greedw_p2p.adapters.context.contents import (
    CONTAINERS,
    MISSING,
    is_a,
    memory_of,
    parts_of,
)
from greedw_p2p.adapters.inputs.framework_counters import counters_of
from greedw_p2p.adapters.inputs.input_records import (
    Input,
    InputChange,
    are_equal,
)
from greedw_p2p.adapters.inputs.input_rules import (
    class_of,
    unnamed_place,
)
from greedw_p2p.adapters.inputs.input_search import InputSearch, has_same_parts
from greedw_p2p.adapters.inputs.input_tables import InputTables
from greedw_p2p.pytorch.tensors import torch


class StepInputs:
    """The values that the inputs had at one time. Each guard has its own."""

    def __init__(
        self, search: InputSearch, *, with_data: bool = True, with_samples: bool = True
    ) -> None:
        """Record the current values.

        Arrays and long containers are recorded only ``with_data``, and the objects that only the
        data set reaches only ``with_samples``.
        """
        self._search: Final = search
        self.inputs = [one.duplicate() for one in search.inputs(with_samples=with_samples)]
        self.is_complete: Final = search.is_complete
        self._tables: Final = InputTables()
        if with_data:
            self.record_data(search.recorded_data)

    def record_data(self, known: Mapping[int, Input]) -> None:
        """Record the data. ``known`` has earlier records that still apply, by the data's id."""
        for found in self.data():
            if (earlier := known.get(id(found.value))) is None:
                found.record()
            else:
                found.record_as(earlier)

    def data(self) -> list[Input]:
        """Return the arrays and the long containers."""
        return [one for one in self.inputs if one.parts is None]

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
                for key in self._search.direct_keys(found, found.parts):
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
        if has_same_parts(found.value, before):
            return []
        now = parts_of(found.value)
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
        direct = self._search.direct_keys(found, parts)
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
