"""The memory that the daemon and the worker of one job share.

It is anonymous (a memfd that the worker inherits), so nothing is left behind however either ends.
Its regions are two vectors of ``sums`` (one has the sum of this node's gradients, the other what is
to be added to it, or the beginning of the next round's), several ``results`` (what everybody
applies, of the newest rounds), two copies of the job's state, and the ``board`` (which samples are
being computed), each at the start of a page. Behind them stands the legend of the job's data
(``greedw_p2p.jobs.legend``), of which checkpoints are made. The first worker,
which may block, sizes it once it knows the job: it reserves every page, so that a lack of memory is
an error there and then and no bus error later, and seals the size, so that neither side can pull a
page from under the other. What the host has is asked first: reserving more does not fail, it makes
the kernel kill processes until there is room.
"""

import errno
import fcntl
import mmap
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import IntEnum, auto
from pathlib import Path
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from greedw_daemon.system import system_calls
from greedw_daemon.worker.group_limits import free_bytes
from greedw_p2p.errors import JobError
from greedw_p2p.jobs.job import Gradient, JobLayout, StateBytes
from greedw_p2p.limits import ENTRIES_KEPT, KIB, MIB

REGION_ALIGNMENT: Final = mmap.PAGESIZE
"""Bytes; regions never share a page or a cache line, and kernels may rely on 64-byte alignment."""

RESULTS_MIN: Final = 3
"""The one that is coming in, the one that was accepted, and the newest that was committed."""

STATE_RESULTS_MIN: Final = 4
"""Where results may be states that one node trains alone: one more, for its worker may still write
one that nobody wants any more."""

RESULTS_MAX: Final = ENTRIES_KEPT
RESULTS_BYTES: Final = 256 * MIB
"""More than ``RESULTS_MIN`` results are kept, for peers that catch up, while they fit into this."""

_SEALS: Final = system_calls.F_SEAL_SHRINK | system_calls.F_SEAL_GROW | system_calls.F_SEAL_SEAL

assert REGION_ALIGNMENT % 64 == 0


@dataclass(frozen=True, slots=True)
class Regions:
    """Where each region starts, in bytes, and how long the whole is."""

    sums: tuple[int, int]
    results: tuple[int, ...]
    states: tuple[int, int]
    board: int
    total: int

    @classmethod
    def of(cls, layout: JobLayout) -> Self:
        """Return the regions that a job of this layout needs."""
        count = results_of(layout)
        sizes = (
            *(layout.gradient.nbytes,) * 2,
            *(layout.result_bytes,) * count,
            *(layout.state_bytes,) * 2,
            BOARD_BYTES,
        )
        one, other, *results, first, second, board, total = _page_starts(sizes)
        return cls((one, other), tuple(results), (first, second), board, total)


def results_of(layout: JobLayout) -> int:
    """Return how many results are kept."""
    least = STATE_RESULTS_MIN if layout.holds_states else RESULTS_MIN
    return min(RESULTS_MAX, max(least, RESULTS_BYTES // max(layout.result_bytes, 1)))


def create_memory() -> int:
    """Return the descriptor of a new, empty memory; it is closed on exec unless passed on."""
    flags = system_calls.MFD_CLOEXEC | system_calls.MFD_ALLOW_SEALING
    return system_calls.memfd_create("greedw-job", flags)


def memory_with(state: StateBytes) -> int | None:
    """Return the descriptor of a new memory with a copy of a state; None where room is scarce."""
    if 2 * state.size > available_bytes():  # its checkpoint needs another one soon
        return None
    with ExitStack() as undo, suppress(OSError):
        descriptor = create_memory()
        undo.callback(os.close, descriptor)
        with os.fdopen(descriptor, "wb", closefd=False) as file:
            file.write(state.data)
        fcntl.fcntl(descriptor, system_calls.F_ADD_SEALS, _SEALS)
        undo.pop_all()
        return descriptor
    return None


class SharedMemory:
    """One process's view of a job's memory.

    The arrays keep the mapping alive, whatever becomes of this object or of the other process.
    """

    def __init__(self, descriptor: int, layout: JobLayout) -> None:
        """Map the memory, which must have been allocated for this layout."""
        regions = Regions.of(layout)
        assert os.fstat(descriptor).st_size >= regions.total
        mapping = mmap.mmap(descriptor, regions.total)
        elements = layout.gradient.elements
        self.layout = layout

        def vector(start: int) -> Gradient:
            return np.ndarray(elements, np.float32, mapping, start)

        one, other = map(vector, regions.sums)
        self.sums: tuple[Gradient, Gradient] = (one, other)
        self.results: tuple[Gradient, ...] = tuple(vector(start) for start in regions.results)

        def state(start: int) -> StateBytes:
            return np.ndarray(layout.state_bytes, np.uint8, mapping, start)

        first, second = map(state, regions.states)
        state_starts = regions.results if layout.holds_states else ()
        self.state_results: tuple[StateBytes, ...] = tuple(map(state, state_starts))
        """The same regions as ``results``, for those that are states."""

        self.states: tuple[StateBytes, StateBytes] = (first, second)
        self.board: Board = np.ndarray(BOARD_WORDS, np.int64, mapping, regions.board)

    def touch(self) -> None:
        """Read a byte of every page, so that the kernel maps it now; that can take seconds.

        Left to the first use of each page, it made the first rounds, one for each region of
        results, take three times as long on fast links.
        """
        vectors = [vector.view(np.uint8) for vector in (*self.sums, *self.results)]
        for region in (*vectors, *self.state_results, *self.states):
            region[:: mmap.PAGESIZE].sum()

    @classmethod
    def allocate(cls, descriptor: int, layout: JobLayout, legend: str = "") -> Self:
        """Size an empty memory for this layout, reserve and seal it, and map it.

        Raises:
            JobError: if the host has not that much memory to give.
        """
        behind, kept = Regions.of(layout).total, legend.encode()
        total = behind + len(kept)
        what = f"cannot reserve {total / MIB:.1f} MiB of memory for gradients and state"
        available = available_bytes()
        if total > available:
            raise JobError(f"{what}: this host has {available / MIB:.1f} MiB left")
        try:
            os.posix_fallocate(descriptor, 0, total)
        except OSError as error:
            if error.errno not in {errno.ENOMEM, errno.ENOSPC, errno.EFBIG}:
                raise
            raise JobError(f"{what}: {error.strerror}") from error
        os.pwrite(descriptor, kept, behind)
        fcntl.fcntl(descriptor, system_calls.F_ADD_SEALS, _SEALS)
        return cls(descriptor, layout)


def legend_behind(descriptor: int, layout: JobLayout) -> str:
    """Return the legend that stands behind the regions of an allocated memory."""
    behind = Regions.of(layout).total
    return os.pread(descriptor, os.fstat(descriptor).st_size - behind, behind).decode()


def available_bytes() -> int:
    """Return how much can be allocated without swapping, as the kernel estimates it."""
    allowed = free_bytes()
    # A kernel before 3.14 does not say; then only the reservation tells.
    available = sys.maxsize if allowed is None else allowed
    for line in Path("/proc/meminfo").read_text().splitlines():
        name, _, figure = line.partition(":")
        if name == "MemAvailable":
            return min(available, int(figure.split()[0]) * KIB)
    return available


def _page_starts(sizes: tuple[int, ...]) -> Iterator[int]:
    """Yield where regions of these sizes start, each on pages of its own, and the end of all."""
    start = 0
    for size in sizes:
        yield start
        start += -(-size // REGION_ALIGNMENT) * REGION_ALIGNMENT
    yield start


# ``pieces`` has the worker's end, ``greedw_daemon.jobs.open_share`` the daemon's. Whoever reads or
# writes more than one number locks the memory's file: POSIX locks keep processes apart, and the
# kernel frees them when one dies.
RUNS_MAX: Final = 64
"""Runs of units of one share: its own, and those that were added."""


class Word(IntEnum):
    """The places of the board's numbers; the runs follow, two for each: start and units."""

    TICKET = 0
    IS_CLOSED = auto()
    IS_HELD = auto()
    RUNS = auto()
    RUN = auto()
    """The run that the worker is in."""

    DONE = auto()
    BLOCK = auto()
    """Units that are being computed, those before them, and when both were begun."""

    OPENED_US = auto()
    BEGAN_US = auto()
    UNIT_NS = auto()


FIRST_RUN: Final = 16
BOARD_WORDS: Final = FIRST_RUN + 2 * RUNS_MAX
BOARD_BYTES: Final = 8 * BOARD_WORDS

Board = NDArray[np.int64]

assert len(Word) <= FIRST_RUN


def units_left(board: Board) -> int:
    """Return how many units of the share on the board are not begun."""
    return int(board[FIRST_RUN + 1 : FIRST_RUN + 2 * int(board[Word.RUNS]) : 2].sum())
