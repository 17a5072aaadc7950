"""Contexts for calls under ``sys.setprofile``."""

import gc
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def paused_collection() -> Generator[None]:
    """Pause the garbage collector for a call under a profiler.

    Python 3.11.2 crashes if it collects while a profiled generator is running.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def profiling(on_event: Callable[[FrameType, str, Any], None]) -> Generator[None]:
    """Return a context that replaces this thread's profile function."""
    earlier = sys.getprofile()
    with paused_collection():
        sys.setprofile(on_event)
        try:
            yield
        finally:
            sys.setprofile(earlier)
