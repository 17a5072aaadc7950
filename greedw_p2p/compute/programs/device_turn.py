"""Lets scripts and their workers take turns on a GPU, or share it if both fit in its memory.

Rules:

1. Only a process with the turn has its weights and its optimizer state on the device. The others
   keep theirs on the host (``pytorch/offloading.py``).
2. A script gives up or shares its turn whenever it waits for a job, and a worker gives it up when
   another process asks. No process therefore keeps the turn from one that it waits for.
3. Sharing depends on measured peaks, because a script's code cannot be repeated after an
   out-of-memory error. The worker has taken a step, and the script has had a kept step, each alone.
   The script is alone again for its own steps, and after its training.
4. Each of the two gets a *budget* of half the memory. A process gives up a shared turn if it passes
   its budget or the device is nearly full. It cannot wait for an error, because WSL2 spills into
   host memory instead. A worker that does run out of memory repeats its share alone.

Every Python process of a command imports this module, so it imports no library itself.
"""

import os
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from greedw_p2p.compute.programs.device_locks import (
    DeviceLock,
    DeviceLocks,
    MemoryRecord,
    RecordKind,
)

POLL_S: Final = 0.02
TURNS_VARIABLE: Final = "GREEDW_GPU_TURNS"
"""If this is 1, a script never shares its turn."""

LOCK_FILE: Final = "devices.lock"
_MEASURING_INTERVAL_S: Final = 0.1
"""A measurement calls the driver, which would slow down short steps."""

_FREE_FRACTION_MIN: Final = 0.05
"""The memory outside both budgets, for the driver and for libraries with their own allocators."""

_PEAK_GROWTH: Final = 1.15
"""The room that a budget must leave for longer batches and for fragmentation."""

_CONTEXT_BYTES: Final = 2**30
"""The memory that a process may keep between its turns. Small GPUs have smaller contexts."""


class DeviceMemory(NamedTuple):
    """The memory that a process's allocator reserves now and at most, and that of its device."""

    own_bytes: int
    peak_bytes: int
    free_bytes: int
    total_bytes: int
    needed_bytes: int = 0
    """The peak without the allocator's cache."""

    @property
    def has_room_for_context(self) -> bool:
        """Whether the process's steps still fit beside the driver's context of a worker."""
        context_bytes = min(_CONTEXT_BYTES, self.total_bytes // 8)
        return self.own_bytes + self.free_bytes - self.needed_bytes >= context_bytes

    @property
    def spare_bytes(self) -> int:
        """The free memory that budgets may include; negative if the device is nearly full."""
        return self.free_bytes - int(_FREE_FRACTION_MIN * self.total_bytes)


Measure = Callable[[], DeviceMemory | None]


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
        self._file = self._process = -1
        self._locks = DeviceLocks(-1, "")
        self._contents: DeviceContents | None = None
        self._measure: Measure = lambda: None
        self._on_wait: Callable[[float], None] = lambda _: None
        self._wait_in_queue: Callable[[], float] = float
        self._may_offer = self._may_grant = False
        self._token = b""
        """The token of this worker's newest offer."""

        self._budget_bytes = 0
        """0 unless this process shares the turn."""

        self._next_measurement_s = 0.0
        self.is_held = self.has_shared = False
        self.identity = ""
        """The claimed device; empty if there is none."""

        self.waited_ns = 0
        """The total time that this process has waited for its turns."""

        self.queued_s = 0.0
        """The part of that time in which it has waited for another run to end."""

    @property
    def is_shared(self) -> bool:
        """Whether another process may have the turn together with this one."""
        return self._budget_bytes > 0 and os.getpid() == self._process

    @property
    def is_claimed(self) -> bool:
        """Whether this process takes turns on a device."""
        return self._contents is not None

    @property
    def is_available(self) -> bool:
        """Whether this process could use its device without waiting for another one."""
        return not self.is_claimed or self.is_held or not self._locks.is_taken(DeviceLock.TURN)

    def memory(self) -> DeviceMemory | None:
        """Measure the device's memory; None if it has no statistics."""
        return self._measure()

    def open(
        self,
        state_dir: Path,
        on_wait: Callable[[float], None],
        wait_in_queue: Callable[[], float] = float,
    ) -> None:
        """Share devices with the other processes of a machine's state directory.

        During a wait or a transfer, ``on_wait`` gets the seconds spent waiting for other processes.
        ``wait_in_queue`` precedes the first turn, and returns the seconds that it has waited.
        """
        if self._file < 0:
            with suppress(OSError):  # such as a full disk; both copies may still fit
                path = state_dir / LOCK_FILE
                self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                self._process, self._on_wait = os.getpid(), on_wait
                self._wait_in_queue = wait_in_queue

    def close(self) -> None:
        """Stop taking turns, and leave the tensors where they are."""
        if self._file >= 0:
            os.close(self._file)
        self._file = self._process = -1
        self._locks = DeviceLocks(-1, "")
        self.identity = ""
        self._contents, self.is_held, self._budget_bytes = None, False, 0

    def claim(
        self, identity: str, contents: DeviceContents, measure: Measure = lambda: None
    ) -> None:
        """Take the turn on a device. Only a process's first device is shared."""
        if self._contents is None and os.getpid() == self._process:
            self._locks = DeviceLocks(self._file, identity)
            self.identity = identity
            self._contents, self._measure = contents, measure
            self.queued_s = self._wait_in_queue()
            self.waited_ns += round(1e9 * self.queued_s)
        self.take()

    def note_worker_step(self) -> None:
        """Note that this worker's peak memory includes an optimizer step."""
        self._may_offer = True

    def note_kept_step(self) -> None:
        """Note that this script evaluates or saves before it waits for its job again."""
        self._may_grant = os.environ.get(TURNS_VARIABLE) != "1"

    def take(self) -> None:
        """Wait for the turn, and restore this process's tensors."""
        if (contents := self._contents) is None or self.is_held or os.getpid() != self._process:
            return
        self._wait_for_turn()
        self.is_held = True
        contents.restore(lambda: self._on_wait(0))

    def take_alone(self) -> None:
        """Wait for a turn that is not shared. Sharing then needs a new measurement."""
        self._may_offer = self._may_grant = False
        self._token = b""
        if self.is_shared and self._locks.acquire(DeviceLock.WAITING):
            self._wait_for_turn()
        elif self.is_shared:  # the next process waits for this one
            self.release()
        self.take()

    def release(self) -> None:
        """Give up the turn, if this process has it."""
        if self._contents is None or not self.is_held or os.getpid() != self._process:
            return
        self._contents.offload(lambda: self._on_wait(0))
        self._token = os.urandom(8)  # an earlier grant no longer applies
        if self._may_offer and (memory := self._measure()):
            self._locks.write(RecordKind.OFFER, MemoryRecord(self._token, memory.peak_bytes))
        self.is_held, self._budget_bytes = False, 0
        self._locks.release(DeviceLock.TURN)

    def admit_worker(self) -> None:
        """Share or give up the turn. A script must repeat this call for as long as it waits."""
        if not self.is_held or os.getpid() != self._process:
            return
        if not self.is_shared:
            self._grant()
        if not self.is_shared or self.is_wanted():
            self.release()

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
        """Return whether another process waits for the turn, or may need this one's memory."""
        if self._contents is None:
            return False
        if self.is_shared:
            return self._locks.is_taken(DeviceLock.EVICTING) or self._lacks_memory()
        return self._locks.is_taken(DeviceLock.WAITING)

    def _wait_for_turn(self) -> None:
        started_s = time.monotonic()
        try:
            while not (self._locks.acquire(DeviceLock.WAITING) and self._try_turn()):
                self._on_wait(time.monotonic() - started_s)
                time.sleep(POLL_S)
        finally:
            self.waited_ns += round(1e9 * (time.monotonic() - started_s))
            self._locks.release(DeviceLock.EVICTING)
            self._locks.release(DeviceLock.WAITING)

    def _try_turn(self) -> bool:
        """Take a free turn, or join a shared one with a grant, or else ask its holders to leave."""
        if self._locks.acquire(DeviceLock.TURN):
            self._budget_bytes = 0
            return True
        if not self._locks.acquire(DeviceLock.TURN, is_shared=True):
            return False
        grant = self._locks.read(RecordKind.GRANT)
        if grant is not None and grant.token == self._token:
            self._budget_bytes = grant.nbytes
            return True
        if not self.is_held:
            self._locks.release(DeviceLock.TURN)
        self._locks.acquire(DeviceLock.EVICTING)
        return False

    def _grant(self) -> None:
        """Share the turn with the worker of the newest offer, if both fit."""
        offer = self._locks.read(RecordKind.OFFER) if self._may_grant else None
        if offer is None or (memory := self._measure()) is None:
            return
        budget_bytes = (memory.own_bytes + memory.spare_bytes) // 2
        if _PEAK_GROWTH * max(memory.peak_bytes, offer.nbytes) >= budget_bytes:
            return
        if self._locks.write(RecordKind.GRANT, MemoryRecord(offer.token, budget_bytes)):
            self._locks.acquire(DeviceLock.TURN, is_shared=True)
            self._budget_bytes, self.has_shared = budget_bytes, True

    def _lacks_memory(self) -> bool:
        if time.monotonic() < self._next_measurement_s:
            return False
        self._next_measurement_s = time.monotonic() + _MEASURING_INTERVAL_S
        memory = self._measure()
        return memory is None or memory.peak_bytes > self._budget_bytes or memory.spare_bytes < 0


DEVICE_TURN: Final = DeviceTurn()
