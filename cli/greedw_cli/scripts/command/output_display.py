"""Shows a run's output, in which greedw's own lines are marked (``marked_lines.py``).

On a terminal, messages and the status line appear above the script's progress bar, which is then
drawn again. A bar consists of the rows from the script's latest carriage return or upward move on.
"""

import os
import re
from contextlib import suppress
from typing import BinaryIO, Final

from rich.cells import cell_len

from greedw_cli.console import fitted_to_row, terminal_size
from greedw_daemon.system.terminal_text import plain
from greedw_p2p.compute.programs.marked_lines import MARK_START, MARKED_LINE, LineKind

_LINE_BYTES_MAX: Final = 2**16
_BAR_ROWS_MAX: Final = 64
_MOVES: Final = re.compile(rb"(\r?\n|\r|\x1b\[\d{0,4}A|\x1b\[2K)")
_UNFINISHED_ESCAPE: Final = re.compile(rb"\x1b\[[0-?]*\Z")
_ERASE_ROW: Final = b"\x1b[2K"
_ERASE_BELOW: Final = b"\r\x1b[J"
_COLORS: Final = {b"error": b"\x1b[1;31m", b"warning": b"\x1b[1;33m"}


class LogDisplay:
    """A file or a pipe, in which each of greedw's lines starts a new line."""

    def __init__(self, target: BinaryIO) -> None:
        self.target: Final = target
        self._is_in_line = False

    def write(self, output: bytes) -> None:
        """Show some output of the script."""
        self.target.write(output)
        self._is_in_line = not output.endswith(b"\n")

    def show(self, kind: LineKind, line: bytes) -> None:
        """Show a line of greedw."""
        if kind is not LineKind.STATUS:
            self.write(b"\n" * self._is_in_line + line + b"\n")

    def end_line(self) -> None:
        """Move below the script's unfinished line, if there is one."""
        if self._is_in_line:
            self.write(b"\n")


class _UnfinishedRows:
    """The rows that the script may still change, and the cursor's row among them."""

    def __init__(self) -> None:
        self.rows = [b""]
        self.cursor = 0
        self.is_bar = False
        self._is_at_row_start = True

    @property
    def is_empty(self) -> bool:
        return len(self.rows) == 1 and not _width(self.rows[0])

    def fits(self, size: os.terminal_size) -> bool:
        return len(self.rows) + 1 < size.lines and max(map(_width, self.rows)) <= size.columns

    def redrawing(self) -> bytes:
        """Return the output that draws the rows, and restores the cursor."""
        below = len(self.rows) - 1 - self.cursor
        back = _up(below) + b"\r" + self.rows[self.cursor] if below else b""
        return b"\n".join(self.rows) + back + b"\r" * self._is_at_row_start

    def follow(self, output: bytes) -> None:
        top = 0
        for part in filter(None, _MOVES.split(output[-_LINE_BYTES_MAX:])):
            if part.endswith(b"\n"):
                self.cursor += 1
                self.rows += [b""] * (self.cursor == len(self.rows))
                self._is_at_row_start = True
            elif part == _ERASE_ROW:
                self.rows[self.cursor] = b""
            elif _MOVES.fullmatch(part):
                self._move_back(part)
                top = self.cursor
            else:
                kept = b"" if self._is_at_row_start else self.rows[self.cursor]
                self.rows[self.cursor] = (kept + part)[-_LINE_BYTES_MAX:]
                self._is_at_row_start = False
        has_ended = not any(map(_width, self.rows[self.cursor :]))
        if has_ended or len(self.rows) - top > _BAR_ROWS_MAX:
            self.is_bar = False
            del self.rows[self.cursor + 1 :]
        top = top if self.is_bar else self.cursor
        del self.rows[:top]
        self.cursor -= top

    def _move_back(self, move: bytes) -> None:
        self.is_bar = True
        if move == b"\r":
            self._is_at_row_start = True
            return
        count = int(move[2:-1] or 1)
        self.rows[:0] = [b""] * (count - self.cursor)
        self.cursor = max(self.cursor - count, 0)


class TerminalDisplay:
    """A terminal, with one status line."""

    def __init__(self, target: BinaryIO) -> None:
        self.target: Final = target
        self._script = _UnfinishedRows()
        self._status = b""
        self._is_status_drawn = False

    def write(self, output: bytes) -> None:
        """Show some output of the script."""
        if self._is_status_drawn:
            self._draw()
        self.target.write(output)
        self._script.follow(output)
        if self._status and self._can_redraw():
            self._draw(status=self._status)

    def show(self, kind: LineKind, line: bytes) -> None:
        """Show a line of greedw."""
        if kind is LineKind.MESSAGE:
            self._draw(_highlighted(line) + b"\n", self._status)
        elif kind is LineKind.STATUS:
            self._status = line
            if line or self._is_status_drawn:
                self._draw(status=line)

    def end_line(self) -> None:
        """Move below the script's unfinished rows, if there are any."""
        if not self._script.is_empty:
            self.write(b"\n" * (len(self._script.rows) - self._script.cursor))

    def release(self) -> None:
        """Let other code write to the target."""
        with suppress(OSError):  # the terminal has been closed
            if self._is_status_drawn:
                self._draw()
            self.target.flush()
        self._script = _UnfinishedRows()

    def _can_redraw(self) -> bool:
        # Any other unfinished line may be a prompt, whose answer the terminal has echoed.
        script = self._script
        return script.is_empty or (script.is_bar and script.fits(terminal_size(self.target)))

    def _draw(self, message: bytes = b"", status: bytes = b"") -> None:
        """Replace the status line and the bar by a message, a new status line and the bar."""
        start = b""
        if not self._can_redraw():
            start = b"\n" * (len(self._script.rows) - self._script.cursor)
            self._script = _UnfinishedRows()
        elif not self._script.is_empty:
            start = _up(self._script.cursor + self._is_status_drawn) + _ERASE_BELOW
        elif self._is_status_drawn:
            start = _ERASE_BELOW
        status = fitted_to_row(status.decode(errors="replace"), self.target).encode()
        bar = b"" if self._script.is_empty else self._script.redrawing()
        self.target.write(start + message + b"\n".join(filter(None, (status, bar))))
        self._is_status_drawn = bool(status)


Display = LogDisplay | TerminalDisplay


def show_output(output: bytes, display: Display) -> bytes:
    """Show a part of a run's output. Return its end if that needs the next part."""
    start = 0
    for line in MARKED_LINE.finditer(output):
        if line.start() > start:
            display.write(output[start : line.start()])
        display.show(LineKind(line[1].decode()), line[2])
        start = line.end()
    end = _unfinished_start(output)
    if end > start:
        display.write(output[start:end])
    display.target.flush()
    return output[end:]


def _unfinished_start(output: bytes) -> int:
    """Return the offset of an incomplete marked line or escape sequence, or else the size."""
    first = max(output.rfind(b"\n") + 1, len(output) - _LINE_BYTES_MAX)
    if (mark := output.find(MARK_START, first)) >= 0:
        return mark
    escape = output.rfind(b"\x1b", first)
    end = output[escape:]
    is_unfinished = escape >= 0 and (MARK_START.startswith(end) or _UNFINISHED_ESCAPE.match(end))
    return escape if is_unfinished else len(output)


def _highlighted(line: bytes) -> bytes:
    label, colon, rest = line.partition(b":")
    if label not in _COLORS or os.environ.get("NO_COLOR"):
        return line
    return _COLORS[label] + label + colon + b"\x1b[0m" + rest


def _up(rows: int) -> bytes:
    return b"\x1b[%dA" % rows if rows else b""


def _width(row: bytes) -> int:
    return cell_len(plain(row.decode(errors="replace")).expandtabs().rstrip())
