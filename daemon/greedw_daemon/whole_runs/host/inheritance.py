"""Gives a run on a named device the results of its project's earlier runs there.

The earlier runs are those that were open at the submission. The host has their results until the
origin reports that no run needs them. It omits a run whose files are gone or do not fit on the
disk; the origin then fails this run if it has read one of them (``order_check``).

All functions block, and raise OSError and StateDirError.
"""

import shutil
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from greedw_daemon.cluster.state_files import read_file, write_file
from greedw_daemon.whole_runs.directories import HostedFiles, RunResults
from greedw_daemon.whole_runs.expected_files import ExpectedFiles, with_changes
from greedw_daemon.whole_runs.host.spare_files import SpareFile
from greedw_daemon.whole_runs.path_lists import PathList, PathState, ResultHistory, WholeCommand
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_p2p.compute.shipping.manifest import FileContent
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import pack, unpack


class StartingFiles(NamedTuple):
    """The paths with which a command starts, and a file for each inherited content."""

    project: PathList
    sources: dict[FileContent, SpareFile]


def inherit(files: HostedFiles, command: WholeCommand, snapshot: PathList) -> StartingFiles:
    """Choose an attempt's starting files, and record them for ``starting_files``."""
    sources: dict[FileContent, SpareFile] = {}
    if not (command.inherits and command.earlier):
        return StartingFiles(snapshot, sources)
    expected = ExpectedFiles(snapshot, command)
    inherited: list[tuple[str, int]] = []
    index = files.project_copy(command.project).read_index()
    room = shutil.disk_usage(files.path).free // 2
    for name in command.earlier:
        run = RunResults(files.run.with_name(name + files.run.suffix))
        if (results := _complete_results(run)) is None:
            continue
        contents = {one.path: one.content for one in results.states if one.content is not None}
        known = {path: index.files[path].content for path in contents.keys() & index.files.keys()}
        nbytes = sum(one.nbytes for path, one in contents.items() if known.get(path) != one)
        if nbytes > room:
            continue
        # Each run of a series may replace the same large file.
        room -= nbytes - _bytes_of(expected.changes.get(path) for path in contents)
        expected.apply(name, results)
        inherited.append((name, results.history.attempt))
        root = bytes(run.files)
        sources |= {one: SpareFile(root + path, is_kept=True) for path, one in contents.items()}
    changes = PathList.of(expected.changes.values())
    history = ResultHistory(inherited=tuple(inherited))
    write_file(files.inherited, pack(replace(changes, history=history)))
    return StartingFiles(expected.listed(), sources)


def starting_files(files: HostedFiles, snapshot: PathList) -> PathList:
    """Return the paths that ``inherit`` has chosen."""
    return with_changes(snapshot, _inherited(files).states)


def with_history(
    results: PathList, files: HostedFiles, starting: Mapping[bytes, PathState], inputs: RunInputs
) -> PathList:
    """Return an attempt's results with the facts that later runs and the origin need."""
    run = files.run_results
    previous = run.read_list() if run.list.exists() else PathList()
    # A later run's snapshot may have the delivered results of any earlier attempt.
    starts = dict.fromkeys((*previous.history.starts, *previous.states))
    inherited = previous.history.inherited
    if files.baseline.exists():
        paths = (state.path for state in results.states)
        starts |= dict.fromkeys(starting.get(path) or PathState(path) for path in paths)
        inherited = _inherited(files).history.inherited
    packed = b"" if inputs == RunInputs() else inputs.encode()
    history = ResultHistory(int(files.path.name), tuple(starts), inherited, packed)
    return replace(results, history=history)


def _inherited(files: HostedFiles) -> PathList:
    packed = read_file(files.inherited)
    return PathList() if packed is None else unpack(packed, PathList)


def _complete_results(run: RunResults) -> PathList | None:
    with suppress(FileNotFoundError, MalformedMessageError):
        results = run.read_list()
        # Release 0.8.0 has not recorded the states from which a run has started.
        if results.history.attempt and len(run.present_states()) == len(results.states):
            return results
    return None


def _bytes_of(states: Iterable[PathState | None]) -> int:
    return sum(one.content.nbytes for one in states if one is not None and one.content is not None)
