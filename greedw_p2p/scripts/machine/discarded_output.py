"""Discards what the script's code prints and logs when greedw calls it with other samples."""

import logging
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.scripts.script_code.origins import call_stack, module_name
from greedw_p2p.scripts.script_code.own_code import is_own_module

_INTERMEDIARIES: Final = frozenset({__name__, "logging"})
_IS_CHECK: Final = ContextVar("is_check", default=False)
"""False in the script's other threads."""


@contextmanager
def discarding_output(applies: Callable[[], bool]) -> Generator[None]:
    """Return a context that drops a write to a standard stream or a logger if ``applies`` holds."""
    is_open = True
    call_handlers = logging.Logger.callHandlers

    def is_discarded() -> bool:
        return is_open and applies()

    def call_unless_discarded(logger: logging.Logger, record: logging.LogRecord) -> None:
        if not is_discarded():
            call_handlers(logger, record)

    with ExitStack() as stack:
        for name in ("stdout", "stderr"):
            if (stream := getattr(sys, name)) is not None:
                stack.enter_context(patches.replace(sys, name, _Stream(stream, is_discarded)))
        stack.enter_context(patches.replace(logging.Logger, "callHandlers", call_unless_discarded))
        try:
            yield
        finally:
            is_open = False  # a new handler or progress bar may keep the stream


@contextmanager
def without_own_output() -> Generator[None]:
    """Return the context of a check. A library's warning may not recur, so it still appears."""
    token = _IS_CHECK.set(True)
    try:
        with discarding_output(_is_own_output_of_check):
            yield
    finally:
        _IS_CHECK.reset(token)


def _is_own_output_of_check() -> bool:
    callers = (one for one in map(module_name, call_stack()) if one not in _INTERMEDIARIES)
    return _IS_CHECK.get() and is_own_module(next(callers, None))


class _Stream:
    def __init__(self, stream: Any, is_discarded: Callable[[], bool]) -> None:  # noqa: ANN401
        self._stream: Final = stream
        self._is_discarded: Final = is_discarded

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        return len(text) if self._is_discarded() else self._stream.write(text)
