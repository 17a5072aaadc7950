"""Machine-local settings for running programs. The machine's owner sets them, not a job."""

import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.programs.reading import PlainReader, Read, Reader


def _unlimited(work: Callable[[], object]) -> float:
    work()
    return math.inf


def _print_warning(text: str) -> None:
    sys.stderr.write(f"warning: {text}\n")


@dataclass(slots=True)
class ProgramHost:
    """Settings and callbacks that a process configures before it opens a program."""

    device: str = "auto"
    """A PyTorch device name. ``auto`` selects the first GPU that works, or else the CPU."""

    device_description: str = ""
    """The device that the open model is on, for the user; empty for a numpy model."""

    micro_batch_max: int = sys.maxsize
    """The largest micro-batch that fits into the host's memory, for a job that lets each machine
    choose the size."""

    make_reader: Callable[[Read], Reader] = PlainReader

    measure_headroom: Callable[[Callable[[], object]], float] = _unlimited
    """Runs a callable, and returns the free memory divided by the memory that it used."""

    trim_heap: Callable[[], None] = lambda: None
    """Returns the allocator's free memory to the system."""

    warn: Callable[[str], None] = _print_warning
    """Reports a non-fatal warning to the user."""


PROGRAM_HOST: Final = ProgramHost()
"""The settings of this process. A program's directory, modules and RNGs are also process-wide."""
