"""Watches the directories that hold a file per sample or shard, at a constant cost per step.

A few observed files stand for all *similar* ones: those with their suffixes, in their directories
and in the directories beside those. The working directory and its parents also hold outputs, so a
similar file there differs only in its numbers.
"""

import os
import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.interception.directory_watcher import DirectoryWatcher, FileEvent
from greedw_p2p.compute.shipping.file_layout import is_within

_NUMBER: Final = re.compile(r"\d+")


@dataclass(frozen=True, slots=True)
class _SimilarFiles:
    """The files below ``root`` whose names have one of the ``kinds``; with None, all files."""

    root: str
    is_recursive: bool
    kind_of: Callable[[str], str]
    kinds: frozenset[str] | None
    includes_new: bool
    """Whether the steps list the directory or look for optional files, and so see a new one."""

    def matches(self, name: str) -> bool:
        return self.kinds is None or self.kind_of(name) in self.kinds


class SampleDirectories:
    """The similar files that exist now. All paths are real ones."""

    def __init__(
        self, varying: Iterable[str], listed: Collection[str], read: Collection[str]
    ) -> None:
        """Start watching.

        Args:
            varying: the existing or missing files that only some of the samples have used.
            listed: the directories that the samples have listed.
            read: all files that the samples have used.
        """
        self._watcher: DirectoryWatcher | None = None
        self._directories: Final[dict[str, list[tuple[_SimilarFiles, Any]]]] = {}
        """Each directory's sets of files, with the hashes of the names that belong to them."""

        for files in {*_similar_files(varying, listed), *(_listing(one, read) for one in listed)}:
            self._add(files)

    @property
    def is_complete(self) -> bool:
        """False if the kernel's limits leave a directory unwatched."""
        return self._watcher is None or self._watcher.is_complete

    @property
    def is_empty(self) -> bool:
        """Whether no directory is watched."""
        return not self._directories

    def includes(self, path: str) -> bool:
        """Return whether a change of a file or a directory could affect a sample."""
        parent, name = os.path.split(path)
        return path in self._directories or any(
            (files.matches(name) and (files.includes_new or hash(name) in names))
            or (files.includes_new and files.is_recursive and os.path.isdir(path))
            for files, names in self._directories.get(parent, ())
        )

    def changes(self) -> set[str]:
        """Return the paths that any process has changed since the last call."""
        if self._watcher is None or not self.is_complete:
            return set()
        events, overflowed = self._watcher.changes()
        relevant = FileEvent.CONTENT | FileEvent.NAME
        return overflowed | {
            p for p, mask in events.items() if mask & relevant and self.includes(p)
        }

    def close(self) -> None:
        """Release the kernel's watches."""
        if self._watcher is not None:
            self._watcher.close()

    def _add(self, files: _SimilarFiles) -> None:
        pending, seen = [files.root], {files.root}
        while pending:
            directory = pending.pop()
            # The steps cannot read a missing or forbidden directory either.
            with suppress(OSError), os.scandir(directory) as entries:
                self._watcher = self._watcher or DirectoryWatcher()
                self._watcher.watch(directory, directory)
                names: list[int] = []
                for entry in entries:
                    if files.matches(entry.name):
                        names.append(hash(entry.name))
                    if files.is_recursive and entry.is_dir():
                        below = os.path.realpath(entry) if entry.is_symlink() else entry.path
                        if below not in seen and not _holds_outputs(below):
                            seen.add(below)
                            pending.append(below)
                self._directories.setdefault(directory, []).append((files, np.array(names)))


def _similar_files(varying: Iterable[str], listed: Collection[str]) -> Iterable[_SimilarFiles]:
    groups: dict[str, list[str]] = {}
    for path in varying:
        groups.setdefault(_top_of(os.path.dirname(path)), []).append(path)
    for paths in groups.values():
        parents = set(map(os.path.dirname, paths))
        root = os.path.commonpath(parents)
        kind_of = _without_numbers if _holds_outputs(root) else _suffix
        kinds = frozenset(kind_of(os.path.basename(path)) for path in paths)
        includes_new = not (parents.isdisjoint(listed) and all(map(os.path.exists, paths)))
        yield _SimilarFiles(root, len(parents) > 1, kind_of, kinds, includes_new)


def _listing(directory: str, read: Iterable[str]) -> _SimilarFiles:
    kinds = frozenset(_suffix(path) for path in read if os.path.dirname(path) == directory)
    return _SimilarFiles(directory, False, _suffix, kinds or None, includes_new=True)  # noqa: FBT003


def _top_of(directory: str) -> str:
    """Return a directory's outermost parent that does not hold the outputs too."""
    while not (_holds_outputs(directory) or _holds_outputs(os.path.dirname(directory))):
        directory = os.path.dirname(directory)
    return directory


def _holds_outputs(directory: str) -> bool:
    return directory == os.sep or is_within(os.getcwd(), directory)


def _suffix(name: str) -> str:
    _, dot, suffix = name.rpartition(os.sep)[2].rpartition(".")
    return suffix if dot and not suffix.isdigit() else ""


def _without_numbers(name: str) -> str:
    return _NUMBER.sub("0", name)
