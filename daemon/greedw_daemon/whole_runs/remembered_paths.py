"""Finds the inputs with an absolute path that does not lead to the run's copy.

A database, a checkpoint or a list of samples may have the project's path on the origin, or that of
another copy. Old logs have them too, so only a file that the command reads gets a warning. Its
access time shows that. If the file system keeps none, or the file was replaced, it counts as read.

The search reads a file's start and end, and does not decompress.
"""

import json
import os
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from greedw_daemon.whole_runs.directories import HOSTED
from greedw_p2p.limits import MIB
from greedw_p2p.program_errors import format_names

_END_BYTES: Final = 4 * MIB
_UNSEARCHED: Final = (
    b".bmp", b".dcm", b".flac", b".gif", b".ipynb", b".jpeg", b".jpg", b".log", b".mp3", b".mp4",
    b".o", b".ogg", b".png", b".pyc", b".so", b".tif", b".tiff", b".wav", b".webp", b"/mlmodel",
)  # fmt: skip
"""A path in these files only describes how they were made."""

_RESUMED: Final = (".ckpt", ".db", ".sqlite", ".sqlite3")
_NOTED_FILES_MAX: Final = 4

_ANY_ROOT: Final = re.compile(rb"/%b/(?:projects/[\w-]+|[\w-]+\.\w+)/files(?=/)" % HOSTED.encode())
_PATH_CHARACTER: Final = re.compile(rb"[\w.~})-]")
_NAME_CHARACTER: Final = re.compile(rb"[\w.@+-]")
_ANOTHER_COPY: Final = b"another copy"
_UNREAD_NS: Final = 0
_FILES_PER_POLL: Final = 1000


class PathSearch:
    """Searches files for some directories of the origin, and for the roots of other copies."""

    def __init__(self, root: bytes, directories: Collection[bytes]) -> None:
        self._root = root
        self._spellings = {
            spelling: path
            for path in directories
            for spelling in (path, json.dumps(os.fsdecode(path))[1:-1].encode())
        }

    def find(self, path: bytes) -> bytes:
        """Return the description of a file's first such path, or nothing; raises OSError."""
        if path.lower().endswith(_UNSEARCHED):
            return b""
        content = _read_ends(path)
        if _ANY_ROOT.search(content):
            # The filler keeps the rest of a path from looking like one of the origin.
            content = re.sub(re.escape(self._root) + rb"/?", b"_", content)
            if _ANY_ROOT.search(content):
                return _ANOTHER_COPY
        found = (one for spelling, one in self._spellings.items() if _has_path(content, spelling))
        return next(found, b"")


class RememberedPaths:
    """Watches the inputs that ``PathSearch`` has found."""

    def __init__(self, root: bytes, working: bytes) -> None:
        self._root = root
        self._working = working
        self._found: dict[bytes, bytes] = {}
        self._inodes: dict[bytes, int] = {}
        self._has_access_times = True

    def watch(self, name: bytes, path: bytes) -> None:
        """Add a file with its remembered path. This changes its version; raises OSError."""
        self._inodes[name] = _mark_unread(self._root + name)
        if not self._found:
            self._has_access_times = _notes_reads(self._root + name)
        self._found[name] = path

    def early_warning(self) -> str:
        """Return the warning for a running command, at a bounded cost; may be empty."""
        return self._warning(list(self._found)[:_FILES_PER_POLL])

    def warning(self) -> str:
        """Return the warning for the closing lines; may be empty."""
        return self._warning(self._found)

    def _warning(self, names: Collection[bytes]) -> str:
        read = sorted(filter(self._is_read, names))
        if not read:
            return ""
        path = self._found[read[0]]
        first, *rest = [os.fsdecode(os.path.relpath(one, self._working)) for one in read]
        others = f"The same holds for {format_names(rest)}. " if rest else ""
        where = "an earlier run on another device" if path == _ANOTHER_COPY else os.fsdecode(path)
        return (
            f"{first} has absolute paths of {where}, which do not lead to this run's copy of "
            f"the project. {others}Files at those paths may be missing or outdated, and results "
            f"there do not return with the run. {_advice(read[0])}"
        )

    def _is_read(self, name: bytes) -> bool:
        try:
            status = os.lstat(self._root + name)
        except OSError:
            return True
        is_replaced = status.st_ino != self._inodes[name]
        return is_replaced or status.st_atime_ns != _UNREAD_NS or not self._has_access_times


def note_on_results(files: Iterable[tuple[str, str]]) -> str:
    """Return a note if a new database or checkpoint has the host's paths; may be empty.

    ``files`` has the path of each result, and its name for the user.
    """
    candidates = (file for file in files if file[0].endswith(_RESUMED))
    for path, name in islice(candidates, _NOTED_FILES_MAX):
        with suppress(OSError):
            if _ANY_ROOT.search(_read_ends(os.fsencode(path))):
                return (
                    f"{name} has absolute paths of the host's copy, which are valid only in runs "
                    f"on that device. {_advice(os.fsencode(path))}"
                )
    return ""


def _advice(path: bytes) -> str:
    if path.endswith(b".ckpt"):
        return (
            "Lightning forgets its best checkpoint if it resumes at another path, so resume on the "
            "device that has written the file. Loading only the weights is safe"
        )
    if path.endswith(b"/mlflow.db"):
        return (
            "For MLflow's artifacts on all machines, use a tracking server, or: export "
            "MLFLOW_TRACKING_URI=mlruns MLFLOW_ALLOW_FILE_STORE=true"
        )
    return "Store relative paths, or create and use the file on one device"


def _read_ends(path: bytes) -> bytes:
    with open(path, "rb", buffering=0) as file:
        nbytes = os.fstat(file.fileno()).st_size
        content = file.read(min(nbytes, _END_BYTES))
        if nbytes > _END_BYTES:
            file.seek(max(nbytes - _END_BYTES, _END_BYTES))
            content += file.read(_END_BYTES)
    if b"'descr': '<U" in content[:512]:  # numpy stores text as UTF-32
        return content.replace(b"\0\0\0", b"")
    return content.replace(b"\\/", b"/") if path.endswith((b".json", b".jsonl")) else content


def _has_path(content: bytes, path: bytes) -> bool:
    for start in _positions(content, path):
        if _NAME_CHARACTER.match(content, start + len(path)):
            continue
        # In a binary file, the byte before a path is a length, or belongs to another field.
        if not (start and _PATH_CHARACTER.match(content, start - 1)) or b"\0" in content[:512]:
            return True
    return False


def _positions(content: bytes, part: bytes) -> Iterator[int]:
    start = content.find(part)
    while start >= 0:
        yield start
        start = content.find(part, start + len(part))


def _mark_unread(path: bytes) -> int:
    """Set an access time that the next read changes, also with ``relatime``. Return the inode."""
    status = os.lstat(path)
    os.utime(path, ns=(_UNREAD_NS, status.st_mtime_ns))
    return status.st_ino


def _notes_reads(path: bytes) -> bool:
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        file.read(1)
    is_noted = os.lstat(path).st_atime_ns != _UNREAD_NS
    _mark_unread(path)
    return is_noted
