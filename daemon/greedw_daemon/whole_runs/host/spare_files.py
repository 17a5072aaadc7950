"""The files that a host has besides its store, so that no origin sends them again.

Results that have come home become *spare*, and so do the files that a submission lacks. A spare
directory is an entry of the store, with the layout of a run's results: ``files/`` and their list.
A later run of the project takes its files by renaming them. The results that wait for a resume, or
for a run that inherits them, can only be copied.

All functions and methods block, and raise OSError.
"""

import os
import secrets
import stat
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.store.entries import Entry, Kind
from greedw_daemon.store.project_copies import recordable_time, remove_empty_directories, scan
from greedw_daemon.whole_runs.directories import HOSTED, RELEASED_FILE, RunResults
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState
from greedw_p2p.compute.shipping.manifest import FileContent, hash_file
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.record import pack

SPARE_BYTES_MIN: Final = 1 * MIB
"""Less data is sent or copied faster than it is looked up."""

_DIRECTORY_BYTES_MIN: Final = 64 * KIB
_DIRECTORY: Final = Path(Kind.SPARE).parent


class SpareFile(NamedTuple):
    """A file with a known content. One that ``is_kept`` must stay in its place."""

    path: bytes
    is_kept: bool


class SpareFiles:
    """The spare files of one project."""

    def __init__(self, state_dir: Path, key: str) -> None:
        self._state_dir = state_dir
        self._key = key

    def entries(self) -> list[Entry]:
        """Return the store's entries."""
        return [Entry(str(one.path.relative_to(self._state_dir))) for one in self._spare()]

    def find(self, contents: Container[FileContent]) -> dict[FileContent, SpareFile]:
        """Return a file for each of some contents that has one."""
        markers = (self._state_dir / HOSTED).glob(f"[!.]*/{RELEASED_FILE}")
        runs = (RunResults(marker.parent) for marker in markers)
        kept = [run for run in runs if run.read_key() == self._key]
        found: dict[FileContent, SpareFile] = {}
        for directory in (*self._spare(), *kept):
            root = bytes(directory.files)
            for state in _listed(directory):
                if state.content is None or state.content not in contents or state.content in found:
                    continue
                if links := _links(root + state.path, state):
                    is_kept = directory in kept or links > 1  # no two inputs share an inode
                    found[state.content] = SpareFile(root + state.path, is_kept)
        return found

    def add(self, root: bytes, files: Mapping[bytes, FileContent]) -> None:
        """Move files out of a copy."""
        directory = RunResults(self._new_path())
        directory.files.mkdir(parents=True)
        states: list[PathState] = []
        for number, (name, content) in enumerate(files.items()):
            modified_ns = os.lstat(root + name).st_mtime_ns
            states.append(PathState(b"/%d" % number, PathKind.FILE, content, b"", 0, modified_ns))
            os.rename(root + name, bytes(directory.files) + states[-1].path)
        directory.list.write_bytes(pack(PathList.of(states)))

    def adopt(self, run: RunResults) -> None:
        """Turn a run's directory into a spare one."""
        path = self._new_path()
        path.parent.mkdir(exist_ok=True)
        run.path.rename(path)
        os.utime(path)

    def remove_exhausted(self) -> None:
        """Remove the directories whose files have been taken, or are not worth a lookup."""
        for directory in self._spare():
            with suppress(OSError):  # it may have been evicted
                if not _has_enough_bytes(directory):
                    remove_tree(directory.path)

    def _spare(self) -> list[RunResults]:
        return list(map(RunResults, sorted((self._state_dir / _DIRECTORY).glob(f"{self._key}.*"))))

    def _new_path(self) -> Path:
        return self._state_dir / _DIRECTORY / f"{self._key}.{secrets.token_hex(6)}"


def unlisted_files(run: RunResults) -> list[Path]:
    """Return the files in a released directory that have not come home."""
    listed = {state.path: state for state in _listed(run)}
    root = bytes(run.files)
    skipped: dict[bytes, str] = {}
    found = scan(root, skipped.setdefault)
    names = [name for name, one in found if _is_unlisted(root + name, one, listed.get(name))]
    return [Path(os.fsdecode(root + name)) for name in (*names, *skipped)]


def give_up(run: RunResults, *, keeps_spare: bool) -> None:
    """End a run's directory, whose listed results the origin has. Any other file stays in it.

    Such a file could not be listed, or is the work of a later run whose inputs remember this place.
    """
    listed = {state.path: state for state in _listed(run)}
    root = bytes(run.files)
    skipped: dict[bytes, str] = {}
    found = [one for one in scan(root, skipped.setdefault) if not stat.S_ISDIR(one[1].st_mode)]
    others = {name for name, status in found if _is_unlisted(root + name, status, listed.get(name))}
    if others or skipped:
        for name in {name for name, _ in found} - others:
            os.unlink(root + name)
        remove_empty_directories(root)
        run.withdraw_release()
        run.list.unlink(missing_ok=True)
    elif keeps_spare and (key := run.read_key()) and _has_enough_bytes(run):
        first_names = {status.st_ino: name for name, status in reversed(found)}
        for name, status in found:
            if status.st_nlink > 1 and first_names[status.st_ino] != name:
                os.unlink(root + name)  # a later run can only take a file with one name
        SpareFiles(run.path.parent.parent, key).adopt(run)
    else:
        remove_tree(run.path)


def is_as_listed(path: bytes, state: PathState) -> bool:
    """Return whether a file has the size and the time of a state, and no other name."""
    return _links(path, state) == 1


def _links(path: bytes, state: PathState) -> int:
    """Return the number of a file's names; 0 unless it has the size and the time of a state."""
    try:
        status = os.lstat(path)
    except OSError:
        return 0
    return status.st_nlink if _matches(status, state) else 0


def _matches(status: os.stat_result, state: PathState) -> bool:
    if state.content is None or not stat.S_ISREG(status.st_mode):
        return False
    found = status.st_size, recordable_time(status.st_mtime_ns)
    return found == (state.content.nbytes, state.modified_ns)


def _is_unlisted(path: bytes, status: os.stat_result, state: PathState | None) -> bool:
    if not stat.S_ISREG(status.st_mode) or b"/__pycache__/" in path:
        return False
    if state is None or state.content is None or state.content.nbytes != status.st_size:
        return True
    # A restored backup may have rounded the time.
    return not _matches(status, state) and hash_file(os.fsdecode(path)) != state.content


def _listed(directory: RunResults) -> Iterable[PathState]:
    try:
        return directory.read_list().states
    except (OSError, MalformedMessageError):
        return ()


def _has_enough_bytes(directory: RunResults) -> bool:
    statuses = (status for _, status in scan(bytes(directory.files)))
    sizes = (status.st_size for status in statuses if stat.S_ISREG(status.st_mode))
    return any(total >= _DIRECTORY_BYTES_MIN for total in accumulate(sizes))
