"""The standard input of a command that cannot have its user's.

As with ``nohup``, it is open only for writing, so that a script cannot mistake it for an empty one.
"""

import fcntl
import os
import select
from typing import BinaryIO


def is_input_withheld() -> bool:
    """Return whether this process has such an input."""
    try:
        return fcntl.fcntl(0, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
    except OSError:
        return True


def has_input() -> bool:
    """Return whether reading this process's input may give anything but its end."""
    if is_input_withheld():
        return True
    poll = select.poll()
    poll.register(0, select.POLLIN)
    is_empty_pipe = poll.poll(0) == [(0, select.POLLHUP)]
    return not (is_empty_pipe or os.path.samestat(os.fstat(0), os.stat(os.devnull)))


def substitute_input(*, had_input: bool) -> BinaryIO:
    """Open a withheld input, or else an empty one; raises OSError."""
    return open(os.devnull, "wb") if had_input else open(os.devnull, "rb")
