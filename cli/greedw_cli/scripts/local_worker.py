"""The script's side of its machine's worker, which is a thread of the script or a process.

Either may need a turn while the script waits for its job: a thread on the script's objects
(``greedw_daemon/worker/thread.py``), and a process on its GPU (``device_turn.py``).

During a thread's turn, the model has the worker's values, so no other code of the script may run.
Its signal handlers are delayed. If it starts a thread, or if another process needs the GPU, the
worker thread ends, and the daemon replaces it with a process.
"""

import signal
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Final

from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.script_code.origins import module_name
from greedw_p2p.scripts.script_code.own_code import is_own_module

if TYPE_CHECKING:  # a script that stays alone does not import a worker's code
    from greedw_daemon.worker.thread import WorkerThread

_FINISHING_S: Final = 3.0
"""Time in which the daemon usually stops the worker of an ended job."""

_BLOCKED_S: Final = 10.0
"""An interrupt that is repeated after this time ends the process, because the step may hang."""

_POOL_MODULE: Final = "concurrent.futures.thread"

_Handler = Callable[[int, FrameType | None], object]


def has_other_threads() -> bool:
    """Return whether the script's code may run beside the calling thread."""
    threads = threading.enumerate()
    if threading.current_thread() is not threading.main_thread():
        return True
    if any(isinstance(one, threading.Timer) for one in threads):
        return True
    frames = sys._current_frames()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    for thread in threads:
        is_other = thread.name != "greedw" and thread is not threading.main_thread()
        frame = frames.get(thread.ident or 0) if is_other else None
        while frame is not None:
            if is_own_module(name := module_name(frame)) or name == _POOL_MODULE:
                return True
            frame = frame.f_back
    return False


class LocalWorker:
    """The worker of one job on the script's machine."""

    def __init__(self, thread: "WorkerThread | None" = None) -> None:
        self._thread = thread
        self._handlers: dict[int, _Handler] | None = None
        """The script's signal handlers, while the thread is offered the turn."""

        self._signals: Final[dict[int, float]] = {}
        """The delayed signals, with the time of their first arrival."""

    @property
    def is_thread(self) -> bool:
        """Whether the worker is a running thread."""
        return self._thread is not None and self._thread.is_running

    @contextmanager
    def waiting(self) -> Generator[None]:
        """Return the context of a wait, which calls ``admit`` as it polls.

        Raises:
            CheckpointError: the worker thread has changed one of the script's values for good.
        """
        if self._handlers is not None:
            yield
            return
        self._offer()
        try:
            yield
        finally:
            self._recall()

    def admit(self, has_steps_left: Callable[[], bool] = lambda: True) -> None:
        """Let the worker compute. A script must repeat this call for as long as it waits.

        After the job's last step, the script's weights leave the device only if a worker asks.
        """
        if self._signals or (self.is_thread and DEVICE_TURN.is_wanted()):
            was_offered = self._handlers is not None
            self._recall()
            if was_offered:
                self._offer()
        if self.is_thread or not DEVICE_TURN.is_held:
            return
        if has_steps_left() or DEVICE_TURN.is_wanted():
            DEVICE_TURN.admit_worker()

    @contextmanager
    def with_whole_device(self) -> Generator[None]:
        """Return the context of one long call that waits for the worker."""
        with self.waiting():
            if not self.is_thread:
                DEVICE_TURN.release()
            yield

    def finish(self) -> None:
        """Let a thread serve the last requests of an ended job."""
        if (thread := self._thread) is not None:
            with self.waiting():
                thread.wait_for_end(_FINISHING_S)
        self.close()

    def close(self) -> None:
        """End a thread. If the job continues, the daemon starts a process."""
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.end()

    def _offer(self) -> None:
        if self._thread is None:
            return
        if has_other_threads() or DEVICE_TURN.is_wanted() or not self._thread.is_running:
            self.close()
            return
        found = ((number, signal.getsignal(number)) for number in signal.valid_signals())
        self._handlers = {number: handler for number, handler in found if callable(handler)}
        for number in self._handlers:
            signal.signal(number, self._delay)
        self._thread.offer_turn()

    def _delay(self, number: int, _: FrameType | None) -> None:
        waited_s = time.monotonic() - self._signals.setdefault(number, time.monotonic())
        if number in {signal.SIGINT, signal.SIGTERM} and waited_s > _BLOCKED_S:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def _recall(self) -> None:
        thread, handlers = self._thread, self._handlers
        if thread is None or handlers is None:
            return
        thread.recall_turn()
        self._handlers = None
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if thread.damage:  # a handler must not save such a model
            self.close()
            raise CheckpointError(f"a step on this machine has changed {thread.damage[0]}")
        with ExitStack() as deliveries:  # also if a handler raises an exception
            while self._signals:
                deliveries.callback(signal.raise_signal, self._signals.popitem()[0])
