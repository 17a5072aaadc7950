"""Shows a process's active patches to ``greedw bugreport``, even if that process hangs.

The table is a memory file, so it ends with its process, and needs no disk space. A line has a
count, an attribute and the module that replaces it. Some patches change in every step, and such a
change only overwrites a count.
"""

import itertools
import mmap
import os
from collections import Counter
from contextlib import suppress
from typing import Final

from greedw_daemon.system import system_calls
from greedw_p2p.compute import patches

_LINE_BYTES: Final = 256
_LINES_MAX: Final = 4096
"""A rank on a GPU has a few hundred patches. Unused lines need no memory."""


def publish_patches() -> None:
    """Keep a table of this process's patches from now on, unless the host denies a memory file."""
    with suppress(OSError):
        patches.observe(_Table().count)


def patches_of(pid: int) -> list[str]:
    """Return the active patches of a process; none if it has no table or cannot be inspected."""
    # It imports psutil, which the user's processes must not get from ``publish_patches``.
    from greedw_daemon.system.proc_files import descriptor_path, open_files  # noqa: PLC0415

    prefix = f"/memfd:{_table_name(pid)} "
    for file in open_files(pid, lambda path: path.startswith(prefix)):
        with suppress(OSError):
            content = descriptor_path(file.descriptor, pid).read_bytes()
            lines = content.replace(b"\0", b"").decode(errors="replace").splitlines()
            rows = (line.strip().partition(" ") for line in lines)
            return sorted(text for count, _, text in rows if count != "0")
    return []


def _table_name(pid: int) -> str:
    return f"greedw-patches-{pid}"


class _Table:
    def __init__(self) -> None:
        self._pid = os.getpid()
        descriptor = system_calls.memfd_create(_table_name(self._pid), system_calls.MFD_CLOEXEC)
        try:
            os.ftruncate(descriptor, _LINES_MAX * _LINE_BYTES)
            self._memory = mmap.mmap(descriptor, 0)  # it keeps a descriptor of its own
        finally:
            os.close(descriptor)
        self._counts = Counter[str]()
        self._offsets: dict[str, int] = {}
        self._free_offsets = itertools.count(0, _LINE_BYTES)

    def count(self, patch: patches.AttributePatch, change: int) -> None:
        if os.getpid() != self._pid:  # a forked child shares the memory
            return
        text = f"{patch.target}, by {patch.source}"
        self._counts[text] += change
        if text not in self._offsets:
            self._offsets[text] = next(self._free_offsets)
        start = self._offsets[text]
        if start < len(self._memory):
            line = f"{self._counts[text]:8} {text}".encode(errors="replace")
            line = line[: _LINE_BYTES - 1] + b"\n"
            self._memory[start : start + len(line)] = line
