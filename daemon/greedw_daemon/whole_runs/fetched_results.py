"""An attempt's results on the origin, with the paths at which the project is now."""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from msgspec.structs import replace

from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.path_lists import PathList, PathState, WholeCommand
from greedw_p2p.shipping.file_layout import is_within

_COMPARED_FILES_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class FetchedResults:
    """The inputs of a delivery.

    Attributes:
        attempts: the results of all attempts in one directory, the current one last.
        original: the project's path at the submission.
    """

    files: SentFiles
    project: str
    original: str
    working: str
    words: Sequence[str]
    submitted: PathList
    attempts: Sequence[PathList]

    @classmethod
    def of(
        cls,
        files: SentFiles,
        command: WholeCommand,
        submitted: PathList,
        attempts: Sequence[PathList],
        project: str,
    ) -> Self:
        """Describe the results for the directory ``project``, which may have been moved."""
        original = os.fsdecode(command.project)
        working = _moved(command.working, original, project)
        words = [os.fsdecode(_moved(word, original, project)) for word in command.words]
        submitted, *attempts = (
            _moved_list(one, original, project) for one in (submitted, *attempts)
        )
        return cls(files, project, original, os.fsdecode(working), words, submitted, attempts)

    @property
    def results(self) -> PathList:
        """The current attempt's results."""
        return self.attempts[-1]

    def path_of(self, result: PathState) -> str:
        """Return the fetched file of a result."""
        return f"{self.files.files}{os.fsdecode(_moved(result.path, self.project, self.original))}"


def find_project(original: str, submitted: PathList, near: Path | None) -> str | None:
    """Return a project's directory. One that is gone is searched at and above a directory."""
    if os.path.isdir(original):
        return os.path.realpath(original)
    files = [one for one in submitted.states if one.content and is_within(one.name, original)]
    sample = files[:: len(files) // _COMPARED_FILES_MAX + 1]
    for directory in map(str, () if near is None else (near, *near.parents)):
        found = sum(_is_at(one, directory + one.name.removeprefix(original)) for one in sample)
        if found and 2 * found >= len(sample):
            return directory
    return None


def _is_at(state: PathState, path: str) -> bool:
    with suppress(OSError):
        return os.lstat(path).st_mtime_ns == state.modified_ns
    return False


def _moved(path: bytes, old: str, new: str) -> bytes:
    if old == new or not is_within(name := os.fsdecode(path), old):
        return path
    return os.fsencode(new + name.removeprefix(old))


def _moved_list(listed: PathList, old: str, new: str) -> PathList:
    if old == new:
        return listed
    states = (
        replace(state, path=_moved(state.path, old, new), target=_moved(state.target, old, new))
        for state in listed.states
    )
    return PathList.of(states, continues=listed.continues)
