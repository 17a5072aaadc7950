"""Reads a run's last line of output, and the other values of its row that only its machine has."""

import os
import re
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.system.terminal_text import plain
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.compute.programs.marked_lines import MARK_START
from greedw_p2p.compute.shipping.secret_values import masked_text
from greedw_p2p.limits import KIB

LINE_CHARS_MAX: Final = 200

_TAIL_BYTES: Final = 32 * KIB
_CACHED_FILES: Final = 256
_REASON_FILE: Final = "alone-reason"
_OWN_LINE: Final = re.compile(re.escape(MARK_START) + b".*\n?")
_LINE_END: Final = re.compile(r"[\r\n\x08]")
"""Keras redraws its progress bar after backspaces."""


class LocalDetails(NamedTuple):
    """The values of a plain run or a run with ranks. ``changed_s`` is Unix time."""

    last_output: str
    alone_reason: str
    changed_s: int


def read_details(directory: RunDirectory, record: RunRecord, state: RunState) -> LocalDetails:
    """Return the values of a run on this machine."""
    # Only the output of whole runs is stored with masked credentials.
    is_private = record.credentials or record.hosting is not None
    line = "" if is_private else last_line(directory.outputs, state)
    reason = ""
    with suppress(OSError):
        reason = (directory.path / _REASON_FILE).read_text(errors="replace")
    changed_ns = max(map(modified_ns, (directory.path / "record", *directory.outputs)))
    return LocalDetails(line, reason, changed_ns // 10**9)


def store_alone_reason(run: Path, reason: str) -> None:
    """Store why a run's script computes its own steps, if the disk allows it."""
    with suppress(OSError):
        (run / _REASON_FILE).write_text(
            " ".join(masked_text(reason).split()), errors="backslashreplace"
        )


def last_line(outputs: tuple[Path, Path], state: RunState) -> str:
    """Return the script's last line that is not empty, without control characters.

    The order between two streams is not stored. A result is usually on standard output and an error
    on standard error; before the end, the stream that has changed last counts.
    """
    if state is RunState.FINISHED:
        paths = list(outputs)
    elif state is RunState.FAILED:
        paths = list(reversed(outputs))
    else:
        paths = sorted(outputs, key=modified_ns, reverse=True)
    for path in paths:
        with suppress(OSError):
            status = path.stat()
            if line := _line_before(path, status.st_size, status.st_mtime_ns):
                return line
    return ""


def modified_ns(path: Path | str) -> int:
    """Return the time of a file's last change; 0 if it is unknown."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


@lru_cache(_CACHED_FILES)
def _line_before(path: Path, end: int, _modified_ns: int) -> str:
    start = max(end - _TAIL_BYTES, 0)
    with path.open("rb") as file:
        tail = os.pread(file.fileno(), end - start, start)
    if start:  # the first line may be one of greedw's, whose mark is cut off
        rest = tail.partition(b"\n")[2]
        tail = rest if rest.strip() else tail
    for piece in reversed(_LINE_END.split(_OWN_LINE.sub(b"", tail).decode(errors="replace"))):
        if line := " ".join(plain(piece).split()):
            return shortened(masked_text(line), LINE_CHARS_MAX)
    return ""


def shortened(text: str, limit: int) -> str:
    """Replace the middle of a long text by dots."""
    if len(text) <= limit:
        return text
    return f"{text[: limit // 2 - 3]}...{text[-limit // 2 :]}"
