"""Detects work that a script means to run once per disk, but that several ranks have run.

A rank with a GPU has ``LOCAL_RANK`` 0, so it also runs ``if local_rank == 0: prepare()``. Equal
results are harmless, and different contents of one file are a conflict on the shared disk. This
module covers the remaining case: ranks fill a directory with different files, as in a random split.

At each barrier, such a rank compares the files that it has written since the previous barrier with
those of rank 0, in the directories that both have written to. Ranks that divide their work also
fill one directory, and a padded batch even makes them repeat some files. The rules are therefore:

- The run ends if a file is in another directory than rank 0's file of that name, and at least a
  third of the rank's files repeat those of rank 0.
- The run ends if the rank has added many files to a directory, and repeated even more there.
- Many added files with fewer repetitions cause a warning.

``init_process_group`` and DDP's constructor count as barriers. The writes of other processes, such
as a shell command, are not recorded.
"""

import os
import posix
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from greedw_daemon.ranks.files.paths import SharedPaths, original
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.interception.functions import ALL_FUNCTIONS, IMPORT
from greedw_p2p.interception.policy import FilePolicy, PathArgument, PolicyStage, Use
from greedw_p2p.shipping.file_layout import is_within

_MANY_FILES: Final = 8
"""More than a rank's own logs and parts of a checkpoint in one directory."""

_WRITES_MAX: Final = 1_000_000
"""Limits the memory of a script that has no barriers."""

_WRITES: Final = frozenset({Use.UPDATE, Use.APPEND, Use.REPLACE})

WrittenFiles = Mapping[str, set[str]]
"""The names of files by their directory on the user's machine."""


class MixedDirectory(NamedTuple):
    """A directory that two ranks have filled with different files."""

    path: str
    is_repeated_work: bool
    """If not, the ranks may also have divided their work."""


def find_mixed_directory(own: WrittenFiles, first: WrittenFiles) -> MixedDirectory | None:
    """Compare a rank's files with those of rank 0."""
    common = sorted(own.keys() & first.keys())
    added = {path: own[path] - first[path] for path in common}
    repeated = {path: len(own[path]) - len(added[path]) for path in common}
    omitted = {name for path in common for name in first[path] - own[path]}
    if 2 * sum(repeated.values()) >= sum(map(len, added.values())):
        for path in common:
            if not omitted.isdisjoint(added[path]):
                return MixedDirectory(path, is_repeated_work=True)
    found = (
        MixedDirectory(path, repeated[path] > len(added[path]))
        for path in common
        if min(len(added[path]), len(first[path])) >= _MANY_FILES
    )
    return max(found, key=lambda one: one.is_repeated_work, default=None)


class WriteRecorder(FilePolicy):
    """Records the files that a process has written, under their current names."""

    stage = PolicyStage.RECORDING
    functions = ALL_FUNCTIONS - {IMPORT}

    def __init__(self, settings: RankSettings) -> None:
        self._project, self._state_dir = original(os.getcwd()), os.fsdecode(settings.state_dir)
        self._files: dict[str, set[str]] = {}
        self._writes = 0

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:  # noqa: ANN401
        """Record the effect of a call that succeeds."""
        result, last = proceed(*arguments), arguments[-1]
        with suppress(OSError):  # the working directory may be gone
            if last.function in {"os.rename", "os.replace"}:
                self._move(*map(_absolute, arguments))
            elif last.use is Use.REMOVE:
                self._discard(_absolute(last))
            elif last.use in _WRITES:
                self._add(_absolute(last))
        return result

    def take(self) -> WrittenFiles:
        """Return the files on the shared disk that were written since the previous call."""
        files, self._files, self._writes = self._files, {}, 0
        if not files:
            return {}
        shared = SharedPaths([self._project], [original(self._state_dir)])

        def is_shared(path: str) -> bool:
            return shared.may_share(path) and ("/." not in path or is_within(path, self._project))

        return {
            path: set(names) for path, names in tuple(files.items()) if names and is_shared(path)
        }

    def _add(self, path: str) -> None:
        if self._writes < _WRITES_MAX:
            self._writes += 1
            directory, name = os.path.split(path)
            self._files.setdefault(directory, set()).add(name)

    def _discard(self, path: str) -> bool:
        directory, name = os.path.split(path)
        is_recorded = name in (names := self._files.get(directory, set[str]()))
        names.discard(name)
        return is_recorded

    def _move(self, source: str, target: str) -> None:
        is_file = self._discard(source)
        moved = [] if is_file else [one for one in tuple(self._files) if is_within(one, source)]
        for directory in moved:
            self._files[target + directory.removeprefix(source)] = self._files.pop(directory, set())
        if not moved:
            self._add(target)


def _absolute(argument: PathArgument) -> str:
    base = "" if argument.dir_fd is None else posix.readlink(descriptor_path(argument.dir_fd))
    return original(os.path.abspath(os.path.join(base, argument.path)))
