"""An attempt's results on the origin, as a delivery sees them.

All paths here are current ones (``current_paths``), except ``original``. The fetched files keep the
names under which the host has listed them, so only ``path_of`` finds them.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.origin.current_paths import CurrentPaths
from greedw_daemon.whole_runs.path_lists import PathList, PathState, WholeCommand
from greedw_daemon.whole_runs.result_kinds import TEMPORARY_DIRECTORIES
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_p2p.compute.shipping.file_layout import is_below


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchedResults:
    """The inputs of a delivery.

    Attributes:
        places: the project, and the other paths that were sent or named.
        submitted: the paths with which the run's first attempt has started.
        attempts: the results of all attempts in one directory, the current one last.
        original: the project's path at the submission.
        moved_files: the fetched file of each result whose path has changed.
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
    moved_files: Mapping[bytes, str]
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
        current = CurrentPaths(command, submitted, project)
        listed = attempts[-1]
        by_path = {current.of_path(state.path): state for state in listed.states}
        moved_files = {
            path: _fetched_file(files, state)
            for path, state in by_path.items()
            if path != state.path
        }
        return cls(
            files=files,
            project=project,
            original=os.fsdecode(command.project),
            working=os.fsdecode(current.of_path(command.working)),
            words=[os.fsdecode(current.of_path(word)) for word in command.words],
            places=set(current.places.values()),
            submitted=current.of_list(submitted),
            attempts=[current.of_list(one) for one in attempts],
            moved_files=moved_files,
            inputs=current.of_inputs(RunInputs.decode(listed.history.inputs)),
            temporary=_temporary_places(command, current.places),
        )

    @property
    def results(self) -> PathList:
        """The current attempt's results."""
        return self.attempts[-1]

    def path_of(self, result: PathState) -> str:
        """Return the fetched file of a result."""
        return self.moved_files.get(result.path) or _fetched_file(self.files, result)

    def has_place_for(self, name: str) -> bool:
        """Return whether a path is in the project, or was sent or named."""
        return name != self.project and is_below(name, self.places)


def _fetched_file(files: SentFiles, listed: PathState) -> str:
    return f"{files.files}{listed.name}"


def _temporary_places(command: WholeCommand, places: Mapping[str, str]) -> set[str]:
    named = set(map(os.fsdecode, (*command.new_paths, *command.source_paths)))
    spelled = (one for one in map(os.fsdecode, command.absolute_paths) if one in places)
    unsent = (one for one in spelled if is_below(one, TEMPORARY_DIRECTORIES))
    temporary = (
        *map(os.fsdecode, command.temporary_paths),
        *(one for one in unsent if not is_below(one, named)),
    )
    return {places.get(one, one) for one in temporary}
