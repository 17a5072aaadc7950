"""Converts the paths of a submission to the paths at which the user's files are now.

While a run is away, its project may be moved, and a named path may lead through a link. After
``mv /a /b``, the result that the host lists as ``/a/model.pt`` belongs at ``/b/model.pt``.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import astuple, replace

from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState, WholeCommand
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_p2p.compute.shipping.file_layout import is_below, is_within, replace_prefix

_COMPARED_FILES_MAX: Final = 1000


class CurrentPaths:
    """The conversion for one run, whose project is now the directory ``project``."""

    def __init__(self, command: WholeCommand, submitted: PathList, project: str) -> None:
        self.places: Final = _real_places(command, submitted)
        """The current path of the project, and of each other path that was sent or named."""

        self.places[os.fsdecode(command.project)] = project
        self._moves = {old: new for old, new in self.places.items() if old != new}

    def of_path(self, path: bytes) -> bytes:
        """Convert one path."""
        if not self._moves:
            return path
        return os.fsencode(replace_prefix(os.fsdecode(path), self._moves) or path)

    def of_inputs(self, inputs: RunInputs) -> RunInputs:
        """Convert the paths that a command has used."""
        return RunInputs(*(tuple(map(self.of_path, paths)) for paths in astuple(inputs)))

    def of_list(self, listed: PathList) -> PathList:
        """Convert a list. Of two spellings of one path, the last one stays."""
        if not self._moves:
            return listed
        states = (
            replace(state, path=self.of_path(state.path), target=self.of_path(state.target))
            for state in listed.states
        )
        left = (replace(one, paths=tuple(map(self.of_path, one.paths))) for one in listed.left)
        distinct = PathList.of({one.path: one for one in states}.values())
        return replace(listed, states=distinct.states, left=tuple(left))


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


def _real_places(command: WholeCommand, submitted: PathList) -> dict[str, str]:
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
