"""Fault injection into workers, for tests."""

import ctypes
import os
import sys
from dataclasses import dataclass, field
from typing import Final, Self

FAULT_VARIABLE: Final = "GREEDW_TEST_WORKER_FAULT"
"""Environment variable that injects a fault into a worker.

``raise:ROUND`` raises an exception in that round. ``exit:ROUND`` exits the process without a
report. ``hang:SECONDS`` holds the GIL for that long in the first round, as C code may. Each fault
is injected after the round's first bucket has been reported, so that the attempt is half done.
"""

FAULT_EXIT_CODE: Final = 7


@dataclass(slots=True)
class WorkerFault:
    """The fault that ``FAULT_VARIABLE`` requests. ``kind`` is empty if there is none."""

    kind: str
    argument: float
    has_hung: bool = field(default=False)

    @classmethod
    def from_environment(cls) -> Self:
        """Parse ``FAULT_VARIABLE``."""
        kind, _, argument = os.environ.get(FAULT_VARIABLE, "").partition(":")
        return cls(kind, float(argument) if kind else 0.0)

    def inject(self, round_number: int) -> None:
        """Inject the fault if it applies to this round."""
        if self.kind == "raise" and round_number == self.argument:
            raise RuntimeError(f"{FAULT_VARIABLE} asked for an exception in round {round_number}")
        if self.kind == "exit" and round_number == self.argument:
            sys.stderr.write(f"{FAULT_VARIABLE} asked for an exit in round {round_number}\n")
            sys.stderr.flush()
            os._exit(FAULT_EXIT_CODE)
        if self.kind == "hang" and not self.has_hung:
            self.has_hung = True
            # PyDLL holds the GIL during the call, as badly behaved C code does.
            ctypes.PyDLL(None).usleep(int(self.argument * 1_000_000))
