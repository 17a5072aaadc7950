"""Lets scripts and their workers take turns on a GPU, because one training may fill its memory.

Rules:

1. Only the process with the turn has its weights and its optimizer state on the device. The others
   keep theirs in host memory (``pytorch/offloading.py``).
2. A script gives up its turn whenever it waits for a job, and a worker when another process asks.
   No process therefore holds the turn while it waits for one that needs it.
3. The turn is a record lock, which ends with its process and is not inherited by forked loaders. A
   waiting process holds a second lock, so the previous holder cannot take the turn back at once.

Every Python process of a command imports this module, so it imports no library itself.
"""

import errno
import fcntl
import os
import time
import zlib
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

POLL_S: Final = 0.02
_LOCK_FILE: Final = "devices.lock"


class DeviceContents(Protocol):
    """A process's tensors on one device. Both methods call ``on_progress`` repeatedly."""

    def offload(self, on_progress: Callable[[], None]) -> None:
        """Move the tensors to the host, and return the free memory to the driver."""
        ...

    def restore(self, on_progress: Callable[[], None]) -> None:
        """Move them back."""
        ...


class DeviceTurn:
    """One process's turn. Its methods do nothing until both ``open`` and ``claim`` are called."""

    def __init__(self) -> None:
        self._file = self._process = self._offset = -1
        self._contents: DeviceContents | None = None
        self._on_wait: Callable[[float], None] = lambda _: None
        self.is_held = False

    def open(self, state_dir: Path, on_wait: Callable[[float], None]) -> None:
        """Share devices with the other processes of a machine's state directory.

        During a wait or a transfer, ``on_wait`` gets the seconds spent waiting for other processes.
        """
        if self._file < 0:
            with suppress(OSError):  # such as a full disk; both copies may still fit
                path = state_dir / _LOCK_FILE
                self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                self._process, self._on_wait = os.getpid(), on_wait

    def close(self) -> None:
        """Stop taking turns, and leave the tensors where they are."""
        if self._file >= 0:
            os.close(self._file)
        self._file = self._process = -1
        self._contents, self.is_held = None, False

    def claim(self, identity: str, contents: DeviceContents) -> None:
        """Take the turn on a device. Only a process's first device is shared."""
        if self._contents is None and os.getpid() == self._process:
            self._offset, self._contents = zlib.crc32(identity.encode()) >> 2 << 1, contents
        self.take()

    def take(self) -> None:
        """Wait for the turn, and restore this process's tensors."""
        if (contents := self._contents) is None or self.is_held or os.getpid() != self._process:
            return
        started_s = time.monotonic()
        try:
            for offset in (self._offset + 1, self._offset):
                while not self._lock(offset):
                    self._on_wait(time.monotonic() - started_s)
                    time.sleep(POLL_S)
        finally:
            self._unlock(self._offset + 1)
        self.is_held = True
        contents.restore(lambda: self._on_wait(0))

    def release(self) -> None:
        """Give up the turn, if this process has it."""
        if self._contents is not None and self.is_held and os.getpid() == self._process:
            self._contents.offload(lambda: self._on_wait(0))
            self.is_held = False
            self._unlock(self._offset)

    @contextmanager
    def released(self) -> Generator[None]:
        """Return a context without the turn, for a call that waits for a worker."""
        was_held = self.is_held
        self.release()
        try:
            yield
        except Exception:  # but a process that is exiting must not wait
            self.take()
            raise
        if was_held:
            self.take()

    def is_wanted(self) -> bool:
        """Return whether another process waits for the turn."""
        if self._contents is None:
            return False
        if is_free := self._lock(self._offset + 1):
            self._unlock(self._offset + 1)
        return not is_free

    def _lock(self, offset: int) -> bool:
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
        except OSError as error:  # on a file system without locks, nobody waits
            return error.errno not in {errno.EACCES, errno.EAGAIN}
        return True

    def _unlock(self, offset: int) -> None:
        with suppress(OSError):
            fcntl.lockf(self._file, fcntl.LOCK_UN, 1, offset)


DEVICE_TURN: Final = DeviceTurn()
