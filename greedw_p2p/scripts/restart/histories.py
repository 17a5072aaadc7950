"""Stores the earlier entries of a growing list, such as that of the losses, only once.

The *start* of such a history grows by whole blocks, which are appended to one file. A restart
checkpoint links to that file, and encodes only the later entries. The script may still edit any
entry, and Python cannot report that. Each checkpoint therefore compares the start with the list, in
native code and mostly by pointers. An edited list gets a new start.
"""

import copy
import secrets
from collections import OrderedDict, defaultdict
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from functools import reduce
from operator import attrgetter, getitem, is_, methodcaller
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.objects.contents import memory_of
from greedw_p2p.scripts.restart.nested_items import NestedItems

BLOCK_ENTRIES: Final = 4096
_BLOCK_ITEMS_MAX: Final = 64 * BLOCK_ENTRIES
_DEPTH_MAX: Final = 6
_SEARCHED_LENGTHS: Final[dict[Any, int]] = {
    dict: 1024, defaultdict: 1024, OrderedDict: 1024, list: 16,
}  # fmt: skip
"""The containers that may hold a history, with their largest lengths."""

_ITEM_TYPES: Final[Any] = frozenset({
    type(None), bool, int, float, str, dict, list, tuple, np.float32, np.float64, np.int64,
    torch.Tensor,
})  # fmt: skip
_VERSION: Final = attrgetter("_version")

KeyPath = tuple[Any, ...]


class StoredEntries(NamedTuple):
    """A file whose first ``nbytes`` hold the first entries of a history."""

    file: Path | None = None
    length: int = 0
    nbytes: int = 0


class HistoryStart:
    """The first entries of a history."""

    def __init__(self) -> None:
        self.name: Final = f"history-{secrets.token_hex(8)}"
        self.entries: Final[list[Any]] = []
        self.stored = StoredEntries()
        self._containers: Final[list[Any]] = []
        self._copies: Final[list[Any]] = []
        self._tensors: Final[list[Tensor]] = []
        self._versions: Final[list[int]] = []

    def is_start_of(self, history: list[Any]) -> bool:
        """Return whether a list begins with the entries, and none has been modified in place."""
        # Another list, unlike a copy, may have equal entries of another type.
        sampled = slice(0, BLOCK_ENTRIES, BLOCK_ENTRIES // 8)
        return (
            all(map(is_, history[sampled], self.entries[sampled]))
            and _starts_with(history, self.entries)
            and list(map(_VERSION, self._tensors)) == self._versions
            and _are_equal(self._containers, self._copies)
        )

    def extend(self, history: list[Any]) -> None:
        """Add the further blocks of a list that begins with the entries."""
        while block := _block_at(history, len(self.entries)):
            entries, *containers = block.of_type((dict, list))
            tensors = list(block.of_type(torch.Tensor))
            self.entries.extend(entries)
            self._containers.extend(containers)
            self._copies.extend(map(methodcaller("copy"), containers))
            self._tensors.extend(tensors)
            self._versions.extend(map(_VERSION, tensors))


class _Histories:
    """The starts of the lists that the last two checkpoints have used."""

    def __init__(self) -> None:
        self._current: list[HistoryStart] = []
        self._earlier: list[HistoryStart] = []
        self._compared: dict[int, tuple[list[Any], HistoryStart]] | None = None

    @contextmanager
    def comparing_once(self) -> Generator[None]:
        """Return a context for several calls of ``split``, between which no list changes."""
        self._compared = {}
        try:
            yield
        finally:
            self._compared = None

    def split(self, value: object) -> tuple[Any, dict[KeyPath, HistoryStart]]:
        """Return a value without the starts of its long lists, and those by the lists' keys."""
        starts: dict[KeyPath, HistoryStart] = {}
        visited: dict[int, object] = {}

        def shortened(one: Any, path: KeyPath) -> object:  # noqa: ANN401
            limit = _SEARCHED_LENGTHS.get(type(one))
            if limit is None or len(path) > _DEPTH_MAX:
                return one
            if (identity := id(one)) in visited:
                return visited[identity]
            result = visited[identity] = one
            is_list = one.__class__ is list
            if len(one) <= limit:
                for key, item in list[Any](enumerate[Any](one) if is_list else one.items()):
                    if (short := shortened(item, (*path, key))) is not item:
                        result = copy.copy(one) if result is one else result
                        result[key] = short
            elif is_list and len(one) >= BLOCK_ENTRIES and (start := self._start_of(one)).entries:
                starts[path] = start
                result = one[len(start.entries) :]
            visited[identity] = result
            return result

        return shortened(value, ()), starts

    def end_checkpoint(self) -> None:
        """Forget the lists that this checkpoint has not used."""
        self._earlier = sorted(self._current, key=lambda one: -len(one.entries))
        self._current = []

    def _start_of(self, history: list[Any]) -> HistoryStart:
        if self._compared is None:
            return self._find_start(history)
        if id(history) not in self._compared:
            self._compared[id(history)] = history, self._find_start(history)
        return self._compared[id(history)][1]

    def _find_start(self, history: list[Any]) -> HistoryStart:
        # These must not grow, because results of ``split`` refer to their entries.
        for start in self._current:
            if history is start.entries:
                return start
        for start in self._current:
            if start.is_start_of(history) and _block_at(history, len(start.entries)) is None:
                return start
        unused = (one for one in self._earlier if one not in self._current)
        start = next((one for one in unused if one.is_start_of(history)), HistoryStart())
        start.extend(history)
        if start.entries:
            self._current.append(start)
        return start


HISTORIES: Final = _Histories()


def with_starts(value: Any, starts: Mapping[KeyPath, list[Any]]) -> Any:  # noqa: ANN401
    """Insert the entries that ``split`` has removed from a value."""
    for path, entries in starts.items():
        history: Any = reduce(getitem, path, value)
        history[:0] = entries
    return value


def _block_at(history: list[Any], first: int) -> NestedItems | None:
    """Return the items of a whole block, if they are plain data whose changes a start shows."""
    if len(entries := history[first : first + BLOCK_ENTRIES]) < BLOCK_ENTRIES:
        return None
    if not NestedItems(entries[0], BLOCK_ENTRIES).types <= _ITEM_TYPES:
        return None
    items = NestedItems(entries, _BLOCK_ITEMS_MAX)
    if items.count >= _BLOCK_ITEMS_MAX or items.is_too_deep or not items.types <= _ITEM_TYPES:
        return None
    tensors = list(items.of_type(torch.Tensor))
    if not all(map(_is_separate_number, tensors)):
        return None
    # Entries that share an object, or are views of a weight, must be stored together.
    shared = [*map(memory_of, tensors), *map(object.__hash__, items.of_type((dict, list)))]
    return items if len(set(shared)) == len(shared) else None


def _is_separate_number(tensor: Tensor) -> bool:
    if tensor.ndim or tensor.requires_grad or tensor.is_inference() or not memory_of(tensor):
        return False
    return bool(tensor.untyped_storage().nbytes() == tensor.element_size())


def _starts_with(history: list[Any], entries: list[Any]) -> bool:
    # A slice of the history would write the reference count of every entry.
    count = len(entries)
    entries += history[count:]
    try:
        return _are_equal(history, entries)
    finally:
        del entries[count:]


def _are_equal(one: list[Any], other: list[Any]) -> bool:
    return attempt(lambda: one == other) is True  # a replaced entry may be an array
