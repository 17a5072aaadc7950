"""Makes results of the files that a command has written outside the project's copy.

Such a file stays on the host, and a copy of it comes home. If the host sees the user's own
directory, the file is already at its path, and only has to lose the root of the project's copy.

A command's *absolute paths* are those of its source and its arguments that were not sent. Native
code leaves no trace, so each file of this account that has changed below them counts, unless it is
a cache or a setting, or belongs to a parallel run (``parallel_writes``).

The origin accepts no result at any other path, so a file that Python has written there fails the
run, unless it is temporary, a log, a part of a cache, or a library's hidden file.

Small files are copied first. One that cannot be copied stays at its path, and fails the run.

All functions and methods block.
"""

import errno
import filecmp
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain, filterfalse
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.cluster.lock import LOCK
from greedw_daemon.runs.run_output import shortened
from greedw_daemon.store.project_copies import excess_in
from greedw_daemon.system.file_systems import has_identity
from greedw_daemon.system.write_limits import SYSTEM_DIRECTORIES
from greedw_daemon.whole_runs.directories import HOSTED, HostedFiles
from greedw_daemon.whole_runs.hidden_entries import hidden_part, is_cache, may_be_result
from greedw_daemon.whole_runs.host.end_space import LIST_BYTES_MAX
from greedw_daemon.whole_runs.host.parallel_writes import ParallelWrites
from greedw_daemon.whole_runs.host.translation import PathTranslator
from greedw_daemon.whole_runs.host.write_log import LoggedWrites
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.whole_runs.result_choice import (
    BLOCK_BYTES,
    STOP_REASON,
    small_first,
    without_room,
)
from greedw_daemon.whole_runs.result_kinds import TEMPORARY_DIRECTORIES, is_log
from greedw_daemon.whole_runs.sparse_files import copy_sparse
from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.shipping.exclusions import is_environment
from greedw_p2p.compute.shipping.file_layout import is_below, is_within
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE
from greedw_p2p.limits import MIB

_MACHINE_DIRECTORIES: Final = (*SYSTEM_DIRECTORIES, "/etc", "/run", "/usr")
_OF_TOOL: Final = re.compile(
    r"caches?_*/|/(models|datasets)--|-packages/|\.(cache|lock|pid|pyc)\Z", re.IGNORECASE
)
_NAME_CHARS_MAX: Final = 200
_TRANSLATED_BYTES_MAX: Final = 64 * MIB
"""A larger file is a model or a data set, and is not searched for paths."""


class _Failure(NamedTuple):
    own: str
    name: str
    reason: str


class HostFiles:
    """The host's own files of one ended attempt.

    ``sizes`` has the size of each file that has become a result.
    """

    def __init__(
        self, files: HostedFiles, root: str, command: WholeCommand, is_stopped: Callable[[], bool]
    ) -> None:
        """Once the attempt ``is_stopped``, no further bytes are copied."""
        self.sizes: Final[dict[bytes, int]] = {}
        self._problems: list[str] = []
        self._results: dict[bytes, str] = {}
        self._failures: list[_Failure] = []
        self._is_stopped = is_stopped
        self._files = files
        self._root = root
        self._command = command
        self._paths = PathTranslator(root, command)
        self._draft = files.path / "draft"
        self._left = set(map(os.fsdecode, command.host_paths))
        self._caches = cache_directories([])
        self._excluded = {os.path.realpath(files.state_dir), *self._caches.managed}

    @property
    def problem(self) -> str:
        """The reasons why results are missing; empty if none is."""
        return "; ".join((*map(self._describe, self._failures[:1]), *self._problems))

    def add_result(self, own: str, name: str) -> None:
        """Choose one of the host's files for ``copy_results``."""
        if excess := excess_in(os.fsencode(name)) or excess_in(os.fsencode(own)):
            self._failures.append(_Failure(own, name, excess))
        else:
            self._results[os.fsencode(name)] = own

    def copy_results(self) -> None:
        """Put the chosen files into the project's copy, and leave room for the list of results."""
        costs = {name: BLOCK_BYTES + _disk_bytes(own) for name, own in self._results.items()}
        free = shutil.disk_usage(self._files.path).free
        room = free - min(free // 2, LIST_BYTES_MAX)
        excess = set(without_room(costs, room, self._files.path))
        for encoded in small_first(costs):
            own, name = self._results[encoded], os.fsdecode(encoded)
            with self._noting_failure(own, name):
                if encoded in excess:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                self._draft.unlink(missing_ok=True)
                if os.path.islink(own):
                    parent = os.path.realpath(os.path.dirname(own))
                    self._draft.symlink_to(os.path.relpath(os.path.realpath(own), parent))
                else:
                    self.copy_file(own, str(self._draft))
                os.makedirs(os.path.dirname(self._root + name), exist_ok=True)
                os.rename(self._draft, self._root + name)
                self.note_size(self._root + name, name)

    def copy_file(self, source: str, target: str) -> None:
        """Copy a regular file with its holes and its attributes; raises OSError."""
        self._check_stop()
        if os.path.isfile(source):  # a pipe would block
            with open(target, "wb") as file:
                copy_sparse(source, file, self._check_stop)
            shutil.copystat(source, target)

    @contextmanager
    def noting_problem(self, subject: str) -> Generator[None]:
        """Let a failed step fail the run, but not the later steps."""
        try:
            yield
        except (OSError, RecursionError) as error:  # a chain of links can be too long
            self._problems.append(f"{subject} cannot be collected there: {error}")

    def note_size(self, path: str, name: str) -> None:
        """Record the size of a host's file, which shows whether a translation shifts its rows."""
        with suppress(OSError):
            self.sizes[os.fsencode(name)] = os.path.getsize(path)

    def remove_root(self, own: str) -> None:
        """Translate one of the user's own files. It keeps its inode, for other writers."""
        if os.path.isdir(own) or os.path.islink(own):
            return
        with self._noting_failure(own, own):
            nbytes, mark = os.path.getsize(own), os.fsencode(Path(self._root).parent.name)
            if nbytes > _TRANSLATED_BYTES_MAX or mark not in Path(own).read_bytes():
                return
            draft = self._draft.with_suffix(Path(own).suffix)  # the name decides the format
            shutil.copy2(own, draft)
            self._paths.translate_result(bytes(draft), self._files.path)
            if not filecmp.cmp(draft, own, shallow=False) and os.path.getsize(own) == nbytes:
                shutil.copyfile(draft, own)

    def written_below(
        self, top: str, parallel: ParallelWrites, started_ns: int, logged: Iterable[str] = ()
    ) -> Iterator[str]:
        """Yield the files at a named path that the command may have written; raises OSError.

        The ``logged`` paths count even in a directory that cannot be listed.
        """
        real_top = os.path.realpath(top)
        others = parallel.others_below(real_top)
        # A variable such as HF_HOME may name a whole disk, which also has results.
        caches = (one for one in self._caches.named if not is_within(real_top, one))
        excluded = {*self._excluded, *caches}
        for path in chain(paths_in(top, excluded), filterfalse(os.path.islink, logged)):
            self._check_stop()
            self._files.activity.progress(f"the list of its results in {top}")
            if not is_written(path, started_ns) or (path == top and os.path.islink(top)):
                continue
            real = Path(os.path.realpath(path))
            until_ns = max(others.get(str(one), 0) for one in (real, *real.parents))
            if not is_below(str(real), excluded) and is_written(path, until_ns):
                yield path

    def collect_absolute_paths(
        self, writes: LoggedWrites, parallel: ParallelWrites, started_ns: int
    ) -> None:
        """Add the results at the command's absolute paths; raises OSError."""
        for encoded, identity in self._command.absolute_paths.items():
            top = os.fsdecode(encoded)
            left = {one for one in self._left if is_within(one, top)}
            is_users_own = has_identity(top, identity)
            logged = (one for one in writes.sizes if is_within(one, top))
            for path in self.written_below(top, parallel, started_ns, logged):
                if is_below(path, left) or not (path in writes.sizes or _may_be_native(path, top)):
                    continue
                if is_users_own:
                    self.remove_root(path)
                elif not _OF_TOOL.search(path, len(os.path.dirname(top))):
                    self.add_result(path, path)

    def check_shared(self, parallel: ParallelWrites) -> None:
        """Note a ``problem`` if the command may have read another run's version of its own file."""
        skipped = {*self._excluded, *self._caches.named, *self._left}
        for path in parallel.shared:
            is_device = os.path.exists(path) and not os.path.isfile(path)
            if not (is_device or _is_of_tool(path) or is_below(path, skipped)):
                self._problems.append(
                    f"it has written and read {path}, which a parallel run on that machine has "
                    "written too. Give each run its own file, or put it below tempfile.gettempdir()"
                )
                return

    def check_unnamed(
        self,
        written: Mapping[str, str],
        by_script: Container[str],
        named: Iterable[str],
        started_ns: int,
    ) -> None:
        """Note a ``problem`` if a result is at a path that the command does not name.

        ``written`` has the host's path of each written file, by the script's spelling, which
        ``by_script`` has too. ``named`` has the host's paths for the named entries of ``~``.
        """
        given = *map(os.fsdecode, self._command.absolute_paths), *self._left
        known = {*self._excluded, *self._caches.named, *map(os.path.realpath, (*given, *named))}
        skipped = {*TEMPORARY_DIRECTORIES, tempfile.gettempdir(), *_MACHINE_DIRECTORIES}
        for name, path in written.items():
            is_setting = "/." in name and name not in by_script
            if is_setting or _is_of_tool(name) or is_below(name, skipped):
                continue
            is_known = not is_written(path, started_ns) or is_below(os.path.realpath(path), known)
            if not (is_known or any(is_environment(str(one)) for one in Path(path).parents)):
                self._problems.append(
                    f"its result {name} stays on that machine, because the command does not name "
                    'its directory. Spell that out in the source, as in "~/results" or '
                    f'"/data/results". To leave such files there, list it in {IGNORE_FILE}'
                )
                return

    @contextmanager
    def _noting_failure(self, own: str, name: str) -> Generator[None]:
        try:
            yield
        except FileNotFoundError:  # another program has removed it
            pass
        except OSError as error:
            self._failures.append(_Failure(own, name, f"it cannot be copied ({error.strerror})"))
            self._draft.unlink(missing_ok=True)  # the disk may be full

    def _check_stop(self) -> None:
        if self._is_stopped():
            raise OSError(errno.ECANCELED, STOP_REASON)

    def _describe(self, failure: _Failure) -> str:
        name, count = failure.name, len(self._failures)
        named = map(os.fsdecode, (*self._command.source_paths, *self._command.absolute_paths))
        top = min((one for one in named if is_within(name, one)), key=len, default=name)
        others = f" So do {count - 1:,} more." if count > 1 else ""
        return (
            f"its result {shortened(failure.own, _NAME_CHARS_MAX)} stays on that machine, because "
            f"{failure.reason}.{others} To leave such files there, list {top} in {IGNORE_FILE}"
        )


def paths_in(top: str, skipped: Container[str] = ()) -> Iterator[str]:
    """Yield a path, the files and links below it, and the directories beyond the limits of a path.

    A link to another tree, such as a larger disk, is followed once instead.
    """
    yield top
    pending, trees = [top], {os.path.realpath(top)}
    while pending:
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                is_directory = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
                if not is_directory or excess_in(os.fsencode(entry.path)):
                    yield entry.path
                elif entry.path in skipped or _is_state_directory(entry.path):
                    continue
                elif not entry.is_symlink():
                    pending.append(entry.path)
                elif _is_apart(real := os.path.realpath(entry), trees):
                    trees.add(real)
                    pending.append(entry.path)
                else:
                    yield entry.path


def is_written(path: str, started_ns: float) -> bool:
    """Return whether a path is a file, a link or too deep a directory, changed since a time."""
    with suppress(OSError):
        status = os.lstat(path)
        is_too_deep = stat.S_ISDIR(status.st_mode) and bool(excess_in(os.fsencode(path)))
        is_entry = stat.S_IFMT(status.st_mode) in {stat.S_IFREG, stat.S_IFLNK}
        return (is_entry or is_too_deep) and status.st_ctime_ns > started_ns
    return False


def _disk_bytes(path: str) -> int:
    with suppress(OSError):
        status = os.lstat(path)
        return min(status.st_size, status.st_blocks * 512)
    return 0


def _is_apart(path: str, trees: Iterable[str]) -> bool:
    return not any(is_within(path, one) or is_within(one, path) for one in trees)


def _is_of_tool(name: str) -> bool:
    """Return whether a file is a log, a lock or a part of a cache."""
    parts = name.split(os.sep)
    ends = (os.sep.join(parts[start : start + 2]) for start in range(len(parts)))
    return bool(_OF_TOOL.search(name)) or is_log(name) or any(map(is_cache, ends))


def _is_state_directory(path: str) -> bool:
    return all(os.path.lexists(f"{path}/{name}") for name in (LOCK, HOSTED))


def _may_be_native(path: str, top: str) -> bool:
    """Return False for another user's file, and for a setting, as in a home directory."""
    if not may_be_result(hidden_part(path.removeprefix(top))):
        return False
    with suppress(OSError):
        status = os.lstat(path)
        # Some network disks give all files one owner, and let everyone write.
        return status.st_uid == os.geteuid() or bool(status.st_mode & stat.S_IWOTH)
    return False
