"""A process that loads one core in random bursts, as a user's other programs do."""

import multiprocessing
import os
import random
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Final

ON_S: Final = (1.0, 5.0)
OFF_S: Final = (2.0, 10.0)
POLL_S: Final = 0.1


def phases(seed: int) -> Iterator[tuple[bool, float]]:
    """Yield whether the core is loaded, and for how many seconds, without end."""
    rng = random.Random(seed)  # noqa: S311 - a reproducible load, not security
    while True:
        yield False, rng.uniform(*OFF_S)
        yield True, rng.uniform(*ON_S)


@contextmanager
def bursts(seed: int) -> Generator[None]:
    """Load a core in bursts until the context exits, or this process dies."""
    process = multiprocessing.get_context("fork").Process(target=_load, args=(seed, os.getpid()))
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


def _load(seed: int, parent: int) -> None:
    for is_loaded, seconds in phases(seed):
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            if os.getppid() != parent:  # a killed benchmark cannot end this process
                return
            if not is_loaded:
                time.sleep(POLL_S)
