"""Undoes the damage that the checks do to a data set that modifies its samples when they are read.

``image = self.images[i]; image /= 255`` works with loader workers, as each epoch has new copies
of the data. The checks read the script's own data, and do so repeatedly.

A cache changes a row only once. It is left as it is, because other variables may describe it,
unless ``reading_state.py`` restores those too.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.programs.generators import ProgramGenerators
from greedw_p2p.compute.programs.type_guards import DICTS, attributes_of
from greedw_p2p.compute.pytorch.tensors import flatten_arguments, torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.loaders.reading_state import (
    DatasetAttributes,
    SeededRead,
    is_private_array,
    may_need_restoring,
    needs_restoring,
    try_once,
)
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    SCALARS,
    copy_content,
    digest_of,
    is_a,
    parts_of,
    set_content,
)
from greedw_p2p.scripts.objects.side_effects import generator_states, seeded

_COPIED_BYTES_MAX: Final = 2**25
"""No further rows are copied if the reads have left this many bytes unchanged."""

_DEPTH_MAX: Final = 4
_COLUMNS_MAX: Final = 16
"""A container with at most this many items may hold columns, or the fields of one sample."""

_POINTER_BYTES: Final = 8


class _Part:
    """An array or a container within a sample, with its content before the first read."""

    def __init__(self, value: Any) -> None:  # noqa: ANN401
        self._value: Final = value
        self._content: Final = copy_content(value)
        self._digest = digest_of(value)
        self.changes = 0

    def compare(self) -> None:
        digest = digest_of(self._value)
        self.changes += digest != self._digest
        self._digest = digest

    @property
    def is_damaged(self) -> bool:
        has_lost_items = not is_a(self._value, ARRAYS) and len(self._value) < len(self._content)
        return self.changes > 1 or has_lost_items

    def restore(self) -> None:
        if self.changes:
            set_content(self._value, self._content)


class RecordingDataset:
    """Copies the rows of each sample before its first read."""

    def __init__(self, dataset: object, reader: Any, generators: ProgramGenerators) -> None:  # noqa: ANN401
        """``reader`` is the data set as the loader's workers see it."""
        self._dataset: Final = dataset
        self._reader: Final = reader
        self._generators: Final = generators
        self._parts: Final[dict[int, list[tuple[int, _Part]]]] = {}
        """By sample, each part with the id of its column."""

        self._free_bytes = _COPIED_BYTES_MAX
        self._attributes: DatasetAttributes | None = None
        if getattr(self._reader, "__getitems__", None):
            self.__getitems__ = self._read_many

    def __len__(self) -> int:
        return len(self._reader)

    def __getitem__(self, index: int) -> object:
        self._begin()
        self._record(index)
        return self._reader[index]

    def _read_many(self, indices: Sequence[int]) -> object:
        self._begin()
        for index in indices:
            self._record(index)
        return self._reader.__getitems__(indices)

    def _begin(self) -> None:
        if self._attributes is None and may_need_restoring(self._dataset):
            self._attributes = DatasetAttributes(self._dataset)
            if self._reader is self._dataset:  # a worker makes the trial with its own attributes
                try_once(self._dataset, self._attributes, len(self), self._seeded_read)

    def _seeded_read(self, index: int) -> SeededRead:
        self._record(index)
        with seeded(index), self._generators.restoring():
            if isinstance(read := attempt(lambda: self._reader[index]), Unknown):
                return SeededRead(None, None)
            leaves = flatten_arguments(read)
            sample = digest_of([leaf for leaf in leaves if is_a(leaf, (*ARRAYS, *SCALARS))])
            return SeededRead(sample, (generator_states(), digest_of(self._generators.states())))

    def _record(self, index: int) -> None:
        if not is_a(index, (int, np.integer)):  # a later check refuses such a sampler
            return
        if index in self._parts:
            for _, part in self._parts[index]:
                part.compare()
            return
        self._parts[index] = []
        for column, row in _rows_of(self._dataset, index, _DEPTH_MAX):
            for value in _mutable_parts(row, _DEPTH_MAX):
                nbytes = value.nbytes if is_a(value, ARRAYS) else _POINTER_BYTES * len(value)
                if nbytes <= self._free_bytes or self._modifies_rows:
                    self._free_bytes -= nbytes
                    self._parts[index].append((column, _Part(value)))

    @cached_property
    def _modifies_rows(self) -> bool:
        """Whether a row has changed by the time that the copies reach their limit."""
        parts = [part for some in self._parts.values() for _, part in some]
        for part in parts:
            part.compare()
        return any(part.changes for part in parts)

    def restore(self) -> None:
        """Undo the changes to each column in which a read has damaged a row."""
        for index, some in self._parts.items():
            self._record(index)
            if any(part.changes == 1 for _, part in some):
                self._repeat(index)
        parts = [one for some in self._parts.values() for one in some]
        damaged = {column for column, part in parts if part.is_damaged}
        for column, part in reversed(parts):  # the oldest copy of a shared part counts
            if column in damaged or needs_restoring(self._dataset):
                part.restore()
        if self._attributes is not None and needs_restoring(self._dataset):
            self._attributes.restore()

    def _repeat(self, index: int) -> None:
        """Read a changed sample again, which distinguishes a cache from damage."""
        with seeded(index), self._generators.restoring():
            read = attempt(lambda: self._reader[index])
        if isinstance(read, Unknown):  # a converted field cannot be converted again
            for _, part in self._parts[index]:
                part.changes *= 2
        self._record(index)


def _rows_of(data: Any, index: int, depth: int) -> Iterator[tuple[int, object]]:  # noqa: ANN401
    """Yield the id of each array or list of a data set, and its row for a sample."""
    kind: type = data.__class__
    library = torch.utils.data
    children: list[object] = []
    if kind is library.Subset and index < len(data):
        yield from _rows_of(data.dataset, int(data.indices[index]), depth)
    elif kind is library.ConcatDataset and index < len(data):
        number = bisect_right(data.cumulative_sizes, index)
        first = data.cumulative_sizes[number - 1] if number else 0
        yield from _rows_of(data.datasets[number], index - first, depth)
    elif is_private_array(data):
        if data.ndim and index < len(data):
            yield id(data), data[index : index + 1]
    elif kind in {list, tuple, *DICTS}:
        if len(data) <= _COLUMNS_MAX:
            children = list(data.values() if kind in DICTS else data)
        elif kind not in DICTS and index < len(data):
            yield id(data), data[index]
    elif depth == _DEPTH_MAX or is_a(data, library.Dataset):
        children = list(attributes_of(data).values())
    for child in children if depth else ():
        yield from _rows_of(child, index, depth - 1)


def _mutable_parts(value: Any, depth: int) -> Iterator[Any]:  # noqa: ANN401
    kind: type = value.__class__
    if is_private_array(value) or kind in {list, dict}:
        yield value
    if depth and kind in {list, tuple, *DICTS}:
        for item in parts_of(value).values() if kind in DICTS else value:
            if kind is list and is_a(item, SCALARS) and len(value) > _COLUMNS_MAX:
                return  # a list of tokens
            yield from _mutable_parts(item, depth - 1)
