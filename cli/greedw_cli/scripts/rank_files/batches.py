"""Makes the changes that a rank delivers together appear at once.

No order of deliveries fits every script: a marker may stand for a file that is still open, for a
removal, or for a renamed directory. A rank therefore announces the paths of a *batch* first. Until
the batch ends, rank 0 waits before it uses one of them, and the other ranks get their earlier
entries.
"""

import io
import itertools
import os
import posix
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from greedw_cli.scripts.rank_files.paths import real_path
from greedw_p2p.compute.interception.policy import Use

POLL_S: Final = 0.005

_DIRECTORY: Final = "batches"
"""The place in rank 0's scratch directory for a file with the paths of each announcement."""


class Batches:
    """The batches that are arriving at the origin."""

    def __init__(self, scratch: Path) -> None:
        self._directory, self._numbers = scratch / _DIRECTORY, itertools.count()
        self._directory.mkdir(exist_ok=True)
        self._paths = defaultdict[int, set[str]](set)
        self._removed = defaultdict[int, set[str]](set)

    def announce(self, rank: int, paths: Iterable[str]) -> None:
        """Add paths to a rank's batch."""
        self._paths[rank].update(added := list(paths))
        partial = self._directory.with_suffix(".partial")
        partial.write_bytes(os.fsencode("\0".join(map(os.path.realpath, added))))
        partial.replace(self._directory / f"{rank}-{next(self._numbers)}")

    def end(self, rank: int | None = None) -> set[str]:
        """End the batch of a rank, or those of all ranks, and return their paths."""
        ended = set[str]()
        for one in [one for one in self._paths if rank in {None, one}]:
            ended |= self._paths.pop(one)
            self._removed.pop(one, None)
            for file in self._directory.glob(f"{one}-*"):
                file.unlink()
        return ended

    def record_removal(self, rank: int, path: str) -> None:
        """Take note that a rank has removed an entry, which may be a lock."""
        if path in self._paths.get(rank, ()):
            self._removed[rank].add(path)

    def is_removing(self, path: str) -> bool:
        """Return whether an entry must still count as present, until a batch has ended."""
        return any(path in paths for paths in self._removed.values())

    def must_wait(self, rank: int, path: str) -> bool:
        """Return whether a rank must wait for a path. Ranks with a batch could block each other."""
        return rank not in self._paths and self.has(path)

    def has(self, path: str) -> bool:
        """Return whether a path belongs to a batch."""
        return any(path in paths for paths in self._paths.values())


def await_batches(scratch: Path, path: str, use: Use) -> None:
    """On rank 0, wait for the batches that change a path. They end with their rank or the run."""
    try:
        names = posix.listdir(directory := f"{scratch}/{_DIRECTORY}")
    except FileNotFoundError:  # the process has outlived the run
        return
    real = real_path(path) if names else path
    for file in (f"{directory}/{name}" for name in names):
        with suppress(FileNotFoundError):
            paths, parents = _announced(file)
            if real in paths or (use in {Use.LIST, Use.READ_ALL, Use.MOVE} and real in parents):
                while posix.access(file, os.F_OK):
                    time.sleep(POLL_S)


@lru_cache(256)
def _announced(file: str) -> tuple[set[str], set[str]]:
    """Return the paths of an announcement, and the directories above them."""
    with io.FileIO(file) as content:
        paths = set(os.fsdecode(content.readall()).split("\0"))
    directories = map(Path, set(map(os.path.dirname, paths)))
    return paths, {str(one) for inner in directories for one in (inner, *inner.parents)}
