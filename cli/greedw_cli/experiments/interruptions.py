"""Signal handling for commands that must clean up: raise once, and only at a safe point."""

import contextlib
import signal
from collections.abc import Callable, Generator
from types import FrameType
from typing import Any, Final, Self

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

_Handler = Callable[[int, FrameType | None], Any] | int | None


class Interrupted(BaseException):
    """Raised on a termination signal. Like KeyboardInterrupt, it is not an ``Exception``."""


class InterruptHandler:
    """Context manager that handles SIGINT, SIGTERM and SIGHUP.

    The first signal raises ``Interrupted`` in the main thread, but never inside ``deferred`` or
    after ``stop_raising``, so the cleanup code knows every resource that was created. The exception
    is raised again at the end of each ``deferred`` block, because Python discards exceptions raised
    inside a finalizer. Later signals only call ``on_repeat``, so a second Ctrl-C shortens the
    cleanup instead of aborting it. An ignored SIGHUP (``nohup``) stays ignored.
    """

    def __init__(self, on_repeat: Callable[[], None]) -> None:
        self._on_repeat = on_repeat
        self._defer_depth = 0
        self._may_raise = True
        self._received: signal.Signals | None = None
        self._previous_handlers: dict[signal.Signals, _Handler] = {}

    def __enter__(self) -> Self:
        for number in _SIGNALS:
            if number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN:
                continue
            self._previous_handlers[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    @property
    def exit_code(self) -> int | None:
        """The exit code for the received signal (130 for Ctrl-C), or None if none was received."""
        return None if self._received is None else 128 + self._received

    @contextlib.contextmanager
    def deferred(self) -> Generator[None]:
        """Defer ``Interrupted`` until the end of the block."""
        self._defer_depth += 1
        try:
            yield
        finally:
            self._defer_depth -= 1
        if self._received is not None and self._may_raise and self._defer_depth == 0:
            raise Interrupted

    def stop_raising(self) -> None:
        """Disable ``Interrupted``, so that signals can shorten the cleanup but not abort it."""
        self._may_raise = False

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if self._received is not None:
            self._on_repeat()
            return
        self._received = signal.Signals(number)
        if self._may_raise and self._defer_depth == 0:
            raise Interrupted
