"""The records that a delivery leaves in the origin's state directory.

::

    sent/<run>/<attempt>/missing    ``MissingResults``
         .created-<key>             ``CreatedPaths`` of one project

All functions and methods block, and raise StateDirError.
"""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import read_file, write_file
from greedw_daemon.whole_runs.directories import SENT, SentFiles
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_daemon.whole_runs.result_kinds import is_source
from greedw_p2p.compute.shipping.file_layout import entry_key, is_below
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import Record, pack, unpack

_MISSING: Final = "missing"


class MissingResults(Record, frozen=True):
    """The results that have not arrived. ``error`` is empty if all are logs or caches.

    If some are ``on_host``, a resume can fetch them.
    """

    paths: tuple[bytes, ...] = ()
    error: str = ""
    hint: str = ""
    on_host: bool = False


def read_missing(files: SentFiles) -> MissingResults:
    """Return the results of a delivered attempt that have not arrived."""
    packed = read_file(files.path / _MISSING)
    return MissingResults() if packed is None else unpack(packed, MissingResults)


def write_missing(files: SentFiles, missing: MissingResults) -> None:
    """Store the record, before the attempt's receipt."""
    if missing.paths or missing.error:
        write_file(files.path / _MISSING, pack(missing))


class _Paths(Record, frozen=True):
    paths: tuple[bytes, ...] = ()


class CreatedPaths:
    """The paths that the runs of a locked project have created, and that later runs may replace.

    A directory stands for its files, except for source: the user may put a script there.
    """

    def __init__(self, state_dir: Path, project: str) -> None:
        self._path = state_dir / SENT / f".created-{entry_key(os.fsencode(project)).hex()}"
        self._names = set[str]()
        with suppress(MalformedMessageError):  # the files then count as the user's
            packed = read_file(self._path) or pack(_Paths())
            self._names.update(map(os.fsdecode, unpack(packed, _Paths).paths))

    def has(self, name: str) -> bool:
        """Return whether a run has created a file."""
        return name in self._names or (is_below(name, self._names) and not is_source(name))

    def add(self, states: Collection[PathState], path_of: Callable[[PathState], str]) -> None:
        """Record the results that a delivery is about to create, and forget the deleted ones."""
        present = set(filter(os.path.lexists, self._names))
        names = present | {state.name for state in states}
        kept = {name for name in names if not is_below(os.path.dirname(name), names)}
        kept.update(filter(is_source, present))
        kept.update(state.name for state in states if is_source(path_of(state)))
        if kept != self._names:
            self._path.parent.mkdir(exist_ok=True)
            write_file(self._path, pack(_Paths(tuple(sorted(map(os.fsencode, kept))))))
            self._names = kept
