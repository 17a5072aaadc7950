"""Keeps Python's full garbage collections out of greedw's loading and checks.

A process with transformers has millions of objects, so one such collection takes up to a second.
Imports and the records of a model's objects would cause dozens. Young objects, such as a pass's
tensors in a reference cycle, are collected as usual.
"""

import gc
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

_THRESHOLD: Final = 2000
"""Collections of the middle generation per full one. Python's default is 10."""


@contextmanager
def fewer_collections() -> Generator[None]:
    """Return a context in which full collections are rare."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*thresholds[:2], max(thresholds[2], _THRESHOLD))
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
