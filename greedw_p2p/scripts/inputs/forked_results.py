"""Computes numbers from a snapshot of this process's memory, while the process continues.

A fork holds the snapshot. Reading an object writes its reference count, and so copies its page. The
fork therefore computes nothing itself, and starts a series of short-lived forks that free their
copies. None of them has an open file or runs a signal handler of the script.
"""

import gc
import mmap
import os
import signal
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import numpy as np

from greedw_p2p.compute.pytorch.tensors import torch

_TURN_S: Final = 0.05
"""The CPU time of a short-lived fork, in which it copies a few tens of megabytes."""

_TURN_FORKS: Final = 5
"""A turn also lasts this many times as long as forking, which is slow in a large process."""

_POLL_S: Final = 0.005
_EXIT_S: Final = 5.0
_DESCRIPTORS_MAX: Final = 2**16
_TOKENIZER_SWITCH: Final = "TOKENIZERS_PARALLELISM"


class ForkedResults:
    """The unsigned 64-bit results of a function for the arguments 0, 1, 2 and so on."""

    def __init__(self, compute: Callable[[int], int], count: int, limit_s: float) -> None:
        """Take the snapshot; raises OSError. The forks end after ``limit_s`` at the latest."""
        self.deadline_s: Final = time.monotonic() + limit_s
        self._compute: Final = compute
        shared = np.frombuffer(mmap.mmap(-1, 8 * (count + 1)), np.uint64)
        self._done: Final = shared[:1]
        self._results: Final = shared[1:]
        self._owner: Final = os.getpid()
        with ExitStack() as stack:
            # Python and some libraries warn about a fork in a process with threads.
            stack.enter_context(warnings.catch_warnings(action="ignore"))
            if _TOKENIZER_SWITCH not in os.environ:
                os.putenv(_TOKENIZER_SWITCH, "true")
                stack.callback(os.unsetenv, _TOKENIZER_SWITCH)
            blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, blocked)
            self._holder: Final = self._fork(self._hold_snapshot)

    def wait(self) -> list[int]:
        """Return the first results. The others have failed, or have exceeded the limit."""
        with suppress(ChildProcessError):  # the script may collect its children itself
            while not os.waitpid(self._holder, os.WNOHANG)[0]:
                if time.monotonic() > self.deadline_s + _EXIT_S:
                    os.kill(self._holder, signal.SIGKILL)
                    break
                time.sleep(_POLL_S)
        return [int(one) for one in self._results[: int(self._done[0])]]

    def _fork(self, work: Callable[[], None]) -> int:
        if pid := os.fork():
            return pid
        try:
            gc.disable()
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})
            signal.setitimer(signal.ITIMER_REAL, max(self.deadline_s - time.monotonic(), _POLL_S))
            work()
        finally:
            os._exit(0)

    def _hold_snapshot(self) -> None:
        os.closerange(0, _DESCRIPTORS_MAX)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        torch.set_num_threads(1)  # the threads of its pool do not exist here
        turn_s = _TURN_S
        done = -1
        while done < int(self._done[0]) < len(self._results) and os.getppid() == self._owner:
            done = int(self._done[0])
            started_s = time.process_time()
            os.waitpid(self._fork(partial(self._take_turn, turn_s)), 0)
            turn_s = max(_TURN_S, _TURN_FORKS * (time.process_time() - started_s))

    def _take_turn(self, turn_s: float) -> None:
        end_s = time.process_time() + turn_s
        for index in range(int(self._done[0]), len(self._results)):
            self._results[index] = self._compute(index)
            self._done[0] = index + 1
            if time.process_time() >= end_s:
                return
