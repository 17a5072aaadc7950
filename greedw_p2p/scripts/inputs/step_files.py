"""The files that a training's steps read, and their changes by any process.

Members keep the content that was sent. That is harmless for a file that only the set-up reads or
that the script only writes, such as a checkpoint or a log. A file counts as read by the steps if:

1. some observed samples or an observed loss open it or look for it, and do not write it;
2. it is similar to the files of those samples (``sample_directories.py``);
3. the step's own code names a variable with its path, in the working directory; or
4. the process has it open for reading only, or the step can reach its handle (``open_files.py``).

A *local* file does not count, because each machine has its own, such as a flag that slows a machine
down: it is outside the working directory, and either hidden or only looked for by every sample or
by the loss.

Each check compares the status of these files, except the similar ones, whose events it reads.
"""

import os
import stat
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final, NamedTuple

import xxhash

from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.file_access import (
    SYSTEM_DIRECTORIES,
    PathUser,
    is_library_path,
    path_user,
)
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.limits import MIB
from greedw_p2p.scripts.inputs.file_uses import (
    NATIVE_FUNCTIONS,
    TEST_FUNCTIONS,
    FileUse,
    reporting_file_uses,
)
from greedw_p2p.scripts.inputs.open_files import LockKeeper, files_of_handles, open_files
from greedw_p2p.scripts.inputs.sample_directories import SampleDirectories
from greedw_p2p.scripts.objects.contents import is_a

_HASHED_BYTES_MAX: Final = 4 * MIB
"""The total size of the files that each check hashes, because a memory map could write to them."""

_COPIED_BYTES_MAX: Final = 32 * MIB
"""The total size of the copies from which steps can be computed again after an unnoticed write."""

_IGNORED_SUFFIXES: Final = (".py", ".pyc", ".lock", "-lock", "lock.mdb", "-shm", " (deleted)")
"""Members run the source that was sent, and even readers write to a database's lock files."""

_PATH_CHARS_MAX: Final = 4096
_WRITES: Final = frozenset({FileUse.WRITE, FileUse.UNLINK})

FileUses = set[tuple[str, FileUse]]


class _Version(NamedTuple):
    inode: int
    size: int
    modified_ns: int
    changed_ns: int
    attributes: tuple[int, ...]
    """A change of these explains a new ``changed_ns``."""

    def has_content_of(self, other: "_Version") -> bool:
        is_explained = self.changed_ns == other.changed_ns or self.attributes != other.attributes
        return self[:3] == other[:3] and is_explained


@dataclass(slots=True)
class _File:
    path: str
    version: _Version | None
    """None if the file is missing."""

    is_only_held: bool
    """Whether steps read it only through a descriptor, which a new file of that name leaves."""

    digest: int | None = None

    def update(self) -> bool:
        """Record the current version, and return whether its content may be another."""
        before, now = self.version, _version_of(self.path)
        if self.is_only_held and (now is None or before is None or now.inode != before.inode):
            return False
        self.version, digest = now, self.digest
        if digest is not None:
            self.digest = _digest_of(self.path)
        if now is None or before is None:
            return now != before
        return digest != self.digest or not now.has_content_of(before)


class StepFiles:
    """The files of one training. Nothing is watched before ``start``."""

    def __init__(self) -> None:
        self.changed: Final = set[str]()
        """The paths that ``poll`` has found since ``start``."""

        self._copies: Final[dict[str, bytes | None]] = {}
        """The members' content of the small files that steps use; None for a missing one."""

        self._opened: Final = set[str]()

        self._files: Final[dict[str, _File]] = {}
        self._real_paths: Final[dict[str, _File]] = {}
        self._held: Final = set[str]()
        self._written: Final = set[str]()
        """The paths that the steps write themselves, as they do on members."""

        self._directories = SampleDirectories((), (), ())
        self._opens_writable = False
        self._started_ns: int | None = None

    @property
    def is_complete(self) -> bool:
        """False if the kernel's limits leave a directory unwatched."""
        return self._directories.is_complete

    def start(self, samples: Sequence[FileUses]) -> None:
        """Take the current files as the members'. ``samples`` has the uses of single samples."""
        self.close()
        self._started_ns = time.time_ns()
        uses: FileUses = set[tuple[str, FileUse]]().union(*samples)
        self._note_writes(uses)
        caches = set(map(os.path.dirname, self._written))
        by_sample = [{path for path, _ in some if not os.path.isdir(path)} for some in samples]
        read = set[str]().union(*by_sample) - self._written
        varying = {path for path in read if not all(path in some for some in by_sample)}
        cached = {path for path in varying if os.path.dirname(path) in caches}
        self._written.update(cached)
        listed = {path for path, use in uses if use is FileUse.LIST} - caches
        self._directories = SampleDirectories(
            {real for path in varying - cached for real in _real_paths_of(path)},
            set(map(os.path.realpath, listed)),
            set(map(os.path.realpath, read)),
        )
        for path in read - cached - (_local_files(uses) - varying):
            self._add(path)
        for path in {*listed, *map(os.path.dirname, varying - cached)}:
            if not os.path.exists(path):  # the kernel cannot watch it yet
                self._add(path)
        for path, mode in open_files():
            if mode == os.O_RDONLY:
                self._add(path, is_only_held=True)
        self._copy(uses)
        self._watch_memory_maps()

    def add_step(self, uses: FileUses, named: Iterable[object], reached: Iterable[object]) -> None:
        """Add the uses of a step, the values that its code names, and all that it can reach."""
        if self._started_ns is None:
            return
        self._note_writes(uses)
        caches = set(map(os.path.dirname, self._written))
        known, local = set(self._files), _local_files(uses)
        for path, use in uses:
            is_cached = os.path.dirname(path) in caches and not _is_in_working_directory(path)
            if use is not FileUse.LIST and not (is_cached or path in local or os.path.isdir(path)):
                self._add(path)
        for path in filter(os.path.isfile, map(os.path.abspath, _paths_among(named))):
            if is_within(path, os.getcwd()):
                self._add(path)
        for path in filter(os.path.isfile, map(os.path.abspath, files_of_handles(reached))):
            self._add(path, is_only_held=True)
        for path in self._files.keys() - known:  # the script may have taken a step since ``start``
            version = self._files[path].version
            if version is not None and self._started_ns <= version.changed_ns <= time.time_ns():
                self.changed.add(path)
        self._copy({(path, use) for path, use in uses if path not in known})
        self._watch_memory_maps()

    @property
    def has_writes(self) -> bool:
        """Whether an observed sample or step has written a file."""
        return bool(self._written)

    def poll(self) -> set[str]:
        """Return the paths that have changed since the last call, and add them to ``changed``."""
        found = {path for path, file in self._files.items() if file.update()}
        found |= self._directories.changes()
        self.changed.update(found)
        return found

    def earlier_contents(self) -> dict[str, bytes | None]:
        """Return the members' content of the changed files that a step can read from a copy."""
        changed = set(map(os.path.realpath, self.changed)) - self._held

        def is_complete(path: str, content: bytes | None) -> bool:
            """A listing shows a new or removed file, and native code may open a tested one."""
            if (content is None) == os.path.exists(path):
                return not self._directories.includes(os.path.realpath(path))
            return path in self._opened

        return {
            path: content
            for path, content in self._copies.items()
            if os.path.realpath(path) in changed and is_complete(path, content)
        }

    def intercepting_writes(self, on_write: Callable[[str], None]) -> AbstractContextManager[None]:
        """Return a context that reports the path before this thread changes one of the files."""

        def report(given: str, use: FileUse) -> None:
            is_write = use in _WRITES or (use is FileUse.OPEN_WRITABLE and not self._opens_writable)
            if is_write and "\0" not in given and self._is_affected(os.path.abspath(given), use):
                on_write(os.path.abspath(given))

        if not self._files and self._directories.is_empty:
            return nullcontext()
        return reporting_file_uses(report, NATIVE_FUNCTIONS)

    def close(self) -> None:
        """Stop watching."""
        self._directories.close()
        self._directories = SampleDirectories((), (), ())
        for known in self.changed, self._copies, self._files, self._real_paths, self._written:
            known.clear()
        self._held.clear()
        self._opened.clear()
        self._started_ns = None

    def _is_affected(self, path: str, use: FileUse) -> bool:
        paths = {path, *_real_paths_of(path)}
        if any(map(self._directories.includes, paths)):
            return True
        if use is not FileUse.UNLINK:
            return not paths.isdisjoint(self._real_paths)
        opened = (known for known, file in self._real_paths.items() if not file.is_only_held)
        return any(is_within(known, one) for known in opened for one in paths)

    def _note_writes(self, uses: FileUses) -> None:
        self._written.update(path for path, use in uses if use in _WRITES)
        self._opens_writable |= any(use is FileUse.OPEN_WRITABLE for _, use in uses)

    def _add(self, path: str, *, is_only_held: bool = False) -> None:
        if is_ignored(path) or path in self._written:
            return
        file = self._files.setdefault(path, _File(path, _version_of(path), is_only_held))
        file.is_only_held &= is_only_held
        for one in path, *_real_paths_of(path):
            if is_only_held:
                self._held.add(one)
            if one not in self._real_paths or not is_only_held:
                self._real_paths[one] = file

    def _copy(self, uses: FileUses) -> None:
        free_bytes = _COPIED_BYTES_MAX - sum(len(one or b"") for one in self._copies.values())
        used = {path for path, use in uses if use is not FileUse.LIST} & self._files.keys()
        self._opened.update(path for path, use in uses if use is not FileUse.TEST)
        keeper = LockKeeper()
        for path in sorted(used):
            if (version := self._files[path].version) is None:
                self._copies[path] = None
            elif version.size <= free_bytes and os.path.isfile(path):
                with suppress(OSError):
                    self._copies[path] = keeper.read(path)
                    free_bytes -= version.size

    def _watch_memory_maps(self) -> None:
        """A write through a memory map changes a file's times only if its page has been clean."""
        writable = LockKeeper().descriptors
        free_bytes = _HASHED_BYTES_MAX
        for path in sorted(writable.keys() & self._real_paths.keys()):
            if (file := self._real_paths[path]).version is None:
                continue
            if file.version.size <= free_bytes:
                free_bytes -= file.version.size
                file.digest = _digest_of(path) if file.digest is None else file.digest
            else:
                with suppress(OSError):
                    os.fsync(writable[path])


@contextmanager
def observing_files() -> Generator[FileUses]:
    """Return a context that collects the uses of absolute paths, other than those of imports."""
    uses: FileUses = set()

    def report(given: str, use: FileUse) -> None:
        path = os.path.abspath(given)
        if not (is_ignored(path) or path_user(()) is PathUser.IMPORTER):
            uses.add((path, use))

    with reporting_file_uses(report, NATIVE_FUNCTIONS | TEST_FUNCTIONS):
        yield uses


def describe_files(paths: Iterable[str]) -> str:
    """Name some files in a message."""
    working = os.getcwd()
    names = {os.path.relpath(one) if is_within(one, working) else one for one in paths}
    return f"the file{'s' if len(names) > 1 else ''} {format_names(sorted(names))}"


def is_ignored(path: str) -> bool:
    """Return whether a path belongs to the system or to a library, or is no data by its name."""
    is_system = path.startswith(SYSTEM_DIRECTORIES) and not path.startswith("/dev/shm/")  # noqa: S108
    is_library = is_library_path(path + os.sep)
    return is_system or is_library or path.endswith(_IGNORED_SUFFIXES) or "\0" in path


def _local_files(uses: FileUses) -> set[str]:
    opened = {path for path, use in uses if use is not FileUse.TEST}
    outside = {path for path, _ in uses if not is_within(path, os.getcwd())}
    return {one for one in outside if one not in opened or os.path.basename(one).startswith(".")}


def _is_in_working_directory(path: str) -> bool:
    return os.path.dirname(path) == os.getcwd()


def _paths_among(values: Iterable[object]) -> Iterable[str]:
    texts = (str(one) for one in values if is_a(one, (str, PurePath)))
    return (one for one in texts if 0 < len(one) < _PATH_CHARS_MAX)


def _real_paths_of(path: str) -> tuple[str, str]:
    """Return the real paths of a directory entry and of its target, which differ for a link."""
    parent, name = os.path.split(path)
    return os.path.join(os.path.realpath(parent), name), os.path.realpath(path)


def _version_of(path: str) -> _Version | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    if not stat.S_ISREG(status.st_mode):
        return _Version(status.st_ino, 0, 0, 0, ())
    attributes = status.st_mode, status.st_nlink, status.st_uid, status.st_gid
    return _Version(
        status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, attributes
    )


def _digest_of(path: str) -> int:
    try:
        return xxhash.xxh3_64_intdigest(LockKeeper().read(path))
    except OSError:
        return 0
