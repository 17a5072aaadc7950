"""The daemon's numba kernels, which are compiled when they are first needed.

The float32 sum is loaded at startup, the sums of other formats with a job that uses them
(``worker/number_formats.py``), and the planner's loops once the cluster is large.
"""

import functools
import gc
import importlib
import os
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.kernels import cache_dirs
from greedw_p2p.plan.compiled_loops import LOOPS, CompiledLoops

KERNEL_COUNT: Final = 1
"""Number of kernels that are loaded at startup; a test verifies it."""

CACHE_DIRECTORY: Final = "kernels"
"""Fallback cache directory for compiled code, inside the state directory."""

log = get_logger()


def allow_cache_in(state_dir: Path) -> None:
    """Allow caching compiled code in the state directory if no other location is writable."""
    if os.path.isdir(state_dir):  # Path.is_dir() raises if permission is denied
        cache_dirs.set_fallback_directory(state_dir / CACHE_DIRECTORY)


@functools.cache
def planner_loops() -> CompiledLoops:
    """Compile the planner's loops, or load them from the cache. Blocks."""
    from greedw_p2p.kernels.compiled import compiled  # noqa: PLC0415
    from greedw_p2p.plan.prediction import compile_loops  # noqa: PLC0415

    return compile_loops(compiled)


def planner_loops_if_ready() -> CompiledLoops | None:
    """Return the planner's loops, or None while a thread is still compiling them."""
    compiling = _compile_planner_in_thread()
    return compiling.result() if compiling.done() else None


@functools.cache
def _compile_planner_in_thread() -> Future[CompiledLoops]:
    thread = ThreadPoolExecutor(1, "compile-planner")
    compiling = thread.submit(planner_loops)
    thread.shutdown(wait=False)
    return compiling


class Kernels:
    """Loads the kernels in a thread, while the event loop can query the progress."""

    def __init__(self, state_dir: Path) -> None:
        """Store the state directory, which is the fallback cache location."""
        self._state_dir = state_dir
        self._kernels_started = 0
        self._is_compiling = False
        self._is_done = False

    def load(self) -> None:
        """Import the modules that need numba and compile the kernels.

        This takes seconds. Modules that the daemon needs at startup must not import the modules
        imported here.
        """
        allow_cache_in(self._state_dir)
        importlib.import_module("greedw_daemon.runtime")
        from greedw_p2p.kernels import cache, summation  # noqa: PLC0415

        started_s = time.monotonic()
        cache.lookup_callbacks.append(self._on_kernel)
        summation.warm_floats()
        cache.lookup_callbacks.remove(self._on_kernel)
        LOOPS.provide = planner_loops_if_ready
        if self._is_compiling:
            log.info("kernels compiled", seconds=round(time.monotonic() - started_s, 1))
        # Each full garbage collection would spend 30 ms scanning the long-lived loaded objects.
        gc.freeze()
        self._is_done = True

    def progress_text(self) -> str:
        """Return the startup progress message, without a final period; empty when done."""
        if self._is_done:
            return ""
        if self._is_compiling:
            return "greedwd is compiling its kernels, the first time only"
        return "greedwd is starting"

    async def handle_starting(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Handle the ``starting`` call, which does not wait until the daemon is ready."""
        del arguments
        compiling = self._kernels_started if self._is_compiling and not self._is_done else 0
        return {"text": self.progress_text(), "compiling": compiling, "kernels": KERNEL_COUNT}

    def _on_kernel(self, is_cached: bool) -> None:  # noqa: FBT001 - positional callback
        self._kernels_started += 1
        if not is_cached and not self._is_compiling:
            self._is_compiling = True
            log.info("compiling kernels", reason="first start, or greedw has changed")
