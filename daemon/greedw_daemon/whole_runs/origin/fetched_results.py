"""An attempt's results on the origin, with the paths at which the project is now."""

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from msgspec.structs import astuple, replace

from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState, WholeCommand
from greedw_daemon.whole_runs.result_kinds import TEMPORARY_DIRECTORIES
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_p2p.shipping.file_layout import is_below, is_within, replace_prefix

_COMPARED_FILES_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class FetchedResults:
    """The inputs of a delivery.

    Attributes:
        places: the project, and the other paths that were sent or named.
        submitted: the paths with which the run's first attempt has started.
        attempts: the results of all attempts in one directory, the current one last.
        original: the project's path at the submission.
        listed_as: the host's name for each result that has another one here.
        inputs: those of the current attempt.
        temporary: the places in a temporary directory that only the source names.
    """

    files: SentFiles
    project: str
    original: str
    working: str
    words: Sequence[str]
    places: Collection[str]
    submitted: PathList
    attempts: Sequence[PathList]
    listed_as: Mapping[bytes, bytes]
    inputs: RunInputs
    temporary: Collection[str]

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
        places = _places(command, submitted) | {original: project}
        moves = {old: new for old, new in places.items() if old != new}
        working = os.fsdecode(_moved(command.working, moves))
        words = [os.fsdecode(_moved(word, moves)) for word in command.words]
        names = {_moved(one.path, moves): one.path for one in attempts[-1].states if moves}
        uses = astuple(RunInputs.decode(attempts[-1].history.inputs))
        inputs = RunInputs(*(tuple(_moved(path, moves) for path in paths) for paths in uses))
        submitted, *attempts = (_moved_list(one, moves) for one in (submitted, *attempts))
        tops = set(places.values())
        named = set(map(os.fsdecode, (*command.new_paths, *command.source_paths)))
        spelled = (one for one in map(os.fsdecode, command.absolute_paths) if one in places)
        temporary = {
            places[one]
            for one in spelled
            if is_below(one, TEMPORARY_DIRECTORIES) and not is_below(one, named)
        }
        paths = project, original, working, words, tops
        return cls(files, *paths, submitted, attempts, names, inputs, temporary)

    @property
    def results(self) -> PathList:
        """The current attempt's results."""
        return self.attempts[-1]

    def path_of(self, result: PathState) -> str:
        """Return the fetched file of a result."""
        return f"{self.files.files}{os.fsdecode(self.listed_as.get(result.path, result.path))}"

    def has_place_for(self, name: str) -> bool:
        """Return whether a path is in the project, or was sent or named."""
        return name != self.project and is_below(name, self.places)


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


def _places(command: WholeCommand, submitted: PathList) -> dict[str, str]:
    """Return the real path of each place. A link is only another spelling of a sent path."""
    links = {state.path for state in submitted.states if state.kind is PathKind.LINK}
    spellings = set(map(os.fsdecode, command.places.values()))
    places = {name: name for name in spellings if os.fsencode(name) not in links}
    named = *command.new_paths, *command.source_paths, *command.absolute_paths
    for name in map(os.fsdecode, named):
        if not is_below(name, spellings):
            parent, base = os.path.split(name)
            real = os.path.join(os.path.realpath(parent), base)
            places[name] = os.path.realpath(name) if os.path.isdir(name) else real
    return places


def _moved(path: bytes, moves: Mapping[str, str]) -> bytes:
    return os.fsencode(replace_prefix(os.fsdecode(path), moves) or path)


def _moved_list(listed: PathList, moves: Mapping[str, str]) -> PathList:
    if not moves:
        return listed
    states = (
        replace(state, path=_moved(state.path, moves), target=_moved(state.target, moves))
        for state in listed.states
    )
    left = (replace(one, paths=tuple(_moved(p, moves) for p in one.paths)) for one in listed.left)
    distinct = PathList.of({one.path: one for one in states}.values())
    return replace(listed, states=distinct.states, left=tuple(left))
