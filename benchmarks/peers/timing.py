"""Timing code shared by the peer programs, which may run in another Python environment.

Rank 0 prints one JSON object with the seconds of each all-reduce, by size in bytes.
"""

import json
import sys
import time
from collections.abc import Callable
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt

LEAD_S: Final = 0.1
"""Delay until the synchronized start; longer than the broadcast of the start time."""

WARM_UPS: Final = 3
LARGE_WARM_UPS: Final = 1
LARGE_BYTES: Final = 50_000_000
"""Minimum size with only one warm-up. Warm-ups open connections and grow TCP's windows."""

Buffer = npt.NDArray[np.float32]


class Group(Protocol):
    """The ranks of an all-reduce."""

    rank: int
    size: int

    def barrier(self) -> None:
        """Wait for all ranks."""
        ...

    def from_root(self, value: float) -> float:
        """Return the value of rank 0."""
        ...

    def largest(self, value: float) -> float:
        """Return the maximum over all ranks."""
        ...

    def reducer(self, buffer: Buffer) -> Callable[[], object]:
        """Return a function that all-reduces the buffer in place."""
        ...


def measure(group: Group, nbytes: int, repetitions: int) -> list[float]:
    """Return the time of each all-reduce, from the synchronized start to the last finish.

    Warm-ups are not included. All ranks use the clock of the same host.
    """
    part = (np.arange(nbytes // 4) % 1021).astype(np.float32)
    # Whole numbers below 2**24, so the sum is exact in any order.
    exact = part * (group.size * (group.size + 1) / 2)
    buffer = np.empty_like(part)
    reduce = group.reducer(buffer)
    times_s: list[float] = []
    warm_ups = WARM_UPS if nbytes < LARGE_BYTES else LARGE_WARM_UPS
    for _ in range(warm_ups + repetitions):
        np.multiply(part, group.rank + 1, out=buffer)
        group.barrier()
        start_s = group.from_root(time.monotonic() + LEAD_S)
        time.sleep(max(0.0, start_s - time.monotonic()))
        reduce()
        times_s.append(group.largest(time.monotonic()) - start_s)
        if group.largest(float(not np.array_equal(buffer, exact))):
            raise SystemExit(f"the sum of {nbytes} bytes is wrong at some rank")
    return times_s[warm_ups:]


def serve(group: Group) -> None:
    """Run the all-reduces given as BYTES:REPETITIONS arguments, such as 800000:3."""
    times_s: dict[str, Any] = {}
    for word in sys.argv[1:]:
        nbytes, repetitions = map(int, word.split(":"))
        times_s[str(nbytes)] = measure(group, nbytes, repetitions)
    if group.rank == 0:
        sys.stdout.write(json.dumps(times_s) + "\n")
        sys.stdout.flush()
