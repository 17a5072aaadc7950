"""The collective thread of a process, and its connection to the daemon.

One thread runs the collectives of all groups in the order of their calls, while the script
continues with its backward pass. On a GPU, it uses its own stream, which first waits for the
kernels that the caller had queued. A collective is complete once that stream is idle, so its
result is valid on every stream.

A collective may leave its last sum open. If the next one is already queued, may do the same, and
uses other memory, it begins before that sum is finished. DDP's buckets thus travel together. This
ends once the script gives a future a callback, because a collective in a callback must have the
same place in the order on all ranks.
"""

# PyTorch's annotations are incomplete. Each run checks the private names.
# pyright: reportPrivateUsage=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false

import atexit
import os
import queue
import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, wraps
from types import FrameType
from typing import Any, Final, NoReturn, cast

import torch
from torch import Tensor

from greedw_cli.scripts.rank_process.distributed.usage import UsageMeter
from greedw_daemon.ranks.connection import RankConnection, SumConnection
from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.delayed_interrupt import delay_sigint
from greedw_p2p.cluster.ranks.sums import SumKind
from greedw_p2p.compute import patches
from greedw_p2p.errors import DaemonError, Exit, GreedwError
from greedw_p2p.limits import KIB

DEFAULT_TIMEOUT_S: Final = 1800.0
"""PyTorch's default for gloo."""

then: Final = cast("Callable[..., torch.futures.Future[Any]]", torch._C.Future.then)  # noqa: SLF001
"""Chains a callback that starts no collective, and so need not end the overlap."""

_LATE_CALLBACK: Final = (
    "a collective in a callback that was added after the next collective had started"
)

_SMALL_BYTES: Final = 16 * KIB
_SMALL_WORK: Final = deque[object](maxlen=2048)
_UNAWAITED_WORK: Final = deque[object](maxlen=8)
"""DDP's C++ code keeps handles without their Python objects, and would wait forever on a collected
one. It keeps those of small tensors for a whole step, and at most two others until it waits."""


class UnsupportedCallError(GreedwError, NotImplementedError):
    """A script uses a part of ``torch.distributed`` that greedw lacks."""

    def __init__(self, feature: str) -> None:
        super().__init__(f"greedw run --ranks does not support {feature}")


class CollectiveWork(torch.distributed.Work):
    """A collective's handle. The one from ``_create_work_from_future`` hides errors in ``wait``."""

    def __init__(
        self, outputs: Sequence[Tensor], events: Iterable[torch.Event], meter: UsageMeter
    ) -> None:
        torch.distributed.Work.__init__(self)
        self.outcome: Final = Future[None]()
        self.ended_us: int | None = None
        self._events, self._meter = events, meter
        self._outputs = [one.detach() if one.grad_fn else one for one in outputs]
        is_small = len(outputs) == 1 and not outputs[0].is_sparse
        is_small = is_small and outputs[0].untyped_storage().nbytes() <= _SMALL_BYTES
        (_SMALL_WORK if is_small else _UNAWAITED_WORK).append(self)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the outputs are written, or raise the collective's error."""
        self._meter.waits_for(self)
        try:
            self.outcome.result(timeout.total_seconds() if timeout else None)
        except TimeoutError:
            raise RuntimeError(f"the wait for a collective timed out after {timeout}") from None
        self._release()
        return True

    synchronize = block_current_stream = wait  # type: ignore[assignment]  # callers ignore the result

    def wait_for_inputs(self) -> None:
        """Block until the device has run the kernels that precede the collective."""
        for event in self._events:
            event.synchronize()

    def end(self, error: BaseException | None) -> None:
        """Complete the collective, which runs the callbacks of its futures."""
        self.ended_us = monotonic_us()
        if error is None:
            self.outcome.set_result(None)
        else:
            self.outcome.set_exception(error)

    def is_completed(self) -> bool:
        """Return whether the collective has succeeded or failed."""
        return self.outcome.done()

    def is_success(self) -> bool:
        """Return whether the collective has not failed so far."""
        return self.exception() is None

    def exception(self) -> BaseException | None:
        """Return the error of a failed collective."""
        return self.outcome.exception() if self.outcome.done() else None

    def result(self) -> list[Tensor]:
        """Wait for the outputs, and return them."""
        self.wait()
        return self._outputs

    def get_future(self) -> "torch.futures.Future[Any]":
        """Return a future of the outputs. Its consumers wait for the kernels of its callbacks."""
        gpus = {one.device for one in self._outputs if one.device.type in {"cuda", "xpu"}}
        finished: torch.futures.Future[None] = torch.futures.Future(devices=list(gpus))
        outputs, errors = self._outputs, list[BaseException]()

        def finish(outcome: Future[None]) -> None:
            if (error := outcome.exception()) is not None:
                errors.append(error)
            finished.set_result(None)

        def result(_: object) -> list[Tensor]:
            if errors:  # C++ sees a callback's error, but not one from set_exception
                raise errors[0]
            return outputs

        future = then(finished, result)
        self.outcome.add_done_callback(finish)
        self._release()
        return future

    def _release(self) -> None:
        with suppress(ValueError):
            _UNAWAITED_WORK.remove(self)


@dataclass(slots=True)
class _Task:
    """A queued collective. ``phase`` is its function, and then the rest that this has returned.

    ``memory`` has the addresses of its only tensor, if it may overlap its neighbors.
    """

    work: CollectiveWork
    phase: Callable[[], object]
    events: dict[torch.device, torch.Event]
    is_inference: bool
    memory: range | None
    has_summed: bool = False

    def can_overlap(self, other: "_Task") -> bool:
        own, theirs = self.memory, other.memory
        if own is None or theirs is None:
            return False
        return own.stop <= theirs.start or theirs.stop <= own.start


class SumChannel:
    """Runs functions on the collective thread, where they may use ``input`` and the sums.

    Attributes:
        lost: the ranks that did not contribute to the last sum.
        on_lost: called after such a sum, before its result is used.
        is_sharded: whether the ranks were seen to hold different parts of the training state.
    """

    def __init__(
        self, settings: RankSettings, before: Callable[[], None], after: Callable[[], None]
    ) -> None:
        self.settings: Final = settings
        self.lost: tuple[int, ...] = ()
        self.on_lost: Callable[[], None] = lambda: None
        self.is_sharded = False
        self._before, self._after = before, after
        self._meter = UsageMeter()
        if settings.world_size > 1:
            self._meter.watch_optimizers()
        self._has_summed = self._has_callbacks = self._is_next_open = False
        self._watch_callbacks()
        self._connection: SumConnection | None = None
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(self._finish)
        delay_sigint(_is_native_callback)

    def submit(
        self,
        function: Callable[[], object],
        outputs: Sequence[Tensor] = (),
        inputs: Sequence[Tensor] = (),
        *,
        is_split: bool = False,
    ) -> CollectiveWork:
        """Queue a collective that writes ``outputs`` and reads ``inputs``.

        ``function`` may return another one that finishes its open sum. If it ``is_split``, that is
        its only sum, and it uses one contiguous tensor.
        """
        tensors = [*outputs, *inputs]
        events = {
            device: torch.get_device_module(device).current_stream(device).record_event()
            for device in {one.device for one in tensors}
            if _stream_of(device) is not None
        }
        work = CollectiveWork(outputs, events.values(), self._meter)
        memory = None
        if is_split:
            memory = range(start := outputs[0].data_ptr(), start + outputs[0].nbytes)
        task = _Task(work, function, events, any(one.is_inference() for one in tensors), memory)
        if threading.current_thread() is self._thread:
            # A future's callback may wait for a collective, as PowerSGD's does.
            if self._is_next_open:
                raise UnsupportedCallError(_LATE_CALLBACK)
            if self._run(task):
                self._run(task)
            return work
        self._meter.submitted(work, tensors)
        with self._lock:
            if self._thread.ident is None:
                self._thread.start()
        self._tasks.put(task)
        return work

    def input(self, nbytes: int) -> Tensor:
        """Return the shared memory for this rank's part of the next sum, as bytes."""
        return _as_tensor(self._connect().input[:nbytes])

    def begin_sum(self, kind: SumKind, nbytes: int, label: str) -> None:
        """Begin the sum of the inputs. At most one other sum may be open."""
        if not self._has_summed:
            self._has_summed = True
            self._before()
        connection = self._connect()
        connection.usage = self._meter.usage
        connection.begin(kind, nbytes, label)

    def finish_sum(self, label: str, timeout_s: float) -> Tensor:
        """Return the oldest open sum's bytes, which are read-only and valid until the next sum."""
        try:
            data, self.lost = self._connect().finish(timeout_s)
        except TimeoutError:
            raise torch.distributed.DistBackendError(
                f"{label} timed out after {timeout_s:g} s on rank {self.settings.rank}. If another "
                "rank needs longer, raise the timeout of init_process_group"
            ) from None
        if self.lost:
            self.on_lost()
        return _as_tensor(data)

    def disconnect(self) -> None:
        """Finish the queued collectives, and let another process of this rank connect."""
        self._tasks.join()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def notify(self, text: str) -> None:
        """Print a line in the user's terminal, once per run. Any thread may call this."""
        with closing(RankConnection(self.settings)) as connection:
            connection.notify(text)

    def end_run(self, text: str, hint: str) -> None:
        """End the run with an error and without a restart. Any thread may call this."""
        with suppress(DaemonError), closing(RankConnection(self.settings)) as connection:
            connection.refuse(text, hint)

    def refuse(self, text: str, hint: str) -> NoReturn:
        """End the run, and exit without a traceback. The supervisor prints the error."""
        self.end_run(text, hint)
        sys.last_value = RuntimeError(text)  # the exit handlers must not wait for collectives
        raise SystemExit(Exit.FAILED)

    def _reset(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self._failure: BaseException | None = None
        self._lock = threading.Lock()
        self._tasks = queue.Queue[_Task]()
        self._thread = threading.Thread(target=self._serve, name="greedw-collectives", daemon=True)

    def _connect(self) -> SumConnection:
        if self._connection is None:
            self._connection = SumConnection(self.settings)
        return self._connection

    def _watch_callbacks(self) -> None:
        def watched(add: Callable[..., object]) -> Callable[..., object]:
            @wraps(add)
            def add_watched(*args: object, **kwargs: object) -> object:
                self._has_callbacks = True
                return add(*args, **kwargs)

            return add_watched

        future = torch._C.Future  # noqa: SLF001
        patches.replace(future, "then", watched(then))
        patches.replace(future, "add_done_callback", watched(future.add_done_callback))

    def _serve(self) -> None:
        open_task: _Task | None = None
        while True:
            open_task, completed = self._advance(open_task)
            # Only now are the tasks' tensors freed, during which the process must not exit.
            for _ in range(completed):
                self._tasks.task_done()

    def _advance(self, earlier: _Task | None) -> tuple[_Task | None, int]:
        """Finish an open task and begin the next. Return the open one, and how many have ended."""
        task = None if earlier and self._tasks.empty() else self._tasks.get()
        count = (earlier is not None) + (task is not None)
        if earlier and (self._has_callbacks or not (task and task.can_overlap(earlier))):
            self._run(earlier)
            earlier = None
        is_open = task is not None and self._run(task)
        if earlier:
            self._is_next_open = is_open
            self._run(earlier)
            self._is_next_open = False
        return (task, count - 1) if is_open else (None, count)

    def _run(self, task: _Task) -> bool:
        """Run a collective's next phase, and return whether another one follows."""
        try:
            if self._failure is not None:  # this rank's sums would be paired with the wrong ones
                raise RuntimeError(f"an earlier collective has failed: {self._failure}")  # noqa: TRY301
            with torch.inference_mode(task.is_inference), torch.no_grad():
                rest = self._run_on_streams(task)
            if callable(rest):
                task.phase = rest
                return True
            if task.has_summed:
                self._after()
        except BaseException as error:  # noqa: BLE001 - the handle raises it
            self._failure = self._failure or error
            task.work.end(error)
        else:
            task.work.end(None)
        return False

    def _run_on_streams(self, task: _Task) -> object:
        self._has_summed = task.has_summed
        with ExitStack() as streams:
            for device, event in task.events.items():
                stream = _stream_of(device)
                assert stream is not None, "only a device with streams has an event"
                streams.enter_context(torch.get_device_module(device).stream(stream))
                streams.callback(stream.synchronize)
                stream.wait_event(event)
            rest = task.phase()
        task.has_summed = self._has_summed
        return rest

    def _finish(self) -> None:
        """Leave the thread idle: Python aborts if it ends a thread inside PyTorch."""
        if isinstance(error := getattr(sys, "last_value", None), UnsupportedCallError):
            self.end_run(str(error), "use collectives among all ranks, as DDP and FSDP do")
        if error is not None and self._connection is not None:
            with suppress(OSError):
                self._connection.socket.shutdown(socket.SHUT_RDWR)
        self._tasks.join()


@cache
def _stream_of(device: torch.device) -> torch.Stream | None:
    """Return the collective thread's stream, or None if the device has no streams."""
    if device.type == "cpu" or not hasattr(module := torch.get_device_module(device), "Stream"):
        return None
    return module.Stream(device, priority=-1)


def _as_tensor(memory: memoryview) -> Tensor:
    if not memory:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(memory, dtype=torch.uint8)


def _is_native_callback(frame: FrameType | None) -> bool:
    """Return whether the backward pass or a future has called Python.

    PyTorch would turn a KeyboardInterrupt there into a RuntimeError, which scripts do not catch.
    """
    innermost = frame
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if frame.f_code.co_name == "_extract_tensors":
            return True
        if module == "torch.autograd.graph" and frame is not innermost:
            return True
        frame = frame.f_back
    return False
