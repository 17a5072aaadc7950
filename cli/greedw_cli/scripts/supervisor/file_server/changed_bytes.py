"""Applies a rank's changes to a file in which rank 0 may be writing other bytes."""

import mmap
import os
from pathlib import Path
from typing import Final

import numpy as np

from greedw_daemon.system.system_calls import allocate
from greedw_p2p.limits import MIB


class ChangedBytes:
    """The positions at which a delivered file differs from the version that it has changed."""

    def __init__(self, delivered: Path, target: str) -> None:
        self._delivered: Final = delivered
        self._target: Final = target
        self._earlier_size: Final = os.path.getsize(target)
        self._masks: Final[dict[int, bytes]] = {}
        """A bit for each byte, by the offset of each block that differs."""

        with delivered.open("rb") as new_file, open(target, "rb") as old_file:
            for offset in range(0, delivered.stat().st_size, MIB):
                new, old = new_file.read(MIB), old_file.read(MIB)
                if new != old:
                    padded = old[: len(new)].ljust(len(new), b"\0")
                    differs = np.frombuffer(new, np.uint8) != np.frombuffer(padded, np.uint8)
                    self._masks[offset] = np.packbits(differs).tobytes()

    def apply(self) -> None:
        """Write those bytes and no others; raises OSError."""
        size = self._delivered.stat().st_size
        with self._delivered.open("rb") as source, open(self._target, "r+b") as file:
            if size < self._earlier_size:
                file.truncate(size)
            for offset, bits in self._masks.items():
                new = np.frombuffer(os.pread(source.fileno(), MIB, offset), np.uint8)
                mask = np.unpackbits(np.frombuffer(bits, np.uint8), count=len(new)).view(bool)
                # A full disk would otherwise end the process at a write to the memory map.
                allocate(file.fileno(), offset, len(new))
                with mmap.mmap(file.fileno(), len(new), offset=offset) as block:
                    np.copyto(np.frombuffer(block, np.uint8), new, where=mask)
