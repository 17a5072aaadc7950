"""The files that a script's set-up has read, which members must get as it has found them.

The script keeps what it has read in memory, whereas each job repeats the set-up with the files that
are sent later. Small files are therefore copied at the training call. A larger one that has changed
since then prevents a job, unless it is a checkpoint: the job gets the script's weights anyway.
"""

import heapq
import os
import time
from contextlib import suppress
from dataclasses import replace
from typing import Final

from greedw_cli.jobs.program_start import BUNDLED_BYTES_MAX, PackedProgram
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.file_access import SYSTEM_DIRECTORIES, FileRecorder
from greedw_p2p.limits import JOB_SOURCE_FILES_MAX
from greedw_p2p.scripts.inputs.open_files import LockKeeper

_EXEMPT_SUFFIXES: Final = (".py", ".ckpt", ".pt", ".pth", ".safetensors")
"""Checkpoints, and the source, which a job gets as the script runs it."""

_COPIED_BYTES_MAX: Final = 16 * BUNDLED_BYTES_MAX


class SetUpFiles:
    """The files of all training calls of a process. All paths are absolute."""

    def __init__(self, recorder: FileRecorder) -> None:
        self._recorder: Final = recorder
        self._read_ns: Final[dict[str, int]] = {}
        """The time of the training call that has followed each file's first read."""

        self._used: Final = set[str]()
        self._of_steps = set[str]()
        self._copies: Final[dict[str, bytes]] = {}
        self._sent: PackedProgram | None = None

    def note_training_call(self) -> None:
        """Take the files that have been used since the last training for those of the set-up."""
        accesses = self._recorder.accesses
        read = _absolute(accesses.read) - self._of_steps
        self._used.update(read, _absolute(accesses.written | accesses.listed) - self._of_steps)
        new = read - self._read_ns.keys()
        self._read_ns.update(dict.fromkeys(new, time.time_ns()))
        with self._recorder.ignoring_thread():
            self._copy(new)

    def note_training_end(self) -> None:
        """Note that the other files so far have been used by the training."""
        self._of_steps = _absolute(self._recorder.accesses.read) - self._used

    def with_copies(self, program: PackedProgram) -> PackedProgram:
        """Return a program whose small files have the content that the set-up has read."""
        files, sizes = dict(program.bundle.files), dict(program.data.sizes)
        for path, content in self._copies.copy().items():  # the script's thread may add some
            name = program.layout.name_of(path) or ""
            if name in files or (name in sizes and _has_changed_since(path, self._read_ns[path])):
                files[name] = content
                sizes.pop(name, None)
        bundle = Bundle(program.bundle.main, files)
        return replace(program, bundle=bundle, data=replace(program.data, sizes=sizes))

    def check_sent(self, program: PackedProgram) -> None:
        """Raise ProgramError if a file without a copy has changed since the set-up has read it."""
        self._sent = program
        for path, read_ns in self._read_ns.copy().items():
            if path.endswith(_EXEMPT_SUFFIXES) or not _has_changed_since(path, read_ns):
                continue
            name = program.layout.name_of(path) or ""
            is_bundled = name in program.bundle.files
            if name in program.data.sizes or (is_bundled and path not in self._copies):
                raise ProgramError(
                    f"{name} has changed since the script's set-up has read it, so the other "
                    "machines cannot repeat that set-up",
                    hint="to use them, write the new content to another file",
                )

    def can_resend(self, path: str) -> bool:
        """Return whether a job would send a file's new content, which no set-up has used."""
        if (sent := self._sent) is None or not os.path.isfile(path):
            return False
        name = sent.layout.name_of(path)
        was_sent = name in sent.data.sizes or name in sent.bundle.files
        # A selection takes any other changed file for an output.
        is_input = path in _absolute(self._recorder.accesses.read)
        return was_sent and is_input and path not in self._used

    def _copy(self, paths: set[str]) -> None:
        free_bytes = _COPIED_BYTES_MAX - sum(map(len, self._copies.values()))
        data = (p for p in paths if not (p.endswith(".py") or p.startswith(SYSTEM_DIRECTORIES)))
        keeper = LockKeeper()
        for path in heapq.nsmallest(JOB_SOURCE_FILES_MAX, data, key=lambda one: one.count(os.sep)):
            with suppress(OSError):
                if (size := os.stat(path).st_size) <= min(BUNDLED_BYTES_MAX, free_bytes):
                    self._copies[path] = keeper.read(path)
                    free_bytes -= size


def _absolute(paths: frozenset[str]) -> set[str]:
    """Convert the paths of a script's recorder, which are relative to the root or absolute."""
    return {path if path.startswith(os.sep) else os.sep + path for path in paths}


def _has_changed_since(path: str, time_ns: int) -> bool:
    try:
        return time_ns <= os.stat(path).st_mtime_ns <= time.time_ns()
    except OSError:
        return True
