"""A host's *own files*: the contents of a project that it has outside its store.

They are in the project's directory, where the previous run has left them, and among the spare
files (``spare_files``). Unlike the store's, they change with each command that runs.
"""

import os
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from greedw_daemon.store.entries import project_copy_entry
from greedw_daemon.system.file_systems import read_unnoticed
from greedw_daemon.whole_runs.directories import HostedFiles, read_command, read_project
from greedw_daemon.whole_runs.host.spare_files import SpareFiles, is_as_listed
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.cluster.whole_runs.records import RunOrder
from greedw_p2p.compute.shipping.manifest import FileContent
from greedw_p2p.limits import KIB

_BLOCK_BYTES: Final = 4 * KIB
_RECORD_BYTES: Final = 512
"""The share of one path in the index and in the baseline."""


class _MovingFile:
    """A file that a starting attempt may move from the first of some paths to the next.

    Its access time shows whether the running command has read it (``input_watch``).
    """

    def __init__(self, paths: list[bytes]) -> None:
        self._paths = paths

    def read(self, start: int, nbytes: int) -> bytes:
        for path in self._paths[:-1]:
            with suppress(FileNotFoundError):
                return read_unnoticed(path, start, nbytes)
        return read_unnoticed(self._paths[-1], start, nbytes)


class OwnFiles:
    """The contents of a project that a host has outside its store. All methods block."""

    def __init__(self, state_dir: Path, order: RunOrder) -> None:
        self._state_dir = state_dir
        self._submission = order.submission
        project = read_command(state_dir, order.submission).project
        self._copy = HostedFiles.of(state_dir, order.attempt).project_copy(project)
        self._spare = SpareFiles(state_dir, self._copy.path.name)
        self.entries: Final = project_copy_entry(self._copy.path.name), *self._spare.entries()

    def find_unchanged(self, contents: Collection[FileContent]) -> set[FileContent]:
        """Return those of some contents that an attempt finds, if no command runs before it."""
        return {*self._spare.find(contents), *self._indexed_files(contents).values()}

    def sources_to_copy(self, contents: Collection[FileContent]) -> dict[FileContent, _MovingFile]:
        """Return a file for some of the contents. The caller must verify its bytes.

        A starting attempt has no index yet, so its files count if their sizes and times fit.
        """
        root, index = self._copy.root, self._copy.read_index()
        paths = {content: [file.path] for content, file in self._spare.find(contents).items()}
        for state in self._states:
            if state.content is None or state.content not in contents:
                continue
            # An indexed file may have the size and the time of another content.
            is_new = state.path not in index.files and is_as_listed(root + state.path, state)
            if state.content in paths or is_new:
                paths.setdefault(state.content, []).append(root + state.path)
        for name, content in self._indexed_files(set(contents) - paths.keys()).items():
            paths[content] = [root + name]
        return {content: _MovingFile(found) for content, found in paths.items()}

    def bytes_to_copy(self) -> int:
        """Return the disk space of the files that the next attempt will write."""
        contents = {state.content for state in self._states if state.content}
        movable = [one for one, file in self._spare.find(contents).items() if not file.is_kept]
        present = [*movable, *self._indexed_files(contents).values()]
        needed = Counter(state.content for state in self._states if state.content)
        copied = sum(one.nbytes + _BLOCK_BYTES for one in (needed - Counter(present)).elements())
        return copied + _BLOCK_BYTES + len(self._states) * _RECORD_BYTES

    @cached_property
    def _states(self) -> tuple[PathState, ...]:
        return read_project(self._state_dir, self._submission).states

    def _indexed_files(self, contents: Collection[FileContent]) -> dict[bytes, FileContent]:
        index = self._copy.read_index()
        found: dict[bytes, FileContent] = {}
        for name, file in index.files.items():
            if file.content is not None and file.content in contents:
                with suppress(OSError):
                    if index.unchanged(name, os.lstat(self._copy.root + name)):
                        found[name] = file.content
        return found
