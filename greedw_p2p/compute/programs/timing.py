"""Marks the steps that only time a job, and whose results are discarded."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

_PROCESSES: Final[list[int]] = []
"""A loader process that is forked during the timing also reads the samples of real steps."""


@contextmanager
def timing() -> Generator[None]:
    """Return the context of such steps."""
    _PROCESSES.append(os.getpid())
    try:
        yield
    finally:
        _PROCESSES.pop()


def is_timing() -> bool:
    """Return whether this process is inside ``timing``."""
    return os.getpid() in _PROCESSES
