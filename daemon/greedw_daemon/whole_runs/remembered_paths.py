"""Finds the inputs with an absolute path that does not lead to the run's copy.

A checkpoint or a pickled list cannot be translated, and may have the project's path on the origin,
or that of another copy. A command that reads such a file fails, unless ``--with`` names it. The
same holds for a list whose samples were not sent, and which the host lacks.

The kernel reports the reads. Beyond its limits, a file's access time shows them; if the file system
keeps none, or the file was replaced, it then counts as read.

The search reads a file's start and end, and only the start of compressed data.
"""

import bz2
import gzip
import json
import lzma
import os
import re
import sqlite3
import zipfile
import zlib
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from greedw_daemon.system.read_watcher import ReadWatcher
from greedw_daemon.whole_runs.directories import HOSTED
from greedw_daemon.whole_runs.file_rewriting import DATABASE_HEADER, database_cells
from greedw_daemon.whole_runs.path_lists import UnsentSamples
from greedw_p2p.compute.shipping.exclusions import with_options
from greedw_p2p.limits import KIB, MIB

_END_BYTES: Final = 4 * MIB
_UNPACKED_BYTES: Final = 64 * KIB
_MEMBERS_MAX: Final = 16
_UNSEARCHED: Final = (
    b".bmp", b".dcm", b".flac", b".gif", b".ipynb", b".jpeg", b".jpg", b".mp3", b".mp4",
    b".o", b".ogg", b".png", b".pyc", b".so", b".tif", b".tiff", b".wav", b".webp",
)  # fmt: skip
"""A path in these files only describes how they were made."""

_COMPRESSED: Final = b".bz2", b".gz", b".npz", b".xlsx", b".xz", b".zip"
_PROGRAM_HEADER: Final = b"\x7fELF"
_NOTED_FILES_MAX: Final = 4
_NAMED_FILES_MAX: Final = 20
"""More such files in a directory are samples, for which ``--with`` may name that directory."""

_SOURCE_FILE: Final = re.compile(rb"/[\w/.@+-]{1,400}?\.py")
"""Exported models and pickled functions name their source only for tracebacks."""

_ANY_ROOT: Final = re.compile(
    rb"/%b/(?:projects/[\w-]+|[\w-]+\.\w+)/files(?=/)(?!%b)"
    % (HOSTED.encode(), _SOURCE_FILE.pattern)
)
_PATH_CHARACTER: Final = re.compile(rb"[\w.~})-]")
_NAME_CHARACTER: Final = re.compile(rb"[\w.@+-]")
_PICKLED_SEPARATOR: Final = re.compile(rb"(?s)(?:\x94|q.|r....)(?:\x8c.|X.\0\0\0)")
"""The opcodes between two parts of a pickled ``pathlib.Path``."""

_ANOTHER_COPY: Final = b"another copy"
_UNREAD_NS: Final = 0
_FILES_PER_POLL: Final = 1000


class PathSearch:
    """Searches files for some directories of the origin, and for the roots of other copies."""

    def __init__(self, root: bytes, directories: Collection[bytes], *own_roots: bytes) -> None:
        """Paths below ``root`` and ``own_roots`` are the run's own."""
        self._root = root
        self._roots = {one for path in (root, *own_roots) for one in (path, _escaped(path))}
        self._spellings = {one: path for path in directories for one in (path, _escaped(path))}

    def find(self, path: bytes, *, is_translated: bool = False) -> bytes:
        """Return the description of a file's first such path, or nothing; raises OSError.

        If the file ``is_translated``, the origin's paths that remain in its text are prose.
        """
        if not is_searched(path):
            return b""
        content = _read_ends(path)
        if content.startswith(_PROGRAM_HEADER):
            return b""
        if not is_translated:
            return self._find_in(content) or self._find_in_path_objects(content)
        if not content.startswith(DATABASE_HEADER):
            return self._find_in(content, is_text=True)
        if found := self._find_in(content):
            with suppress(sqlite3.Error):  # the unused parts of pages keep deleted values
                return next(
                    (one for one in map(self._find_in_cell, database_cells(path)) if one), b""
                )
        return found

    def may_find(self, path: bytes, content: bytes) -> bool:
        """Return whether ``find`` may have a result for a file with this content."""
        content = _decoded(path, content)
        return bool(self._find_in(content) or self._find_in_path_objects(content))

    def _find_in_cell(self, cell: str | bytes) -> bytes:
        return self._find_in(os.fsencode(cell), is_text=isinstance(cell, str))

    def _find_in(self, content: bytes, *, is_text: bool = False) -> bytes:
        if _ANY_ROOT.search(content):
            content = self._without_roots(content)
            if _ANY_ROOT.search(content):
                return _ANOTHER_COPY
        found = (one for spelling, one in self._spellings.items() if _has_path(content, spelling))
        return b"" if is_text else next(found, b"")

    def _without_roots(self, content: bytes) -> bytes:
        # The filler keeps the rest of a path from looking like one of the origin.
        for root in self._roots:
            content = re.sub(re.escape(root) + rb"/?", b"_", content)
        return content

    def _find_in_path_objects(self, content: bytes) -> bytes:
        """Search the ``Path`` objects that Python before 3.13 pickles part by part."""
        if b"pathlib" not in content:
            return b""
        joined = _PICKLED_SEPARATOR.sub(b"/", self._without_roots(content))
        if not _ANY_ROOT.search(joined.replace(b"/files", b"/files/")):
            return next((one for one in self._spellings.values() if b"/" + one in joined), b"")
        # A pickle has a repeated part only once.
        parts = self._root.split(b"/")[1:]
        patterns = (rb"\x%02x(?:\0\0\0)?%b" % (len(part), re.escape(part)) for part in parts)
        return b"" if all(re.search(one, content) for one in patterns) else _ANOTHER_COPY


class RememberedPaths:
    """Watches the inputs that ``PathSearch`` has found."""

    def __init__(self, root: bytes, working: bytes, given: Collection[bytes] = ()) -> None:
        """``given`` has the paths of ``--with``."""
        self._root = root
        self._working = working
        self._given = given
        self._found: dict[bytes, bytes] = {}
        self._inodes: dict[bytes, int] = {}
        self._unsent: dict[bytes, UnsentSamples] = {}
        self._has_access_times = True
        self._watcher: ReadWatcher | None = None

    def watch(self, name: bytes, path: bytes) -> None:
        """Add a file with its remembered path. This changes its version; raises OSError."""
        self._inodes[name] = _mark_unread(self._root + name)
        if not self._found:
            self._has_access_times = _notes_reads(self._root + name)
        self._found[name] = path

    def start(self, unsent: Iterable[UnsentSamples] = ()) -> list[bytes]:
        """Count the reads from now on as the command's, and return the watched paths."""
        lacking = (one for one in unsent if not os.path.exists(one.example))
        self._unsent = {one.list: one for one in lacking if one.list not in self._given}
        for given in self._given:
            below = [name for name in self._found if name.startswith(given + b"/")]
            for name in below if len(below) > _NAMED_FILES_MAX else [given]:
                self._found.pop(name, None)
        if paths := [self._root + name for name in (*self._unsent, *self._found)]:
            self._watcher = ReadWatcher(paths)
        return paths

    def is_violated(self) -> bool:
        """Return whether a running command is known to fail, at a bounded cost."""
        return bool(self._read_among([*self._unsent, *islice(self._found, _FILES_PER_POLL)]))

    def error(self) -> str:
        """Return the reason why the run fails, with its remedy; empty if it has read none."""
        if lists := self._read_among(self._unsent):
            places = {os.fsdecode(one) for name in lists for one in self._unsent[name].places}
            return (
                f"it has read {self._shown(lists[0])}, which lists files that were not sent, such "
                f"as {os.fsdecode(self._unsent[lists[0]].example)}. If the script does not use "
                f"them, name the list with --with. To send them, add {with_options(sorted(places))}"
            )
        if not (read := self._read_among(self._found)):
            return ""
        path = self._found[read[0]]
        where = "a run on another device" if path == _ANOTHER_COPY else os.fsdecode(path)
        named = read if len(read) <= _NAMED_FILES_MAX else [os.path.commonpath(read)]
        return (
            f"it has read {self._shown(read[0])}, whose absolute paths of {where} do not lead to "
            f"the run's copy of the project, and cannot be translated. {_advice(read[0], path)}. "
            f"If the script does not use those paths, as when it loads only weights, add "
            f"{with_options(map(self._shown, named))}"
        )

    def _shown(self, name: bytes) -> str:
        return os.fsdecode(os.path.relpath(name, self._working))

    def _read_among(self, names: Iterable[bytes]) -> list[bytes]:
        uses = {} if self._watcher is None else self._watcher.uses()
        paths = ((name, self._root + name) for name in names)
        return sorted(n for n, path in paths if (uses[path] if path in uses else self._is_read(n)))

    def _is_read(self, name: bytes) -> bool:
        if name not in self._inodes:  # a list that cannot be watched
            return True
        try:
            status = os.lstat(self._root + name)
        except OSError:
            return True
        is_replaced = status.st_ino != self._inodes[name]
        return is_replaced or status.st_atime_ns != _UNREAD_NS or not self._has_access_times


def is_searched(path: bytes) -> bool:
    """Return whether a program may follow the paths in a file."""
    return not path.lower().endswith(_UNSEARCHED)


def note_on_results(files: Iterable[tuple[str, str]]) -> str:
    """Return a note if a new checkpoint of Lightning has the host's paths; may be empty.

    ``files`` has the path of each result, and its name for the user.
    """
    candidates = (file for file in files if file[0].endswith(".ckpt"))
    for path, name in islice(candidates, _NOTED_FILES_MAX):
        with suppress(OSError):
            if _ANY_ROOT.search(_read_ends(os.fsencode(path))):
                return (
                    f"{name} has absolute paths of the host's copy, so Lightning can resume from "
                    "it only on that device. Its weights load anywhere"
                )
    return ""


def _advice(name: bytes, path: bytes) -> str:
    place = "on the device that has written it" if path == _ANOTHER_COPY else "without --on"
    if name.endswith(b".ckpt"):
        return f"Lightning would forget its best checkpoint, so resume {place}"
    return f"Run the command {place}, or store relative paths, or let a run on this host create it"


def _read_ends(path: bytes) -> bytes:
    with open(path, "rb", buffering=0) as file:
        nbytes = os.fstat(file.fileno()).st_size
        content = file.read(min(nbytes, _END_BYTES))
        if nbytes > _END_BYTES:
            file.seek(max(nbytes - _END_BYTES, _END_BYTES))
            content += file.read(_END_BYTES)
    return _decoded(path, content)


def _decoded(path: bytes, content: bytes) -> bytes:
    """Return some bytes of a file, with the texts that its format encodes."""
    if path.endswith(_COMPRESSED):
        errors = OSError, EOFError, RuntimeError, zlib.error, lzma.LZMAError, zipfile.BadZipFile
        with suppress(*errors):
            content += _unpacked_start(os.fsdecode(path))
    if b"'descr': '<U" in content:  # numpy stores text as UTF-32
        content += content.replace(b"\0\0\0", b"")
    return content.replace(b"\\/", b"/") if b".json" in path else content


def _unpacked_start(path: str) -> bytes:
    suffix = os.path.splitext(path)[1]
    if opener := {".bz2": bz2.BZ2File, ".gz": gzip.GzipFile, ".xz": lzma.LZMAFile}.get(suffix):
        with opener(path) as file:
            start: bytes = file.read(_UNPACKED_BYTES)
        return b"\0" + start
    parts = [b""]
    with zipfile.ZipFile(path) as archive:
        for member in archive.infolist()[:_MEMBERS_MAX]:
            with archive.open(member) as entry:
                parts.append(entry.read(_UNPACKED_BYTES))
    return b"\0".join(parts)


def _escaped(path: bytes) -> bytes:
    return json.dumps(os.fsdecode(path))[1:-1].encode()


def _has_path(content: bytes, path: bytes) -> bool:
    for start in _positions(content, path):
        end = start + len(path)
        if _NAME_CHARACTER.match(content, end) or _SOURCE_FILE.match(content, end):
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
