"""Exit silently on Ctrl-C during imports."""

import os
import signal
from collections.abc import Generator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

from greedw_p2p.errors import Exit


@contextmanager
def loading() -> Generator[None]:
    """Make Ctrl-C exit immediately during slow imports, such as numpy and typer."""
    previous_handler = signal.getsignal(signal.SIGINT)
    if previous_handler is signal.default_int_handler:  # an ignored SIGINT stays ignored
        signal.signal(signal.SIGINT, _exit_immediately)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def _exit_immediately(_number: int, _frame: FrameType | None) -> NoReturn:
    """Exit without raising an exception, which a partial import could swallow or print."""
    os._exit(Exit.INTERRUPTED)
