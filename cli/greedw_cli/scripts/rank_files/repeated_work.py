"""Detects work that a script means to run once per disk, but that several ranks have run.

Every rank runs all lines of a shell script, and any work that a script does not limit to one rank.
Equal results are harmless, and different contents of one file are a conflict on the shared disk.
This module covers the remaining case: ranks fill a directory with different files, as in a random
split.

Such work contains no collective. After each collective, the origin therefore compares the files
that a rank has delivered since the previous one with those that rank 0 has written in the same
directories. Both are taken from the disk, so they include the files of child processes and native
code. Ranks that divide their work also fill one directory, and a padded batch even makes them
repeat some files. The rules are therefore:

- The run ends if a file is in another directory than rank 0's file of that name, and at least a
  third of the rank's files repeat those of rank 0.
- The run ends if such files are copies of those of rank 0. A script that skips existing files
  repeats none.
- The run ends if the rank has added many files to a directory, and repeated even more there.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from greedw_cli.scripts.rank_files.conflicts import WriteOrder
from greedw_cli.scripts.rank_files.paths import digest_of

ONCE_HINT: Final = (
    "if the files are meant to be written once, delete the mixed directories, and test RANK or "
    "torch.distributed.get_rank(). Each rank runs the whole of a shell script"
)

FILES_MIN: Final = 3
"""Fewer files match no rule, so a step that writes them needs no request."""

_ENTRIES_PER_FILE_MAX: Final = 1000
"""A directory with more entries for each of a rank's files is not searched after every step."""

_TICK_NS: Final = 10_000_000
"""The time of a file can lag the clock by this much."""

_MANY_FILES: Final = 8
"""More than a rank's own logs and parts of a checkpoint in one directory."""

WrittenFiles = Mapping[str, set[str]]
"""The names of files by their directory on the user's machine."""


def find_mixed_directory(own: WrittenFiles, first: WrittenFiles) -> str | None:
    """Return a directory in which a rank has repeated work of rank 0 with another result."""
    common = sorted(own.keys() & first.keys())
    added = {path: own[path] - first[path] for path in common}
    repeated = {path: len(own[path]) - len(added[path]) for path in common}
    omitted = {name for path in common for name in first[path] - own[path]}
    if 2 * sum(repeated.values()) >= sum(map(len, added.values())):
        for path in common:
            if not omitted.isdisjoint(added[path]):
                return path
    return next((path for path in common if repeated[path] > len(added[path]) >= _MANY_FILES), None)


def find_misplaced_copies(own: WrittenFiles, first: WrittenFiles) -> str | None:
    """Find files that two ranks have sorted into different directories."""
    common = sorted(own.keys() & first.keys())
    places = {name: path for path in common for name in first[path] - own[path]}
    moved = ((path, n) for path in common for n in sorted(own[path] - first[path]) if n in places)
    sample = list(islice(moved, _MANY_FILES))
    with suppress(OSError):
        digests = [{_digest(one, name) for one in (path, places[name])} for path, name in sample]
        # Files with one content for all names, such as markers, are no evidence.
        if all(len(pair) == 1 for pair in digests) and len(set[bytes]().union(*digests)) > 1:
            return sample[0][0]
    return None


def _digest(directory: str, name: str) -> bytes:
    if not os.path.isfile(path := os.path.join(directory, name)):
        return os.fsencode(os.path.realpath(path))
    return digest_of(path, os.path.getsize(path))


class _Interval(NamedTuple):
    """A rank's files between two collectives."""

    collectives: int
    started_ns: int
    files: defaultdict[str, set[str]]


class RepeatedWork:
    """The origin's record of the files that each rank has delivered since its last collective."""

    def __init__(self, order: WriteOrder) -> None:
        self._order = order
        self._intervals: dict[int, _Interval] = {}

    def record(self, rank: int, path: str, collectives: int) -> None:
        """Take note of a delivery, even if the origin has had its content."""
        if rank not in self._intervals or self._intervals[rank].collectives != collectives:
            started_ns = self._order.begun_ns(collectives)
            self._intervals[rank] = _Interval(collectives, started_ns, defaultdict(set))
        directory, name = os.path.split(path)
        self._intervals[rank].files[directory].add(name)

    def compare(self, rank: int, count_entries: Callable[[str], int]) -> str | None:
        """Compare a rank's files with those of rank 0, after the collective that follows them."""
        if (interval := self._intervals.pop(rank, None)) is None:
            return None
        times = range(interval.started_ns, self._order.begun_ns(interval.collectives + 1))
        entries_max = _ENTRIES_PER_FILE_MAX * sum(map(len, interval.files.values()))
        own, first = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
        for directory, names in interval.files.items():
            if count_entries(directory) > entries_max:
                continue
            with suppress(OSError), os.scandir(directory) as entries:  # rank 0 may remove them now
                for entry in entries:
                    if is_own := entry.name in names:
                        own[directory].add(entry.name)
                    if entry.is_dir(follow_symlinks=False) or self._order.last_delivery(entry.path):
                        continue
                    changed_ns = entry.stat(follow_symlinks=False).st_ctime_ns
                    if changed_ns in times or (is_own and changed_ns > times.start - _TICK_NS):
                        first[directory].add(entry.name)
        return find_misplaced_copies(own, first) or find_mixed_directory(own, first)
