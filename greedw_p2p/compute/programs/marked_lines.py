"""Marks greedw's own lines in a run's output, so that a viewer can place them beside progress bars.

The files and pipes of a run's output have the sticky bit. Unlike a variable, it does not apply to
redirected output. A mark is an escape sequence that terminals ignore, so the files stay readable.

Every Python process of a command may import this module, so it uses only the standard library.
"""

import os
import re
import stat
import sys
from contextlib import suppress
from enum import StrEnum
from typing import Final


class LineKind(StrEnum):
    """Decides where a line is shown."""

    MESSAGE = "m"
    STATUS = "s"
    """Replaces the status line of a terminal, or removes it if it is empty."""

    LOG = "l"
    """Stands for the status line in a file or a pipe."""


MARK_START: Final = b"\x1b_greedw "
_MARK_END: Final = b"\x1b\\"
MARKED_LINE: Final = re.compile(MARK_START + b"([msl])" + re.escape(_MARK_END) + b"(.*)\n")


def accept_marks(descriptor: int) -> None:
    """Declare a file or a pipe as a run's output. If that fails, it gets plain lines."""
    with suppress(OSError):
        os.fchmod(descriptor, stat.S_IMODE(os.fstat(descriptor).st_mode) | stat.S_ISVTX)


def marked(text: str, kind: LineKind = LineKind.MESSAGE) -> bytes:
    """Return the marked lines of a text."""
    mark = MARK_START + kind.encode() + _MARK_END
    lines = text.encode(errors="backslashreplace").split(b"\n")
    return b"".join(mark + line + b"\n" for line in lines)


def without_marks(output: bytes) -> bytes:
    """Return a run's output with plain messages, and without its status lines."""
    status = LineKind.STATUS.encode()
    return MARKED_LINE.sub(lambda line: b"" if line[1] == status else line[2] + b"\n", output)


def write_marked(text: str, kind: LineKind = LineKind.MESSAGE) -> bool:
    """Write lines to the run's output. Return False if standard error is not that."""
    if (descriptor := _run_output()) is None:
        return False
    data = marked(text, kind)
    while data:
        data = data[os.write(descriptor, data) :]
    return True


def write_message(text: str) -> None:
    """Write lines to the run's output, or else to standard error."""
    if not write_marked(text):
        sys.stderr.write(f"{text}\n")


def _run_output() -> int | None:
    for stream in (sys.stderr, sys.__stderr__):
        # A script may have replaced the stream with any object that has ``write``.
        with suppress(AttributeError, OSError, TypeError, ValueError):
            if stream is not None and os.fstat(stream.fileno()).st_mode & stat.S_ISVTX:
                stream.flush()
                return stream.fileno()
    return None
