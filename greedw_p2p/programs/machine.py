"""How this machine computes programs. That is its owner's affair, so that no job's spec has it."""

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
    """What a process that runs a program is told before it opens one."""

    device: str = "auto"
    """As PyTorch calls it; ``auto`` is the first GPU that it finds, or else the processor."""

    make_reader: Callable[[Read], Reader] = PlainReader

    room_for: Callable[[Callable[[], object]], float] = _unlimited
    """Runs some work, and returns how many times the memory that it took is free."""

    warn: Callable[[str], None] = _print_warning
    """Reports something that the user should know, and that does not stop the work."""


HERE: Final = ProgramHost()
"""Of this process, as a program's folder, its modules and its random numbers are."""
