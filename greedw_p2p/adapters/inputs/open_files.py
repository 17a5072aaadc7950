"""Finds the files that a step reads without opening them, through a handle or a memory map."""

import io
import mmap
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

import numpy as np

from greedw_p2p.adapters.checks.failed_checks import attempt
from greedw_p2p.adapters.objects.contents import is_a
from greedw_p2p.adapters.script_code.origins import package_of

_DESCRIPTORS: Final = "/proc/self/fd"
_STANDARD_STREAMS: Final = 3


def open_files() -> Iterator[tuple[str, int]]:
    """Yield the path and the access mode of each descriptor of a regular file."""
    for number in os.listdir(_DESCRIPTORS):
        link = os.path.join(_DESCRIPTORS, number)
        with suppress(OSError):  # it has been closed
            status, permissions = os.stat(link), os.lstat(link).st_mode
            if int(number) < _STANDARD_STREAMS or not stat.S_ISREG(status.st_mode):
                continue
            if not permissions & stat.S_IWUSR:
                yield os.readlink(link), os.O_RDONLY
            else:
                yield os.readlink(link), os.O_RDWR if permissions & stat.S_IRUSR else os.O_WRONLY


def files_of_handles(values: Iterable[object]) -> Iterator[str]:
    """Yield the files behind those values that are handles, memory maps or database connections.

    Only this tells a data set that is open for writing from a log or an experiment's database.
    """
    for value in values:
        if isinstance(found := attempt(_files_of, value), list):
            yield from found


def _files_of(value: Any) -> list[str]:  # noqa: ANN401, PLR0911
    if is_a(value, np.memmap):
        return [os.fspath(value.filename)]
    if is_a(value, io.IOBase):
        return [os.readlink(f"{_DESCRIPTORS}/{value.fileno()}")] if value.readable() else []
    if is_a(value, mmap.mmap):
        address = np.frombuffer(value, np.uint8, 1).ctypes.data
        with open("/proc/self/maps", encoding="utf-8", errors="surrogateescape") as maps:
            rows = [line.rstrip("\n").split(maxsplit=5) for line in maps]
        return [row[5] for row in rows if int(row[0].partition("-")[0], 16) == address]
    match package_of(value):
        case "h5py":
            return [value.file.filename]
        case "sqlite3":
            databases = getattr(value, "connection", value).execute("PRAGMA database_list")
            return [path + suffix for *_, path in databases if path for suffix in ("", "-wal")]
        case _ if type(value).__name__ == "Environment" and hasattr(type(value), "readers"):  # LMDB
            return [value.path(), os.path.join(value.path(), "data.mdb")]
        case _:
            return []
