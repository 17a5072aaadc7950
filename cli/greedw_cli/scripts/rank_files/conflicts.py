"""Orders the ranks' writes to a file, and keeps ranks from reading the result of unordered ones.

A write *follows* another one if a collective lies between them, or if its rank has acquired a lock
in between. The exclusive creation of a file or directory counts as an acquisition. Writes of
several ranks that do not follow each other are a *conflict*, as long as their contents differ. A
conflict ends when a rank replaces the whole file in order, or removes it.

The origin keeps the user's files when a rank above 0 removes them. Such a *removal* is a conflict
for each later operation that would find the file, including tests and listings.
"""

import filecmp
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from greedw_cli.scripts.rank_files.paths import (
    Collectives,
    conflict_marker,
    removal_marker,
    signature,
    status_of,
)
from greedw_p2p.compute.shipping.file_layout import is_within, replace_prefix

CONFLICT_HINT: Final = (
    "give each rank its own file, or let only one rank write it. Ranks can also append to one "
    "file, or take turns under a file lock"
)
RENAME_HINT: Final = "renaming does not exclude other ranks, so do it under a file lock"
REMOVAL_HINT: Final = "let rank 0 remove it, or remove it yourself before the run"


class Write(NamedTuple):
    """The rank of a write, its number of earlier collectives, and its time at the origin."""

    rank: int
    collectives: int
    time_ns: int


class WriteOrder:
    """The synchronization of the ranks, during one start of a run."""

    def __init__(self, scratch: Path) -> None:
        self.collectives: Final = Collectives(scratch)
        """Those of rank 0."""

        self._started_ns = time.time_ns()
        self._acquisitions: dict[int, Write] = {}
        self._deliveries: dict[str, tuple[str, Write]] = {}
        """The last delivery to each file, with the signature that it has left."""

    def record_acquisition(self, rank: int, collectives: int) -> None:
        """Order a rank's next writes after all earlier ones."""
        self._acquisitions[rank] = Write(rank, collectives, time.time_ns())

    def has_acquired(self, rank: int, collectives: int) -> bool:
        """Return whether a rank has acquired a lock since its last collective."""
        return rank in self._acquisitions and self._acquisitions[rank].collectives == collectives

    def acquired_ns(self, rank: int) -> int:
        """Return the time of a rank's last acquisition, or 0."""
        if rank == 0:
            return self.collectives.acquired_ns
        return self._acquisitions[rank].time_ns if rank in self._acquisitions else 0

    def record_delivery(self, file: str, rank: int, collectives: int) -> None:
        """Remember the rank that has just changed a file."""
        write = Write(rank, collectives, time.time_ns())
        self._deliveries[file] = signature(status_of(file, follows=False)), write

    def last_delivery(self, file: str) -> Write | None:
        """Return the delivery that has made a file's last change, if any has."""
        found = self._deliveries.get(file)
        is_last = found and found[0] == signature(status_of(file, follows=False))
        return found[1] if found and is_last else None

    def follows(self, earlier: Write, rank: int, collectives: int) -> bool:
        """Return whether a rank has synchronized since another rank's write."""
        return earlier.collectives < collectives or earlier.time_ns < self.acquired_ns(rank)

    def follows_last_change(self, file: str, rank: int, collectives: int) -> bool:
        """Return whether the write of a rank above 0 follows a file's last change."""
        if last := self.last_delivery(file):
            return last.rank == rank or self.follows(last, rank, collectives)
        synchronized_ns = max(self.begun_ns(collectives), self.acquired_ns(rank))
        status = status_of(file, follows=False)
        return not status or status.st_ctime_ns < synchronized_ns

    def begun_ns(self, collectives: int) -> int:
        """Return the time at which rank 0 entered one of its newest collectives, or started."""
        return self.collectives.begun_ns(collectives) if collectives else self._started_ns


@dataclass(slots=True)
class Conflict:
    """The unordered versions of a file.

    Attributes:
        writers: the rank of each file that holds a version.
        last: the last of the writes.
        is_whole: whether each rank has written the whole file. Until it synchronizes, a writer can
            then read its own version, as if it had been the last.
        is_removal: the last writer has removed a file of the user, which greedw keeps.
        renamed_to: the file's new path, if that removal was a part of renaming it.
    """

    writers: dict[str, int]
    last: Write
    is_whole: bool
    is_removal: bool = False
    renamed_to: str = ""

    def has_different_versions(self) -> bool:
        """Return whether the writers still disagree. Rank 0 may have been in mid-write."""
        if self.is_removal:
            return True
        first, *others = [*filter(os.path.exists, self.writers)] or [""]
        with suppress(OSError):
            return not all(filecmp.cmp(first, other, shallow=False) for other in others)
        return True

    def describe(self, path: str) -> str:
        """Return the error for a rank that reads the file."""
        if self.is_removal:
            return (
                f"{path} cannot be read, because rank {self.last.rank} has removed or renamed it, "
                "and only rank 0 can remove files that are older than the run"
            )
        *ranks, last = map(str, sorted(set(self.writers.values())))
        writers = f"ranks {', '.join(ranks)} and {last} have" if ranks else f"rank {last} has"
        copies = ", ".join(os.path.basename(one) for one in self.writers if one != path)
        return (
            f"{path} cannot be read, because {writers} changed it at the same time, and greedw "
            f"cannot merge the changes. The other versions are in {copies}"
        )


class Conflicts:
    """The conflicts of a run, by real path. Markers let rank 0 find them without a request."""

    def __init__(self) -> None:
        self._conflicts: dict[str, Conflict] = {}
        self._marked: set[str] = set()
        self._scratch = Path()

    def start(self, scratch: Path) -> None:
        """Prepare a start or restart of the run, which follows all earlier writes."""
        self._scratch, marked, self._marked = scratch, self._marked, set()
        for conflict in self._conflicts.values():
            conflict.last = conflict.last._replace(collectives=-1)
        for path in marked:
            self.mark(path)
        for path, conflict in self.removals().items():
            self.add_removal(path, conflict.last)

    def add(self, path: str, writers: dict[str, int], last: Write, *, is_whole: bool) -> None:
        """Record an unordered write."""
        known = self._conflicts.setdefault(os.path.realpath(path), Conflict({}, last, is_whole))
        known.writers |= {os.path.realpath(file): rank for file, rank in writers.items()}
        known.last, known.is_whole, known.is_removal = last, known.is_whole and is_whole, False
        self.mark(path)

    def add_removal(self, path: str, last: Write, renamed_to: str = "") -> None:
        """Record a removal that the other ranks do not see."""
        real = os.path.realpath(path)
        self._conflicts[real] = Conflict(
            {}, last, is_whole=False, is_removal=True, renamed_to=renamed_to
        )
        self.mark(real)
        for one in (real, os.path.dirname(real)):
            Path(removal_marker(self._scratch, one)).touch()

    def removals(self) -> dict[str, Conflict]:
        """Return the removals whose entries still exist."""
        found = self._conflicts.items()
        return {path: one for path, one in found if one.is_removal and os.path.exists(path)}

    def end_removal(self, path: str) -> None:
        """Forget the removal of an entry that has been created again."""
        if (conflict := self.get(path)) and conflict.is_removal:
            self.end(path)

    def get(self, path: str) -> Conflict | None:
        """Return the conflict of a file, if it has one."""
        return self._conflicts.get(os.path.realpath(path)) if self._conflicts else None

    def within(self, path: str) -> dict[str, Conflict]:
        """Return the conflicts of a file, or of the files below a directory."""
        real = os.path.realpath(path)
        return {one: found for one, found in self._conflicts.items() if is_within(one, real)}

    def end(self, path: str) -> None:
        """Forget a file's conflict."""
        if self._conflicts:
            self._conflicts.pop(os.path.realpath(path), None)

    def move(self, old: str, new: str, collectives: int) -> list[str]:
        """Let the conflicts follow a renamed file or directory, and return their new paths."""
        names, moved = {os.path.realpath(old): os.path.realpath(new)}, list[str]()
        for path, conflict in self.within(old).items():
            del self._conflicts[path]
            if conflict.is_removal and conflict.last.collectives >= collectives:
                continue  # the renaming may as well have come first
            conflict.writers = {
                replace_prefix(f, names) or f: n for f, n in conflict.writers.items()
            }
            moved.append(replace_prefix(path, names) or path)
            self._conflicts[moved[-1]] = conflict
            self.mark(moved[-1])
            if conflict.is_removal:
                self.add_removal(moved[-1], conflict.last)
        return moved

    def mark(self, path: str) -> None:
        """Make rank 0 ask before it uses a file, or a directory above it."""
        path = os.path.realpath(path)
        while path not in self._marked:
            self._marked.add(path)
            marker = Path(conflict_marker(self._scratch, path))
            marker.parent.mkdir(exist_ok=True)
            marker.touch()
            path = os.path.dirname(path)
