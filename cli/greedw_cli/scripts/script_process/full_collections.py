"""Keeps greedw's checks from triggering Python's full garbage collections.

The checks create many objects that live just long enough to count as old. Each full collection
then visits the millions of objects of the frameworks, which was a third of the checks' time.
"""

import gc
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

_NEVER: Final = 2**30


@contextmanager
def deferring_full_collections() -> Generator[None]:
    """Return a context in which only young cycles are collected, and ``gc.collect`` still works."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, _NEVER)
    try:
        yield
    finally:
        gc.set_threshold(*gc.get_threshold()[:2], old)
