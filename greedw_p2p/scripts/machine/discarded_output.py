"""Discards what the script's code prints and logs when greedw calls it with other samples."""

import logging
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.scripts.checks.failed_checks import is_in_signal_handler
from greedw_p2p.scripts.script_code.origins import call_stack, module_name
from greedw_p2p.scripts.script_code.own_code import is_own_module

_INTERMEDIARIES: Final = frozenset({__name__, "logging"})
_IS_CHECK: Final = ContextVar("is_check", default=False)
"""False in the script's other threads."""

_CONDITIONS: Final[list[Callable[[], bool]]] = []
"""Those of the open contexts. A new handler or progress bar may keep a stream for longer."""

_STREAMS: Final[dict[int, "_Stream"]] = {}
"""No wrapper is freed, because the ``print`` of Python 3.11 only borrows its stream."""


@contextmanager
def discarding_output(applies: Callable[[], bool]) -> Generator[None]:
    """Return a context that drops a write to a standard stream or a logger if ``applies`` holds."""
    call_handlers = logging.Logger.callHandlers

    def call_unless_discarded(logger: logging.Logger, record: logging.LogRecord) -> None:
        if not applies():
            call_handlers(logger, record)

    with ExitStack() as stack:
        _CONDITIONS.append(applies)
        stack.callback(_CONDITIONS.remove, applies)
        for name in ("stdout", "stderr"):
            stream = getattr(sys, name)
            if not isinstance(stream, _Stream | None):
                wrapper = _STREAMS.setdefault(id(stream), _Stream(stream))
                stack.enter_context(patches.replace(sys, name, wrapper))
        stack.enter_context(patches.replace(logging.Logger, "callHandlers", call_unless_discarded))
        yield


@contextmanager
def without_own_output() -> Generator[None]:
    """Return the context of a check. A library's warning may not recur, so it still appears."""
    token = _IS_CHECK.set(True)
    try:
        with discarding_output(_is_own_output_of_check):
            yield
    finally:
        _IS_CHECK.reset(token)


def is_checking() -> bool:
    """Return whether this thread is in the context of a check."""
    return _IS_CHECK.get()


def _is_own_output_of_check() -> bool:
    callers = (one for one in map(module_name, call_stack()) if one not in _INTERMEDIARIES)
    return _IS_CHECK.get() and is_own_module(next(callers, None)) and not is_in_signal_handler()


class _Stream:
    def __init__(self, stream: Any) -> None:  # noqa: ANN401
        self._stream: Final = stream

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        is_discarded = any(applies() for applies in tuple(_CONDITIONS))
        return len(text) if is_discarded else self._stream.write(text)
