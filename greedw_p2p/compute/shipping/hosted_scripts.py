"""The facts of a script that a host runs for another machine, as with ``greedw run --on a,b``.

Such a script is in a copy of its project, and its output is read on the submitting machine.
"""

import os
import re
from contextlib import suppress
from typing import Final

HOST_VARIABLE: Final = "_GREEDW_HOST"
"""The variable with the host's name, in all processes of a hosted script's run."""

WATCHED_VARIABLE: Final = "_GREEDW_WATCHED"
"""Names the file with the paths of ``watched_files``, separated by NUL."""

_COPY_ROOT: Final = re.compile(r".*?/hosted/projects/copy-[0-9a-f]{12}/files(?=/|\Z)", re.DOTALL)


def is_hosted() -> bool:
    """Return whether this process belongs to a hosted script's run."""
    return HOST_VARIABLE in os.environ


def script_machine() -> str:
    """Return the words for the script's machine, in a message to the script's user."""
    return os.environ.get(HOST_VARIABLE, "this machine")


def watched_files() -> set[str]:
    """Return the inputs whose reading fails the run, so that greedw must not send them unasked."""
    with suppress(OSError), open(os.environ.get(WATCHED_VARIABLE, ""), "rb") as file:
        return set(os.fsdecode(file.read()).split("\0"))
    return set()


def copy_root(path: str) -> str:
    """Return the root of the project's copy that has an absolute path; empty if there is none.

    The root stands for the submitting machine's ``/``. The rules for the state directory and for
    hidden directories therefore do not apply to its parents.
    """
    return found[0] if (found := _COPY_ROOT.match(path)) else ""
