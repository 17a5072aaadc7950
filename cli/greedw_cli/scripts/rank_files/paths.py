"""The paths that ranks can share, and the small files through which a rank's processes agree."""

import hashlib
import io
import mmap
import os
import posix
import re
import sys
import time
import zlib
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from fcntl import LOCK_EX, LOCK_UN, flock
from pathlib import Path
from typing import Final

from greedw_daemon.system.proc_files import descriptor_path
from greedw_daemon.system.write_limits import SYSTEM_DIRECTORIES
from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.interception.libraries import SHARED_MEMORY_FILES
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES, is_library_path
from greedw_p2p.compute.shipping.hosted_scripts import copy_root
from greedw_p2p.limits import MIB

MIRROR: Final = "greedw-mirror"
_SOCKET: Final = "mirror.sock"
_JOURNAL: Final = "journal"
_CONFLICTS: Final = "conflicts"
_UNLISTED: Final = "unlisted"
REPLACEMENTS: Final = "replacements"
"""Names in a rank's scratch directory. Only rank 0 has the last four: the paths that it has used,
a marker for each path that may have conflicts, the names that listings omit, and links from a
file's ``signature`` to a later version that another rank has written."""

_MARK_NS: Final = 100_000
"""The largest error that a mark adds to a file's time. One in as many files has one by chance."""

_OLD_MARK_NS: Final = 10**9
"""The same for release 0.4."""

_COPY_SUFFIX: Final = re.compile(r"\.(?:rank([0-9]+)|old)(?:-[0-9]+)?\Z")
VERSION_BYTES: Final = 8
TEMPORARY_DIRECTORIES: Final = ("/tmp", "/var/tmp")  # noqa: S108

_SYSTEM: Final = (
    *SYSTEM_DIRECTORIES, "/bin", "/boot", "/etc", "/lib", "/lib64", "/nix", "/opt/rocm", "/run",
    "/sbin", "/snap", "/usr", "/var/cache", "/var/lib", "/var/log", "/var/run",
)  # fmt: skip


class PrivatePathError(PermissionError):
    """A path is not shared, because it is hidden or may hold credentials."""


class SharedPaths:
    """Separates the user's files from a machine's system, packages, settings and caches."""

    def __init__(self, working: str, projects: Iterable[str], local: Iterable[str] = ()) -> None:
        packages = (sys.modules[name].__path__[0] for name in GREEDW_MODULES & sys.modules.keys())
        programs = (one for one in os.get_exec_path() if one.endswith("bin"))
        self._software = {*_SYSTEM, sys.prefix, sys.base_prefix, *packages, *programs, *local}
        self._roots = dict.fromkeys((*self._software, *cache_directories([working]).roots()), False)
        shared = filter(None, ("/run/media", copy_root(working), *projects))
        self._roots |= dict.fromkeys(shared, True)

    def may_share(self, path: str) -> bool:
        """Return whether an absolute path can belong to the shared disk."""
        if is_library_path(path + os.sep) or "/torchinductor_" in path:
            return False
        return self._roots.get(self._root(path), True)

    def is_software(self, path: str) -> bool:
        """Return whether a path belongs to the system, to a package or to greedw."""
        return is_library_path(path + os.sep) or self._root(path) in self._software

    def inner(self, path: str) -> str:
        """Return the part of a path that follows its project, or else all of it."""
        return path.removeprefix(self._root(path))

    def _root(self, path: str) -> str:
        while path and path not in self._roots:
            path = path.rpartition(os.sep)[0]
        return path


_FIRST_TIME, _TIMES_KEPT = 5, 8
"""The slots for the times of the collectives. With two in flight, a rank can be four ahead."""


class Collectives:
    """A rank's points of synchronization, in memory that its processes share."""

    def __init__(self, scratch: Path) -> None:
        with (scratch / "collectives").open("a+b") as file:
            file.truncate(nbytes := 8 * (_FIRST_TIME + _TIMES_KEPT))
            self._values = memoryview(mmap.mmap(file.fileno(), nbytes)).cast("q")

    @property
    def begun(self) -> int:
        """The number of collectives that the rank has entered."""
        return self._values[0]

    @property
    def ended(self) -> int:
        """The number of collectives that have returned."""
        return self._values[1]

    @property
    def acquired_ns(self) -> int:
        """The time at which the rank last acquired a lock."""
        return self._values[2]

    @property
    def blocked_ns(self) -> int:
        """The time at which the rank last found a lock busy."""
        return self._values[3]

    @property
    def has_run_ended(self) -> bool:
        """On rank 0, whether the origin's server has stopped answering."""
        return bool(self._values[4])

    def end_run(self) -> None:
        """Record that the origin's server has stopped answering."""
        self._values[4] = 1

    def record_attempt(self, *, is_acquired: bool) -> None:
        """Record the time of an attempt to take a lock."""
        self._values[2 if is_acquired else 3] = time.time_ns()

    def begun_ns(self, number: int) -> int:
        """Return the time at which the rank entered one of its newest collectives."""
        return self._values[_FIRST_TIME + number % _TIMES_KEPT]

    def begin(self) -> None:
        """Count the start of a collective."""
        self._values[_FIRST_TIME + (self.begun + 1) % _TIMES_KEPT] = time.time_ns()
        self._values[0] += 1

    def end(self) -> None:
        """Count the end of a collective."""
        self._values[1] += 1


def status_of(path: str, *, follows: bool = True) -> os.stat_result | None:
    """Return the status of a file, or None if it is missing. This bypasses all hooks."""
    try:
        return posix.stat(path, follow_symlinks=follows)
    except OSError:
        return None


def signature(status: os.stat_result | None) -> str:
    """Return a text that changes with a file's content, but not with its name."""
    return f"{status.st_ino}-{status.st_size}-{status.st_mtime_ns}" if status else ""


def version_of(path: str, status: os.stat_result | None, changes: int = 0) -> bytes:
    """Identify a file's content. ``changes`` separates writes within one tick of the clock."""
    text = os.fsencode(f"{path} {signature(status)} {changes}")
    return hashlib.blake2b(text, digest_size=VERSION_BYTES).digest()


def newest(scratch: Path, path: str) -> str:
    """Return the file that readers of a path get on the user's machine."""
    if posix.access(directory := f"{scratch}/{REPLACEMENTS}", os.F_OK):
        link = f"{directory}/{signature(status_of(path)) or None}"
        if posix.access(link, os.F_OK):
            return posix.readlink(link)
    return path


def conflict_marker(scratch: Path, real: str) -> str:
    """Return the file that exists if there may be conflicts at or below a path."""
    return f"{scratch}/{_CONFLICTS}/{version_of(real, None).hex()}"


def may_have_conflicts(scratch: Path, path: str | None = None) -> bool:
    """Return whether rank 0 must ask the origin's server before it uses a path, or any path."""
    if not posix.access(f"{scratch}/{_CONFLICTS}", os.F_OK):
        return False
    return path is None or posix.access(conflict_marker(scratch, real_path(path)), os.F_OK)


def removal_marker(scratch: Path, real: str) -> str:
    """Return the file that exists if a rank may have removed a path, or one of its entries."""
    return f"{conflict_marker(scratch, real)}-removal"


def may_have_removals(scratch: Path, path: str) -> bool:
    """Return whether rank 0 must ask the origin's server before it tests or lists a path."""
    return may_have_conflicts(scratch) and posix.access(
        removal_marker(scratch, real_path(path)), os.F_OK
    )


def unlisted_markers(scratch: Path, directory: str) -> str:
    """Return the place for the names of a directory's copies and backups. It survives renaming."""
    status = status_of(directory)
    return f"{scratch}/{_UNLISTED}/{status and status.st_dev}-{status and status.st_ino}"


def unlisted_names(scratch: Path, directory: str) -> set[str]:
    """Return the copies and backups in a directory, which one shared disk would not have."""
    if posix.access(f"{scratch}/{_UNLISTED}", os.F_OK):
        with suppress(OSError):
            return set(posix.listdir(unlisted_markers(scratch, directory)))
    return set()


def real_path(path: str, links_max: int = 40) -> str:
    """Resolve the links in an absolute path. This bypasses all hooks."""
    real = os.sep
    for name in path.split(os.sep):
        real = os.path.normpath(os.path.join(parent := real, name))
        with suppress(OSError):
            if links_max:
                real = real_path(os.path.join(parent, posix.readlink(real)), links_max - 1)
    return real


def marked_ns(owner: int, size: int, time_ns: int, interval_ns: int = _MARK_NS) -> int:
    """Return the time in the same interval that marks a file of some size as that of an owner."""
    number = time_ns // interval_ns
    fraction = zlib.crc32(f"{owner} {size} {number}".encode()) % (interval_ns - 1) + 1
    return number * interval_ns + fraction


def is_marked(owner: int, status: os.stat_result) -> bool:
    """Return whether a rank has delivered a file, and nobody has changed it since."""
    size, time_ns = status.st_size, status.st_mtime_ns
    return any(time_ns == marked_ns(owner, size, time_ns, one) for one in (_MARK_NS, _OLD_MARK_NS))


def copy_owner(name: str) -> int | None:
    """Return the owner in the mark of a finished run's copy or backup, if the name fits one.

    It is the complement of the rank in the name, so no file of a script has this mark.
    """
    return ~int(found[1] or 0) if (found := _COPY_SUFFIX.search(name)) else None


def is_earlier_copy(path: str) -> bool:
    """Return whether a file is a copy or backup of an earlier run, under its original name."""
    if (owner := copy_owner(path)) is None:
        return False
    return (status := status_of(path)) is not None and is_marked(owner, status)


def is_machine_local(path: str) -> bool:
    """Return whether a file serves only one machine, like the shared memory of a database."""
    return "/__pycache__" in path or path.endswith(SHARED_MEMORY_FILES)


def is_lock_name(path: str) -> bool:
    """Return whether an entry's name suggests a lock."""
    return bool(re.search(r"(?<!b)lock|mutex", os.path.basename(path), re.IGNORECASE))


def shared_memory_of(path: str) -> set[str]:
    """Return the files with a database's state, which a change by another machine would outdate."""
    lmdb = path.replace("/data.mdb", "/lock.mdb") if path.endswith("/data.mdb") else f"{path}-lock"
    return {lmdb, f"{path.removesuffix('-wal')}-shm"}


def printable(text: str) -> str:
    """Return a text whose paths can be sent, even if they are not UTF-8."""
    return text.encode(errors="backslashreplace").decode()


def original(path: str) -> str:
    """Return the origin's path for one in any rank's mirror, and other paths unchanged."""
    return (path + os.sep).rpartition(f"/{MIRROR}")[2][:-1] or os.sep


def digest_of(path: str, size: int) -> bytes:
    """Return the hash of a file's first bytes; raises OSError."""
    with open(path, "rb") as file:
        hashed = hashlib.sha256()
        while part := file.read(min(MIB, size - file.tell())):
            hashed.update(part)
        return hashed.digest()


@contextmanager
def locked_journal(scratch: Path, lock: int = LOCK_EX) -> Generator[io.FileIO]:
    """Open rank 0's journal, whose records end with a zero byte.

    A record has the number of a ``Use``, 1 for a new path or else 0, a process id and the path,
    separated by spaces.
    """
    with io.FileIO(f"{scratch}/{_JOURNAL}", "a+") as file:
        flock(file, lock)
        try:
            yield file
        finally:
            flock(file, LOCK_UN)  # a forked process may have the descriptor too


@contextmanager
def socket_path(scratch: Path) -> Generator[str]:
    """Yield a path of the mirror's socket that is within the limit of 107 bytes."""
    descriptor = posix.open(scratch, os.O_RDONLY)
    try:
        yield str(descriptor_path(descriptor) / _SOCKET)
    finally:
        os.close(descriptor)
