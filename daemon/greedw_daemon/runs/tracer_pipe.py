"""The pipe through which any process of a restarted command ends its tracer."""

import contextlib
import os
import posix
import select
from pathlib import Path
from typing import Final

TRACER_PIPE: Final = "tracer"
"""The named pipe that the tracer of a restart reads for as long as it lives."""


def end_tracing(execution: Path) -> None:
    """End the tracer of a restart, if there is one, and wait until it has restored its files."""
    with contextlib.suppress(OSError):  # the pipe is missing, or has no reader
        pipe = posix.open(execution / TRACER_PIPE, os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(pipe, b"\n")
            closing = select.poll()
            closing.register(pipe, select.POLLERR)
            closing.poll()
        finally:
            os.close(pipe)
