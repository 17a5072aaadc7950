"""The listed results that the origin leaves on their host. All functions block.

The host's list stays as it is, because later runs on that host have inherited all of its files. The
record has positions in that list, and so is small enough for a full disk.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.cluster.state_files import Reserve, read_file, remove_tree
from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.path_lists import LeftResults, PathList
from greedw_p2p.record import Record, pack, unpack

_FILE: Final = "unfetched"


class _Positions(Record, frozen=True):
    by_reason: dict[str, list[int]]


def leave_results(files: SentFiles, listed: PathList, reasons: Mapping[bytes, str]) -> None:
    """Replace the record, and delete the parts that have been fetched; raises StateDirError."""
    by_reason: dict[str, list[int]] = {}
    for position, state in enumerate(listed.states):
        if state.path in reasons:
            by_reason.setdefault(reasons[state.path], []).append(position)
    for state in (one for one in listed.states if one.content and one.path in reasons):
        remove_tree(Path(f"{files.files}{state.name}"))
    if by_reason:
        Reserve(files.state_dir).write_file(files.path / _FILE, pack(_Positions(by_reason)))
    else:
        remove_tree(files.path / _FILE)


def read_reasons(files: SentFiles, listed: PathList) -> dict[bytes, str]:
    """Return the recorded paths; raises StateDirError and MalformedMessageError."""
    if (packed := read_file(files.path / _FILE)) is None:
        return {}
    groups = unpack(packed, _Positions).by_reason.items()
    return {listed.states[one].path: reason for reason, group in groups for one in group}


def read_fetched(files: SentFiles) -> PathList:
    """Return an attempt's list, as if its host had left these results; raises GreedwError."""
    listed = PathList.decode(files.results.read_bytes())
    groups: dict[str, list[bytes]] = {}
    reasons = read_reasons(files, listed)
    for path, reason in reasons.items():
        groups.setdefault(reason, []).append(path)
    left = (LeftResults(reason, len(paths), tuple(paths)) for reason, paths in groups.items())
    states = tuple(state for state in listed.states if state.path not in reasons)
    return replace(listed, states=states, left=(*listed.left, *left))
