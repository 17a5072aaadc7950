"""The memory that the daemon shares with the worker of one job.

The memory is an anonymous memfd that the worker inherits, so no exit or crash leaks it. It has
these page-aligned regions:

- ``own_sum``: the gradient summed over this node's share;
- several ``results``: the reduced results of the newest rounds, which every node applies;
- the ``control`` block, which tracks the samples that are being computed.

They are followed by the labels and vocabulary of the job's data
(``greedw_p2p.compute.jobs.model_labels``), which snapshots include.

The first worker sizes the memory once it knows the job, because allocating may block, and the
daemon must not. The worker then seals the size, so that neither process can truncate pages that the
other has mapped. It checks the available memory first, because an excessive allocation does not
fail: it triggers the OOM killer.

The pages of a small job are reserved and prefaulted. Those of a large job (``is_large``) are
allocated on first use and freed while they are idle, so that each execution mode needs memory only
for the regions that it uses.
"""

import errno
import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from greedw_daemon.system import system_calls
from greedw_daemon.system.measurements import available_bytes
from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.errors import JobError
from greedw_p2p.limits import MIB, SNAPSHOT_IN_MEMORY_BYTES_MAX
from greedw_p2p.plan.costs.retention import retained_results

REGION_ALIGNMENT: Final = mmap.PAGESIZE
"""Bytes; regions never share a page or a cache line, and kernels may rely on 64-byte alignment."""

PREFAULTED_VECTOR_BYTES_MAX: Final = 16 * MIB
"""Size of a gradient up to which the memory is prefaulted, whatever the size of the state."""

assert REGION_ALIGNMENT % 64 == 0


@dataclass(frozen=True, slots=True)
class Regions:
    """Byte offset of each region after the partial sum, and the total size."""

    results: tuple[int, ...]
    control: int
    total: int

    @classmethod
    def of(cls, layout: JobLayout) -> Self:
        """Return the regions that a job of this layout needs."""
        sizes = (*(layout.gradient.nbytes,) * (1 + result_count(layout)), CONTROL_BYTES)
        _, *results, control, total = _page_starts(sizes)
        return cls(tuple(results), control, total)


def result_count(layout: JobLayout) -> int:
    """Return the number of result regions."""
    return retained_results(layout.gradient.nbytes, layout.state_bytes)


def is_large(layout: JobLayout) -> bool:
    """Return whether a job is so large that its pages are allocated lazily, not prefaulted."""
    has_large_state = layout.state_bytes > SNAPSHOT_IN_MEMORY_BYTES_MAX
    return has_large_state and layout.gradient.nbytes > PREFAULTED_VECTOR_BYTES_MAX


def create_memory() -> int:
    """Return the descriptor of a new, empty memfd. It is closed on exec unless passed on."""
    flags = system_calls.MFD_CLOEXEC | system_calls.MFD_ALLOW_SEALING
    return system_calls.memfd_create("greedw-job", flags)


class SharedMemory:
    """One process's mapping of a job's shared memory.

    The arrays keep the mapping alive, independently of this object and of the other process.
    """

    def __init__(self, descriptor: int, layout: JobLayout) -> None:
        """Map the memory, which must have been allocated for this layout."""
        regions = self._regions = Regions.of(layout)
        assert os.fstat(descriptor).st_size >= regions.total
        mapping = self._mapping = mmap.mmap(descriptor, regions.total)
        elements = layout.gradient.elements
        self.layout = layout

        def vector(start: int) -> Gradient:
            return np.ndarray(elements, np.float32, mapping, start)

        self.own_sum: Gradient = vector(0)
        self.results: tuple[Gradient, ...] = tuple(vector(start) for start in regions.results)
        self.control: ShareControl = np.ndarray(CONTROL_WORDS, np.int64, mapping, regions.control)

    def prefault(self) -> None:
        """Prefault a small job's memory by reading a byte of every page. This can take seconds.

        With page faults on first use, the first rounds, one per result region, took three times as
        long on fast links.
        """
        if not is_large(self.layout):
            for vector in (self.own_sum, *self.results):
                vector.view(np.uint8)[:: mmap.PAGESIZE].sum()

    def release_sum(self) -> None:
        """Free the pages of a large job's ``own_sum``, which must have no reader or writer."""
        if is_large(self.layout):
            self._release(0, self._regions.results[0])

    def release_result(self, number: int) -> None:
        """Free the pages of a large job's result, which must have no reader or writer."""
        if is_large(self.layout):
            starts = *self._regions.results, self._regions.control
            self._release(starts[number], starts[number + 1])

    def release_vectors(self) -> None:
        """Free the pages of all ``sums`` and ``results``, even if arrays still refer to them."""
        self._release(0, self._regions.control)

    def _release(self, start: int, stop: int) -> None:
        """Punch a hole into the memory. The hole reads as zeros."""
        if start < stop:
            with suppress(OSError):  # a sandbox may lack the call; the pages then stay allocated
                system_calls.punch_hole(self._mapping, start, stop - start)

    @classmethod
    def allocate(cls, descriptor: int, layout: JobLayout, model_labels: str = "") -> Self:
        """Size empty memory for this layout, then seal and map it.

        Raises:
            JobError: if the host does not have enough memory.
        """
        labels_offset, encoded_labels = Regions.of(layout).total, model_labels.encode()
        total = labels_offset + len(encoded_labels)
        needed = layout.gradient.nbytes if is_large(layout) else total
        message = f"cannot reserve {needed / MIB:.1f} MiB of memory for gradients"
        available = available_bytes()
        if needed > available:
            left = f"this host has {available / MIB:.1f} MiB left"
            raise JobError(f"{message}: {left}; use a smaller model")
        try:
            if is_large(layout):
                os.ftruncate(descriptor, total)
            else:
                system_calls.reserve(descriptor, total)
        except OSError as error:
            if error.errno not in {errno.ENOMEM, errno.ENOSPC, errno.EFBIG}:
                raise
            raise JobError(f"{message}: {error.strerror}") from error
        os.pwrite(descriptor, encoded_labels, labels_offset)
        system_calls.seal_size(descriptor)
        return cls(descriptor, layout)


def release_scratch(vector: Gradient, layout: JobLayout) -> None:
    """Free the pages of a vector whose content is not needed, if it is in a large job's memory."""
    if isinstance(mapping := vector.base, mmap.mmap) and is_large(layout):
        start = vector.ctypes.data - np.frombuffer(mapping, np.uint8).ctypes.data
        with suppress(OSError):  # a sandbox may lack the call
            system_calls.punch_hole(mapping, start, vector.nbytes)


def read_model_labels(descriptor: int, layout: JobLayout) -> str:
    """Return the labels and vocabulary that follow the regions of allocated memory."""
    labels_offset = Regions.of(layout).total
    return os.pread(
        descriptor, os.fstat(descriptor).st_size - labels_offset, labels_offset
    ).decode()


def _page_starts(sizes: tuple[int, ...]) -> Iterator[int]:
    """Yield the page-aligned start of each region, and then the total size."""
    start = 0
    for size in sizes:
        yield start
        start += -(-size // REGION_ALIGNMENT) * REGION_ALIGNMENT
    yield start


# The control block holds the remaining units of a stealable share and the worker's progress.
# ``pieces`` is the worker's side, and ``greedw_daemon.jobs.stealable_share`` is the daemon's. A
# process locks the memory's file to access more than one word. POSIX locks exclude other processes,
# and the kernel releases them when a process dies.
RUNS_MAX: Final = 64
"""Maximum number of runs (contiguous ranges of work units) in a share, including stolen ones."""


class ControlField(IntEnum):
    """Word indices of the control block's header. Each run follows as two words: start, units."""

    TICKET = 0
    IS_CLOSED = auto()
    IS_HELD = auto()
    RUNS = auto()
    RUN = auto()
    """Index of the run that the worker is computing."""

    DONE = auto()
    BLOCK = auto()
    """Units in the current block. ``DONE`` counts the units before it. ``SHARE_STARTED_US`` and
    ``BLOCK_STARTED_US`` are the start times of the share and of the block."""

    SHARE_STARTED_US = auto()
    BLOCK_STARTED_US = auto()
    UNIT_NS = auto()


FIRST_RUN: Final = 16
CONTROL_WORDS: Final = FIRST_RUN + 2 * RUNS_MAX
CONTROL_BYTES: Final = 8 * CONTROL_WORDS

ShareControl = NDArray[np.int64]

assert len(ControlField) <= FIRST_RUN


def units_left(control: ShareControl) -> int:
    """Return the number of unstarted units of the share in the control block."""
    return int(control[FIRST_RUN + 1 : FIRST_RUN + 2 * int(control[ControlField.RUNS]) : 2].sum())
