"""Finds the files that a step reads without opening them, through a handle or a memory map."""

import io
import mmap
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil

from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.origins import package_of

_STANDARD_STREAMS: Final = 3


def open_files() -> list[tuple[str, int]]:
    """Return the path and the access mode of each descriptor of a regular file."""
    found: Any = psutil.Process().open_files()
    return [(one.path, one.flags & os.O_ACCMODE) for one in found if one.fd >= _STANDARD_STREAMS]


class LockKeeper:
    """Reads files through the descriptors that this process has open for updates.

    Closing any other descriptor of a file would release the process's POSIX locks on it, such as
    those of SQLite.
    """

    def __init__(self) -> None:
        found: Any = psutil.Process().open_files()
        updated = (one for one in found if one.flags & os.O_ACCMODE == os.O_RDWR)
        self.descriptors: Final[dict[str, int]] = {one.path: one.fd for one in updated}
        """By the real path of their file."""

    def read(self, path: str) -> bytes:
        """Return the content of a small file; raises OSError."""
        if (descriptor := self.descriptors.get(os.path.realpath(path))) is None:
            return Path(path).read_bytes()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0)


def files_of_handles(values: Iterable[object]) -> Iterator[str]:
    """Yield the files behind those values that are handles, memory maps or database connections.

    Only this tells a data set that is open for writing from a log or an experiment's database.
    """
    for value in values:
        if isinstance(found := attempt(_files_of, value), list):
            yield from found


def _paths_of_descriptor(descriptor: int) -> list[str]:
    return [one.path for one in psutil.Process().open_files() if one.fd == descriptor]


def _files_of(value: Any) -> list[str]:  # noqa: ANN401, PLR0911
    if is_a(value, np.memmap):
        return [os.fspath(value.filename)]
    if is_a(value, io.IOBase):
        return _paths_of_descriptor(value.fileno()) if value.readable() else []
    if is_a(value, mmap.mmap):
        address = np.frombuffer(value, np.uint8, 1).ctypes.data
        maps: Any = psutil.Process().memory_maps(grouped=False)
        return [one.path for one in maps if int(one.addr.partition("-")[0], 16) == address]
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
