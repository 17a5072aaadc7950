"""The files of a mirror that processes have open. Their descriptors and locks must stay valid."""

import os
from collections import defaultdict
from pathlib import Path

from greedw_daemon.system.proc_files import descriptor_path, open_files
from greedw_p2p.limits import MIB


class OpenFiles:
    """Finds open files in the kernel's tables, because closing has no hook."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._processes: set[int] = set()
        self._changing = defaultdict[str, set[int]](set)
        """The processes that have opened a file which another rank may change."""

    def add(self, path: str, process: int, *, may_change: bool) -> None:
        """Take note that a process opens one of the origin's paths."""
        if process not in self._processes:
            alive = (one for one in self._processes if descriptor_path(0, one).parent.exists())
            self._processes = {*alive, process}
        if may_change:
            self._changing[path].add(process)

    def has(self, path: str) -> bool:
        """Return whether any process has a file open."""
        return any(open_files(one, (self._root + path).__eq__) for one in self._processes)

    def changing(self, *, must_be_readable: bool = False) -> list[str]:
        """Return the open files that another rank may change, and forget all others."""
        local = {self._root + path for path in self._changing}
        processes = {one for found in self._changing.values() for one in found}
        self._changing.clear()
        for process in processes:
            for file in open_files(process, local.__contains__):
                if not must_be_readable or file.flags & os.O_ACCMODE != os.O_WRONLY:
                    self._changing[file.path.removeprefix(self._root)].add(process)
        return sorted(self._changing)


def update_in_place(local: str, content: Path, start: int, known_size: int) -> int:
    """Write new content from an offset on, and return the size at which it ends.

    The rank's processes may append at any time. Their bytes after ``known_size`` are kept, and
    follow the new content.
    """
    size, added = start + content.stat().st_size, bytearray()
    with open(local, "r+b", buffering=0) as file, open(local, "ab", buffering=0) as appender:
        # Only appending makes room without a race. Each gap holds the bytes of another process.
        end, missing = known_size, size - known_size
        while missing > 0:
            missing -= (nbytes := appender.write(bytes(min(missing, MIB))))
            added += os.pread(file.fileno(), max(appender.tell() - nbytes - end, 0), end)
            end = appender.tell()
        if size < known_size:
            file.seek(known_size)
            added += file.readall()
            file.truncate(size + len(added))
    with open(local, "r+b") as file, content.open("rb") as source:
        file.seek(start)
        while part := source.read(MIB):
            file.write(part)
        file.write(added)
    return size
