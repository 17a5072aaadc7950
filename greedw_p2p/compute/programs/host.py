"""Machine-local settings for running programs. The machine's owner sets them, not a job."""

import math
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from greedw_p2p.compute.programs.marked_lines import write_message
from greedw_p2p.compute.programs.reading import PlainReader, Read, Reader

MeasureHeadroom = Callable[[Callable[[], object]], float]
"""Runs a callable, and returns the free memory divided by the memory that it used."""


def _unlimited(work: Callable[[], object]) -> float:
    work()
    return math.inf


def print_warning(text: str) -> None:
    """Write a warning to stderr."""
    write_message(f"warning: {text}")


def print_note(text: str) -> None:
    """Write a note to stderr."""
    write_message(f"note: {text}")


@dataclass(slots=True)
class ProgramHost:
    """The device, memory and data readers that a process provides to its program."""

    device: str = "auto"
    """A PyTorch device name. ``auto`` selects the first GPU that works, or else the CPU."""

    device_description: str = ""
    """The device that the open model is on, for the user; empty for a numpy model."""

    micro_batch_max: int = sys.maxsize
    """The largest micro-batch that fits into the host's memory, for a job that lets each machine
    choose the size."""

    make_reader: Callable[[Read], Reader] = PlainReader

    measure_headroom: MeasureHeadroom = _unlimited

    clock_ns: Callable[[], int] = time.perf_counter_ns
    """The clock that times passes."""

    trim_heap: Callable[[], None] = lambda: None
    """Returns the allocator's free memory to the system."""

    warn: Callable[[str], None] = print_warning
    """Reports a non-fatal warning to the user."""

    _reader: Reader | None = field(default=None, init=False)

    def open_reader(self, read: Read) -> Reader:
        """Return the reader for a job's micro-batches."""
        self._reader = self.make_reader(read)
        return self._reader

    def discard_prefetched(self) -> None:
        """Discard the prefetched micro-batches, because the sample order has changed."""
        if self._reader is not None:
            self._reader.discard()

    def close_job(self) -> None:
        """Stop the job's reader, and discard its micro-batch limit."""
        if self._reader is not None:
            self._reader.close()
        self._reader, self.micro_batch_max = None, sys.maxsize
