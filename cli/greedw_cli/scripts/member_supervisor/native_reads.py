"""Names the remedy for a rank that has failed because native code could not open a file.

Such code bypasses the interceptor, so its file is never fetched. The evidence is a path in the
rank's last errors. If those only say that a file is missing, it is a file that Python has tested
but not read.
"""

import os
import re
import shlex
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, Final

from greedw_cli.scripts.member_supervisor.mirror import Mirror
from greedw_cli.scripts.rank_files.paths import original, status_of
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.limits import KIB

_TAIL_BYTES: Final = 4 * KIB
_LINES: Final = 6
_DRAIN_S: Final = 2.0
_QUOTED: Final = re.compile(r"""(?<!File )["']([^"'\n]+)["']""")
_WORD: Final = re.compile(r"[\w./@+-]*[./][\w./@+-]*\w")
_MISSING: Final = re.compile(
    r"(?i)no such file|not (found|exist)|fopen|(not|n't|error|to) (be )?(open|read|load|find)"
)


class ErrorTail:
    """Passes on a process's standard error, and keeps its end."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._tail = b""
        self._thread = threading.Thread(target=self._copy, args=(pipe,), daemon=True)
        self._thread.start()

    def finish(self) -> str:
        """Return the last lines of the ended process."""
        self._thread.join(_DRAIN_S)
        lines = os.fsdecode(self._tail).strip().splitlines()
        return "\n".join(line for line in lines[-_LINES:] if ' File "' not in line)

    def _copy(self, pipe: IO[bytes]) -> None:
        with pipe, suppress(OSError):
            while data := os.read(pipe.fileno(), 64 * KIB):
                self._tail = (self._tail + data)[-_TAIL_BYTES:]
                while data:
                    data = data[os.write(sys.stderr.fileno(), data) :]


def native_remedy(errors: str, tested: Sequence[str], mirror: Mirror, working: str) -> str:
    """Return a line for the user, or an empty one; raises OSError and DaemonError."""
    working = original(working)
    is_missing = bool(_MISSING.search(errors))
    for word in reversed([*_WORD.findall(errors), *_QUOTED.findall(errors)]):
        path = os.path.normpath(os.path.join(working, original(word)))
        is_outside = os.path.isabs(word) and word == original(word)
        if is_outside and (status_of(word) or not is_missing):
            continue
        if _is_unfetched(path, mirror) or (is_outside and mirror.is_current(path)):
            change = ", and give that code a relative path" if is_outside else ""
            return _remedy(path, mirror, working) + change
    if not is_missing:
        return ""
    for path in reversed(tested):
        if _is_unfetched(path, mirror):
            return _remedy(path, mirror, working)
    return "If native code misses a file that your machine has, send it at the start: --with PATH"


def _is_unfetched(path: str, mirror: Mirror) -> bool:
    if entry := mirror.entry(path):
        return not entry.kind and not mirror.is_current(path)
    return mirror.refresh(path).is_withheld


def _remedy(path: str, mirror: Mirror, working: str) -> str:
    is_inner = is_within(path, working)
    name = os.path.relpath(path, working) if is_inner else path
    cause = f"Native code may have missed {name}, because only Python fetches files."
    if (entry := mirror.entry(path)) and entry.is_recent:
        return f"{cause} The run has written it, so --with cannot send it. Call open() on it first"
    # The next file of a data set or a checkpoint would be missing too.
    given = (os.path.dirname(name) if is_inner else "") or name
    return f"{cause} Send it at the start with --with {shlex.quote(given)}"
