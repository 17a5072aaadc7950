"""The one record of a step's data, which all guards of a process share.

Data is an array, a data frame or a long container. Its record has a digest of each part
(``data_parts.py``), and a shallow copy if the budget allows that. The copy lets greedw undo a
change, and shows a replaced item at once.

Each budget applies to the sum of all data, and serves the smallest data first. All digests are
those of the time of the record. The first step must not wait for them, so a fork hashes its
snapshot of the large data meanwhile. Hashing has a time limit, because a tensor may map a file that
takes hours to read. A record that exceeds it is not *exact*, and its script trains alone.
"""

import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from operator import eq, is_
from typing import Any, Final, TypeVar
from weakref import WeakSet, WeakValueDictionary

from greedw_p2p.compute.programs.type_guards import DICTS
from greedw_p2p.compute.pytorch.tensor_watch import is_watched
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.inputs.data_parts import (
    bytes_of,
    count_parts,
    has_overlap,
    is_sample_object,
    part_of,
    span_of,
    work_of,
)
from greedw_p2p.scripts.inputs.forked_results import ForkedResults
from greedw_p2p.scripts.inputs.shared_ranges import SharedRanges
from greedw_p2p.scripts.objects.contents import (
    BUFFERS,
    CONTAINERS,
    are_equal,
    copy_content,
    digest_of,
    is_a,
    version_of,
)

COPIED_ARRAY_BYTES_MAX: Final = 2**20
_COPIED_BYTES_MAX: Final = 2**25
"""The budget for the shallow copies of all data."""

SMALL_WORK_MAX: Final = 2**27
_RECORDING_S: Final = 0.05
"""The CPU time after which a fork is worth its cost."""

_HASHING_S: Final = 20.0
_SET_UP_FACTOR: Final = 2
"""The limit grows with the set-up's CPU time: creating data in memory takes longer than hashing."""

_PLAIN_ITEMS: Final[Any] = frozenset({bytes, dict, float, int, list, str, tuple})

ItemT = TypeVar("ItemT")


def within_budget(items: Iterable[ItemT], cost: Callable[[ItemT], int], budget: int) -> list[ItemT]:
    """Return the cheapest items whose total cost fits into a budget."""
    chosen: list[ItemT] = []
    for item in sorted(items, key=cost):
        budget -= cost(item)
        if budget < 0:
            break
        chosen.append(item)
    return chosen


class DataRecord:
    """The content that some data had at one time."""

    def __init__(self, value: Any) -> None:  # noqa: ANN401
        self.value: Final = value
        self._has_overlap: Final = has_overlap(value)
        self.work: Final = work_of(self._hashed)
        self.part_count: Final = count_parts(self._hashed, self.work)
        self.digests: Final[list[int]] = []
        """Those of the first parts."""

        self.snapshot: DataSnapshot | None = None
        """The source of the other digests, until a comparison needs them."""

        self.is_exact = True
        """False if some parts have no digests, or later ones."""

        self.copy: Any = None
        self._is_plain_list = False
        self._is_tensor: Final = is_a(value, torch.Tensor)
        self._is_container: Final = is_a(value, CONTAINERS)
        self._shape: Final = self._current_shape()
        self._version = version_of(value) if self._is_tensor else 0
        self._changed_part: int | None = None
        self._opens_objects = True

    @property
    def is_complete(self) -> bool:
        """Whether all parts have digests."""
        return len(self.digests) == self.part_count

    @property
    def is_copyable(self) -> bool:
        """Whether a copy is worth its memory."""
        if is_a(self.value, torch.nn.Parameter):
            return False
        return self._is_container or bytes_of(self.value) <= COPIED_ARRAY_BYTES_MAX

    def make_copy(self) -> None:
        """Set ``copy``."""
        self.copy = copy_content(self.value)
        if type(self.value) is list and self.copy:
            self._is_plain_list = type(self.copy[0]) in _PLAIN_ITEMS

    def recorded_parts(self) -> range:
        """Return the numbers of the parts that have digests, after waiting for the snapshot."""
        if self.snapshot is not None:
            self.snapshot.collect()
        return range(len(self.digests))

    def complete(self) -> None:
        """Record all remaining parts."""
        self.digests.extend(map(self.digest, range(len(self.recorded_parts()), self.part_count)))

    def has_changed(self) -> bool:
        """Compare everything that has been recorded."""
        return self.has_other_stamp() or self.has_other_items() or self.has_other_digests()

    def has_other_stamp(self) -> bool:
        """Make the test whose time does not depend on the size of unchanged data."""
        if self._changed_part is not None and self.has_other_part(self._changed_part):
            return True
        self._changed_part = None
        if not self._is_tensor:
            return self._current_shape() != self._shape
        if (version := version_of(self.value)) != self._version:
            if any(map(self._differs, self.recorded_parts())) or not self.is_exact:
                return True
            self._version = version
        return False

    def has_other_items(self) -> bool:
        """Return whether an item of a copied container has been replaced."""
        if self.copy is None or not self._is_container:
            return False
        # This compares pointers, and is many times faster. It fails if a new item holds arrays.
        if self._is_plain_list and attempt(eq, self.value, self.copy) is True:
            return False
        now, before = (one.values() if is_a(one, DICTS) else one for one in (self.value, self.copy))
        if len(now) != len(before):
            return True
        return not (all(map(is_, now, before)) or all(map(are_equal, now, before)))

    def has_other_digests(self) -> bool:
        """Compare all recorded parts."""
        return any(map(self.has_other_part, self.recorded_parts()))

    def has_other_part(self, number: int) -> bool:
        """Compare one recorded part. ``has_other_stamp`` then reports its change too."""
        return not is_watched(self.value) and self._differs(number)

    def tolerate_caches(self) -> bool:
        """Compare a container's objects by identity, and return whether it holds such objects.

        This suits samples that change themselves when they are read.
        """
        if not self._is_container or self._current_shape() != self._shape or self.has_other_items():
            return False
        items = self.value.values() if is_a(self.value, DICTS) else self.value
        first = next(iter(items), None)
        if not is_sample_object(first) or is_dataclass(first) or is_a(first, CONTAINERS):
            return False
        self._opens_objects = False
        self.digests[:] = map(self.digest, self.recorded_parts())
        return True

    def digest(self, number: int, arrays: list[Any] | None = None) -> int:
        """Return the digest of a part's current content, and add its arrays to ``arrays``."""
        part = part_of(self._hashed, number, self.part_count)
        is_opened = is_sample_object if self._opens_objects else None
        return digest_of(part, is_opened=is_opened, joins_tensors=True, arrays=arrays) % 2**64

    def _differs(self, number: int) -> bool:
        if self._current_shape() == self._shape and self.digest(number) == self.digests[number]:
            return False
        self._changed_part = number
        return True

    @property
    def _hashed(self) -> Any:  # noqa: ANN401
        return span_of(self.value) if self._has_overlap else self.value

    def _current_shape(self) -> object:
        if self._is_container or is_a(self.value, BUFFERS):
            return len(self.value)
        return None if self._is_tensor and self.value.is_nested else self.value.shape


class DataSnapshot:
    """The missing digests of some records, which a fork computes."""

    def __init__(self, records: Sequence[DataRecord], shared: SharedRanges, limit_s: float) -> None:
        """Raises OSError."""
        self._records: Final = records
        parts = self._parts = list(_missing_parts(records))
        self._results: Final = ForkedResults(
            lambda index: _snapshot_digest(*parts[index], shared), len(parts), limit_s
        )
        for record in records:
            record.snapshot = self

    def collect(self) -> None:
        """Add the digests to the records. If the fork has failed, use the current content."""
        for (record, _), digest in zip(self._parts, self._results.wait(), strict=False):
            record.digests.append(digest)
        for record in self._records:
            record.snapshot = None
            record.is_exact = record.is_complete
        _hash_for(self._records, self._results.deadline_s - time.monotonic(), time.monotonic)


class DataStore:
    """The records that any guard still uses."""

    def __init__(self) -> None:
        self._newest: Final = WeakValueDictionary[int, DataRecord]()
        self._copied: Final = WeakSet[DataRecord]()
        self._limit_s: Final = _HASHING_S + _SET_UP_FACTOR * time.process_time()

    def records_of(
        self, values: Sequence[Any], *, weights: Container[int] = (), may_fork: bool = False
    ) -> list[DataRecord]:
        """Return records of the current contents. Unchanged data keeps its record.

        ``weights`` has the ids of the model's tensors, which are hashed without a time limit,
        because a saved state must have each of their changes.
        """
        records: list[DataRecord] = []
        new: list[DataRecord] = []
        for value in values:
            record = self._newest.get(id(value))
            if record is None or is_watched(value) or record.has_changed():
                record = self._newest[id(value)] = DataRecord(value)
                new.append(record)
                if id(value) in weights or is_a(value, torch.nn.Parameter) or is_watched(value):
                    record.complete()
            records.append(record)
        if new:
            self._copy(new)
            self._hash([one for one in new if not one.is_complete], may_fork=may_fork)
        return records

    def _copy(self, records: Sequence[DataRecord]) -> None:
        room = _COPIED_BYTES_MAX - sum(bytes_of(one.copy) for one in self._copied)
        copyable = (one for one in records if one.is_copyable)
        # The other half stays free for data that changes, and then has two records.
        for record in within_budget(copyable, lambda one: bytes_of(one.value), room // 2):
            record.make_copy()
            self._copied.add(record)

    def _hash(self, records: Sequence[DataRecord], *, may_fork: bool) -> None:
        for record in within_budget(records, lambda one: one.work, SMALL_WORK_MAX):
            record.complete()
        if may_fork:
            _hash_for(records, _RECORDING_S, time.thread_time)
            if large := [one for one in records if not one.is_complete]:
                with suppress(OSError):  # this process hashes them instead
                    shared = SharedRanges()
                    if private := [one for one in large if shared.is_private(one.value)]:
                        DataSnapshot(private, shared, self._limit_s)
        remaining = [one for one in records if one.snapshot is None]
        _hash_for(remaining, self._limit_s, time.monotonic)
        for record in remaining:
            record.is_exact = record.is_complete


def _snapshot_digest(record: DataRecord, number: int, shared: SharedRanges) -> int:
    """Return a digest in the fork. Its failure makes the record inexact."""
    arrays: list[Any] = []
    digest = record.digest(number, arrays)
    if any(map(shared.includes, arrays)):  # ``is_private`` has seen only the first items
        raise ValueError("a fork has no snapshot of shared memory")
    return digest


def _hash_for(records: Sequence[DataRecord], limit_s: float, clock: Callable[[], float]) -> None:
    deadline_s = clock() + limit_s
    for record, number in _missing_parts(records):
        if clock() >= deadline_s:
            break
        record.digests.append(record.digest(number))


def _missing_parts(records: Sequence[DataRecord]) -> Iterator[tuple[DataRecord, int]]:
    """Yield the parts without digests, smallest data first."""
    for record in sorted(records, key=lambda one: one.work):
        yield from ((record, number) for number in range(len(record.digests), record.part_count))
