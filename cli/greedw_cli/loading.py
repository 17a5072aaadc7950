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
    before = signal.getsignal(signal.SIGINT)
    if before is signal.default_int_handler:  # unless Ctrl-C is ignored, as under nohup
        signal.signal(signal.SIGINT, _end_at_once)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _end_at_once(_number: int, _frame: FrameType | None) -> NoReturn:
    """Exit without raising an exception, which a partial import could swallow or print."""
    os._exit(Exit.INTERRUPTED)
