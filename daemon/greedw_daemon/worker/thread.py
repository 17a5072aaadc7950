"""The worker as a thread of its script's process, so that the machine loads the model once.

It serves the same requests as a worker process (``main.py``), but needs the *turn* on the script's
objects (``shared_objects.py``). The script offers the turn while it waits for its job, and gets it
back between two requests. The output of its steps stays private (``step_output.py``).

The thread may end at any time. If the job still runs, the daemon then starts a worker process, as
after a crash.
"""

import os
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final

from greedw_daemon.emulation.conditions import VARIABLE as LAB_VARIABLE
from greedw_daemon.system.proc_files import descriptor_path
from greedw_daemon.system.system_calls import HANGUP, RECEIVE_CLOEXEC, packet_socket
from greedw_daemon.worker.duty_cycle import KEEPALIVE_US
from greedw_daemon.worker.main import JobRunner
from greedw_daemon.worker.messages import (
    Adopt,
    CancelComputation,
    FinishSegment,
    PassKeptStep,
    Request,
    ShareTimed,
    Started,
    ThreadSettings,
    TimeShare,
    send_message,
)
from greedw_daemon.worker.process.thread_loading import ThreadJobLoader
from greedw_daemon.worker.resources import AUTO, WorkerResources
from greedw_p2p.record import unpack
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects
from greedw_p2p.scripts.script_process.step_output import StepWriteError, private_output

SOCKET_NAME: Final = "worker.sock"
_SETTINGS_BYTES_MAX: Final = 2**16
_TURN_FREE: Final = Adopt, CancelComputation, FinishSegment, PassKeptStep
"""These requests use none of the script's objects, and would pile up during an evaluation."""


class _Turn(Enum):
    """The side that may use the script's objects."""

    SCRIPT = auto()
    OFFERED = auto()
    WORKER = auto()
    RECALLED = auto()
    """The script waits until the worker has finished its request."""


class _EndError(Exception):
    """The script or the daemon has asked the thread to end."""


class WorkerThread:
    """One job's worker. The script's thread calls the public methods."""

    def __init__(
        self,
        directory: Path,
        objects: SharedObjects,
        data_digest: str,
        unrecorded: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """Wait for the daemon at a socket in a run's directory; raises OSError.

        ``unrecorded`` returns a context whose files do not count as the script's.
        """
        self.path: Final = directory / SOCKET_NAME
        self.damage: Final = objects.damage
        self._turn = _Turn.SCRIPT
        self._changed: Final = threading.Condition()
        self._is_ending = False
        self._poller: Final = select.poll()
        self._listener: Final = _listen(self.path)
        self._wake_ups, self._waker = _blocking(*socket.socketpair())
        self._poller.register(self._wake_ups, select.POLLIN)
        run = partial(self._run, objects, data_digest, unrecorded)
        self._thread: Final = threading.Thread(target=run, name="greedw", daemon=True)
        self._thread.start()

    @property
    def is_running(self) -> bool:
        """Whether the thread may still serve requests."""
        return self._thread.is_alive()

    def offer_turn(self) -> None:
        """Let the worker use the objects until ``recall_turn``."""
        with self._changed:
            self._turn = _Turn.OFFERED
        self._wake()

    def recall_turn(self) -> None:
        """Wait until the objects have the script's values again."""
        with self._changed:
            self._turn = _Turn.RECALLED if self._turn is _Turn.WORKER else _Turn.SCRIPT
            self._wake()
            self._changed.wait_for(lambda: self._turn is _Turn.SCRIPT)

    def wait_for_end(self, timeout_s: float) -> None:
        """Wait for the daemon to stop the worker."""
        self._thread.join(timeout_s)

    def end(self) -> None:
        """End the thread. The script must have the turn."""
        self._is_ending = True
        self._wake()
        self._thread.join(KEEPALIVE_US / 1e6)  # a stopped daemon may block its report
        self._waker.close()

    def _wake(self) -> None:
        with suppress(OSError):  # the thread has ended, or has unread wake-ups
            self._waker.send(b"w", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    # -- the worker's thread ----------------------------------------------------------------------

    def _run(
        self,
        objects: SharedObjects,
        data_digest: str,
        unrecorded: Callable[[], AbstractContextManager[None]],
    ) -> None:
        # The daemon notices the end through the sockets, and the script through ``is_running``.
        ends = suppress(_EndError, OSError, StepWriteError)
        with unrecorded(), self._wake_ups, ExitStack() as stack, ends:
            channel, memory, settings = self._accept(stack)
            # The script sees only its own GPU, under another number than the daemon.
            device = settings.device if settings.device == "cpu" else AUTO
            resources = WorkerResources(settings.loaders, device)
            report = partial(send_message, channel)
            loader = ThreadJobLoader(objects, data_digest, resources, report)
            stack.callback(loader.close)
            runner = JobRunner(memory, channel, loader)
            stack.callback(runner.close)
            if settings.lab:  # a lab slows down its workers
                os.environ[LAB_VARIABLE] = os.fsdecode(settings.lab)
                stack.callback(os.environ.pop, LAB_VARIABLE, None)
            report(Started("the script's process", ""))
            self._serve(channel, runner, loader, objects)

    def _accept(self, stack: ExitStack) -> tuple[socket.socket, int, ThreadSettings]:
        with self._listener:
            try:
                while not self._wait(self._listener):
                    pass
                (connection,) = _blocking(self._listener.accept()[0])
            finally:
                self.path.unlink(missing_ok=True)
        _closing(stack, connection)
        packet, descriptors, _, _ = socket.recv_fds(
            connection, _SETTINGS_BYTES_MAX, 2, RECEIVE_CLOEXEC
        )
        if len(descriptors) < 2:
            raise _EndError
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)  # noqa: FBT003
        (channel,) = _blocking(socket.socket(fileno=descriptors[0]))
        self._poller.register(connection, HANGUP)
        return _closing(stack, channel), descriptors[1], unpack(packet, ThreadSettings)

    def _serve(
        self,
        channel: socket.socket,
        runner: JobRunner,
        loader: ThreadJobLoader,
        objects: SharedObjects,
    ) -> None:
        while True:
            request = self._next_request(channel, runner)
            if isinstance(request, _TURN_FREE):
                runner.handle(request)
            elif isinstance(request, TimeShare) and self._turn is _Turn.SCRIPT:
                send_message(channel, ShareTimed())
            elif request is not None or runner.has_background_work:
                self._take_turn(channel, loader)
                try:
                    with objects.lent(), _private_output():
                        self._work(request, channel, runner, loader)
                finally:
                    self._return_turn()
                if self.damage:
                    return

    def _work(
        self,
        request: Request | None,
        channel: socket.socket,
        runner: JobRunner,
        loader: ThreadJobLoader,
    ) -> None:
        """Serve requests until the script recalls the turn."""
        try:
            loader.begin_turn()
            while runner.device_loss is None:
                if request is not None:
                    runner.handle(request)
                elif runner.has_background_work:
                    runner.step_background()
                if self._turn is _Turn.RECALLED:
                    return
                request = self._next_request(channel, runner)
            runner.wait_for_failed_round()
            send_message(channel, runner.device_loss)
        except (_EndError, ConnectionError):
            raise
        except Exception as error:  # noqa: BLE001 - every exception must be reported to the daemon
            runner.report_failure(error)
        finally:
            if runner.device_loss is None:
                loader.end_turn()
        raise _EndError

    def _next_request(self, channel: socket.socket, runner: JobRunner) -> Request | None:
        """Return None after a wake-up, and at once if solo training has work."""
        self._wait(channel, 0 if runner.has_background_work or runner.inbox.has_queued else None)
        return runner.inbox.poll()

    def _take_turn(self, channel: socket.socket, loader: ThreadJobLoader) -> None:
        started_s = time.monotonic()
        while True:
            with self._changed:
                if self._turn is _Turn.OFFERED:
                    self._turn = _Turn.WORKER
                    return
            loader.keep_alive(time.monotonic() - started_s)
            self._wait(channel, KEEPALIVE_US / 4e6, events=HANGUP)

    def _return_turn(self) -> None:
        with self._changed:
            self._turn = _Turn.SCRIPT
            self._changed.notify()

    def _wait(
        self, source: socket.socket, timeout_s: float | None = None, events: int = select.POLLIN
    ) -> bool:
        """Return whether a socket is readable, after a timeout or a wake-up; raises _EndError."""
        self._poller.register(source, events | HANGUP)
        ready = dict(self._poller.poll(None if timeout_s is None else 1000 * timeout_s))
        self._poller.unregister(source)
        if ready.pop(self._wake_ups.fileno(), 0) & select.POLLIN:
            self._wake_ups.recv(_SETTINGS_BYTES_MAX)
        if self._is_ending or any(found != select.POLLIN for found in ready.values()):
            raise _EndError
        return bool(ready)


def _private_output() -> AbstractContextManager[None]:
    """Also cover the threads that Python does not know, such as autograd's for a GPU."""
    others = {one.ident for one in threading.enumerate()} - {threading.get_ident()}
    return private_output(lambda: threading.get_ident() not in others)


def _listen(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    with ExitStack() as unless_listening:
        listener = packet_socket()
        unless_listening.enter_context(listener)
        os.fchmod(listener.fileno(), 0o600)
        directory = os.open(path.parent, os.O_DIRECTORY | os.O_CLOEXEC)
        try:  # a socket's path must be short
            listener.bind(str(descriptor_path(directory) / path.name))
        finally:
            os.close(directory)
        listener.listen()
        unless_listening.pop_all()
    return listener


def _blocking(*sockets: socket.socket) -> tuple[socket.socket, ...]:
    """Return the sockets without the default timeout that a script may have set."""
    for one in sockets:
        one.settimeout(None)
    return sockets


def _closing(stack: ExitStack, one: socket.socket) -> socket.socket:
    """Shut a socket down at the stack's end, because the script's forks keep it open."""

    def shut_down() -> None:
        with suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)

    stack.enter_context(one)
    stack.callback(shut_down)
    return one
