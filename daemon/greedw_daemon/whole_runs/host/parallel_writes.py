"""Tells a command's outside writes from those of the commands on its machine's other devices.

A changed file does not show its writer, but the write logs of the other attempts do. At its end, an
attempt reads the logs of those that still run, and leaves its own paths with them. Each device has
its own state directory, so the attempts find each other by their supervisors' locks.

All functions and methods block.
"""

import math
import os
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from greedw_daemon.system.proc_files import all_processes, open_files
from greedw_daemon.whole_runs.directories import HOSTED, HostedFiles
from greedw_daemon.whole_runs.host.write_log import LoggedWrites, read_write_log
from greedw_daemon.whole_runs.result_kinds import is_numbered
from greedw_p2p.compute.shipping.file_layout import is_within

_ATTEMPT: Final = re.compile(rf".*/{HOSTED}/[^/]+/\d+")


class ParallelWrites:
    """The writes during one ended command.

    Attributes:
        shared: the real paths of the files that it has written and read, and another has written.
    """

    def __init__(self) -> None:
        self.shared: list[str] = []
        self._own = set[str]()
        self._directories = set[str]()
        self._others: dict[str, float] = {}
        """The end of the command that has written each real path, in nanoseconds."""

    def exchange(self, files: HostedFiles, writes: LoggedWrites) -> None:
        """Compare the logs while the links of the home directory exist; raises OSError."""
        self._own = set(map(os.path.realpath, writes.sizes))
        for other in _running_attempts(files):
            with suppress(OSError):  # it has ended meanwhile, or its disk is full
                paths = map(os.path.realpath, read_write_log(other).sizes)
                self._others |= dict.fromkeys(paths, math.inf)
                note = other.parallel_writes / secrets.token_hex(8)
                note.write_bytes(os.fsencode("\0".join(self._own)))
        with suppress(OSError):  # the later attempts no longer count this one as running
            files.parallel_writes.rename(files.parallel_writes.with_suffix(".closed"))
        for note in files.path.glob(f"{files.parallel_writes.name}*/*"):
            ended_ns = note.stat().st_mtime_ns
            for path in os.fsdecode(note.read_bytes()).split("\0"):
                self._others[path] = max(ended_ns, self._others.get(path, 0))
        self._directories = set(filter(os.path.isdir, self._own - self._others.keys()))
        read = {os.path.realpath(one): one in writes.by_script for one in writes.read_back}
        # Libraries rewrite their hidden settings at each start.
        self.shared = sorted(
            p for p in read.keys() & self._others.keys() if read[p] or "/." not in p
        )

    def others_below(self, top: str) -> dict[str, float]:
        """Return the files and directories that only other commands write, each until a time.

        All commands may use a directory such as ``checkpoints`` that only the first one creates. It
        is another's only if its name has a number, or if this command has its own at that depth.
        """
        depths = {one.count(os.sep) for one in self._directories if is_within(one, top)}
        return {
            path: ended_ns
            for path, ended_ns in self._others.items()
            if path not in self._own and is_within(os.path.dirname(path), top)
            if os.path.isfile(path) or is_numbered(path) or path.count(os.sep) in depths
        }


def _running_attempts(own: HostedFiles) -> list[HostedFiles]:
    paths = set[str]()
    for process in all_processes():
        with suppress(psutil.Error):
            if process.uids().effective == os.geteuid():
                held = open_files(process.pid, lambda path: bool(_ATTEMPT.fullmatch(path)))
                paths.update(file.path for file in held)
    attempts = (HostedFiles(Path(path)) for path in paths - {str(own.path)})
    return [one for one in attempts if os.path.isdir(one.parallel_writes)]
