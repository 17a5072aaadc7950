"""Finds the inputs of a command, for ``order_check`` and ``missed_inputs``.

There are three sources:

1. Access times show the files that any program has read, also in native code.
2. ``startup/greedw_use_log.py`` logs what Python opens, looks for and lists, also if it is missing.
3. A shell's tests and patterns leave no trace, so the paths in its text count as examined.

On a file system without access times, an examined file counts as read.

All functions and methods block, and raise OSError.
"""

import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Final

from greedw_daemon.store.project_copies import Version, excess_in, version_of
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.host.home_directory import HomeDirectory
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.whole_runs.result_kinds import is_text_table
from greedw_daemon.whole_runs.run_inputs import PathUse, RunInputs
from greedw_p2p.compute.shipping.file_layout import is_below

_UNREAD_NS: Final = 0
_USES: Final = {use.value: use for use in PathUse}
_SHELL_WORD: Final = re.compile(rb"(?:(-[defrs] |>>?) *[\"']?)?([\w./*?@+-]+)")
_PATH_LIKE: Final = re.compile(rb"/|\.[A-Za-z*]")
_SCRIPT_BYTES_MAX: Final = 2**20


def create_use_log(files: HostedFiles, root: str) -> dict[str, str]:
    """Create an attempt's log, and return the variables that make Python write to it."""
    files.use_log.touch()
    return {"_GREEDW_USE_LOG": str(files.use_log), "_GREEDW_USE_ROOT": root}


def mark_unread(path: bytes) -> Version:
    """Set an access time that the next read changes, and return the file's new version."""
    status = os.lstat(path)
    if status.st_atime_ns == _UNREAD_NS or stat.S_ISLNK(status.st_mode):
        return version_of(status)
    os.utime(path, ns=(_UNREAD_NS, status.st_mtime_ns))
    return version_of(os.lstat(path))


class UsedPathSearch:
    """The inputs of one ended command. Use it before anything else reads the copy."""

    def __init__(self, files: HostedFiles, command: WholeCommand, root: bytes) -> None:
        self._files = files
        self._command = command
        self._root = root
        self._places = command.prefixes
        self._real_directory = cache(os.path.realpath)

    def find(
        self, before: Mapping[bytes, Version], after: Mapping[bytes, os.stat_result]
    ) -> RunInputs:
        """Return the inputs, given the copy's paths at the command's start and end."""
        uses = {use: set[bytes]() for use in PathUse}
        for use, name in (*self._logged_uses(), *self._named_uses()):
            for one in {name, self._resolved(name)} - uses[PathUse.WRITTEN]:
                uses[use].add(one)
        if _keeps_access_times(bytes(self._files.baseline)):
            accessed = {name for name, one in after.items() if _is_read(name, one, before)}
            # The live copy reads the files that a command writes.
            uses[PathUse.READ] |= accessed - uses[PathUse.WRITTEN] - uses[PathUse.APPENDED]
        else:
            files = (name for name in uses[PathUse.EXAMINED] & after.keys() if before.get(name))
            uses[PathUse.READ] |= {
                name for name in files if before[name] == version_of(after[name])
            }
        uses[PathUse.APPENDED] -= uses[PathUse.WRITTEN]
        # Native code may have written a temporary file before its use, as each run of a sweep does.
        temporary = set(map(os.fsdecode, self._command.temporary_paths))
        for name in before.keys() | after.keys() if temporary else ():
            version = version_of(after[name]) if name in after else None
            if before.get(name) != version and is_below(os.fsdecode(name), temporary):
                uses[PathUse.READ].discard(name)
                uses[PathUse.EXAMINED].discard(name)
        kinds = PathUse.READ, PathUse.EXAMINED, PathUse.LISTED, PathUse.PATTERN, PathUse.APPENDED
        read, examined, listed, patterns, appended = (self._in_places(uses[use]) for use in kinds)
        home = HomeDirectory(self._files, os.fsdecode(self._root), self._command)
        unsent = tuple(one for one in self._command.unsent if not home.has_own(os.fsdecode(one)))
        return RunInputs(read, examined, listed, patterns, appended, unsent)

    def _logged_uses(self) -> Iterator[tuple[PathUse, bytes]]:
        with suppress(FileNotFoundError):  # the command has not started
            for entry in self._files.use_log.read_bytes().split(b"\0"):
                name = entry[1 + len(self._root) :]
                if entry[:1] in _USES and entry.startswith(self._root, 1) and not excess_in(name):
                    yield _USES[entry[:1]], name

    def _named_uses(self) -> Iterator[tuple[PathUse, bytes]]:
        if self._command.is_python:
            return
        texts = [b" ".join(self._command.words)]
        for _, name in dict.fromkeys(self._uses_in(texts[0])):
            if name.endswith(b".sh") or self._is_program(name):
                with suppress(OSError), open(self._root + name, "rb") as file:
                    texts.append(file.read(_SCRIPT_BYTES_MAX).partition(b"\0")[0])
        yield from self._uses_in(b"\n".join(texts))

    def _is_program(self, name: bytes) -> bool:
        return name == os.path.normpath(os.path.join(self._command.working, self._command.words[0]))

    def _uses_in(self, text: bytes) -> Iterator[tuple[PathUse, bytes]]:
        for operator, word in _SHELL_WORD.findall(re.sub(rb"(?m)^\s*#.*", b"", text)):
            if operator == b">" or not (operator or _PATH_LIKE.search(word)):
                continue
            path = os.path.join(self._command.working, word.removeprefix(self._root))
            use = PathUse.PATTERN if b"*" in word or b"?" in word else PathUse.EXAMINED
            yield PathUse.APPENDED if operator == b">>" else use, os.path.normpath(path)

    def _resolved(self, name: bytes) -> bytes:
        directory, entry = os.path.split(self._root + name)
        path = os.path.join(self._real_directory(directory), entry)
        return (os.path.realpath(path) if os.path.islink(path) else path).removeprefix(self._root)

    def _in_places(self, names: Iterable[bytes]) -> tuple[bytes, ...]:
        sent = (name for name in names if (name + b"/").startswith(self._places))
        return tuple(sorted(name for name in sent if b"/__pycache__" not in name))


def _is_read(name: bytes, status: os.stat_result, before: Mapping[bytes, Version]) -> bool:
    if not (version := before.get(name)) or status.st_atime_ns == _UNREAD_NS:
        return False
    is_same_file = status.st_ino == version[-1] and not is_text_table(os.fsdecode(name))
    return is_same_file or version == version_of(status)


def _keeps_access_times(path: bytes) -> bool:
    mark_unread(path)
    with open(path, "rb", buffering=0) as file:
        file.read(1)
    return os.lstat(path).st_atime_ns != _UNREAD_NS
