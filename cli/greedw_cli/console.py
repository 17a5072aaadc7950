"""Where output goes: the answer to stdout, everything else to stderr.

Any text may come from a program, a data file or a peer. So everything here escapes control
characters and ignores rich's markup; callers set colours with ``Text`` and styles.
"""

import codecs
import io
import json
import os
import sys
import traceback
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

import msgspec
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Span, Text

from greedw_daemon.system.terminal_text import escape_controls, escape_json_controls
from greedw_p2p.errors import DaemonError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


_WIDTH_WITHOUT_TERMINAL: Final = 200
"""Columns of a pipe or a file: wide enough that no table is cut for whoever reads it."""

_LEGIBLE: Final = "greedw-legible"


class _StandardOutput(io.FileIO):
    """Standard output that says what is wrong when it cannot be written."""

    def write(self, data: "ReadableBuffer", /) -> int:
        """Write, or raise what a command ends with."""
        try:
            return super().write(data) or 0
        except BrokenPipeError:  # whoever read has seen enough: that is no error
            raise
        except OSError as error:
            stop_writing()
            raise DaemonError(
                f"cannot write to standard output: {error.strerror}",
                hint="what the command did is done, but its answer is lost or cut short",
            ) from error


def prepare_streams() -> None:
    """See to it that a stream that cannot be written ends a command with an error, not a traceback.

    Raises:
        DaemonError: standard output is closed.
    """
    if sys.__stderr__ is None:  # closed by whoever started this: errors are told by the exit code
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - for good
    if sys.__stdout__ is None:
        # The next file or socket that is opened would take its number, and get what is printed.
        raise DaemonError("standard output is closed", hint="to see no answer: >/dev/null")
    if sys.stdout is sys.__stdout__:
        sys.stdout = io.TextIOWrapper(
            io.BufferedWriter(_StandardOutput(sys.stdout.fileno(), "w", closefd=False)),
            encoding=sys.stdout.encoding,
            line_buffering=sys.stdout.isatty(),
        )
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_LEGIBLE)


def _legible(error: UnicodeError) -> tuple[str, int]:
    """Return what stands for characters that a stream has no place for, and where to go on.

    Trees are drawn in box characters, for which a terminal that lacks them shows "?". The bytes of
    a path that is no UTF-8 are written as their digits, so that it can be told from others.
    """
    assert isinstance(error, UnicodeEncodeError)
    lost = error.object[error.start : error.end]
    shown = (rf"\x{ord(c) - 0xDC00:02x}" if "\udc80" <= c <= "\udcff" else "?" for c in lost)
    return "".join(shown), error.end


codecs.register_error(_LEGIBLE, _legible)


def stop_writing() -> None:
    """Let nothing more be flushed into a stream that takes nothing when the process ends."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
    os.close(nowhere)


class _EscapingConsole(Console):
    """A console that escapes control characters before it lays text out."""

    def render_str(self, text: str, **options: Any) -> Text:  # noqa: ANN401 - rich's own
        """Convert a string; rich calls this to print one and to measure one."""
        return super().render_str(escape_controls(text), **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Render an object; rich calls this for each part of a table, group or live display."""
        escaped = _escaped(renderable) if isinstance(renderable, Text) else renderable
        return super().render(escaped, options)


def _escaped(text: Text) -> Text:
    """Return text with its control characters escaped and its styles on the same words."""
    shown = escape_controls(text.plain)
    if shown == text.plain:
        return text

    def moved(offset: int) -> int:
        return len(escape_controls(text.plain[:offset]))

    escaped = text.blank_copy(shown)
    escaped.spans = [Span(moved(span.start), moved(span.end), span.style) for span in text.spans]
    return escaped


def make_console(*, stderr: bool = False) -> Console:
    """Return a console that never colours figures by itself; NO_COLOR is rich's own business."""
    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() else _WIDTH_WITHOUT_TERMINAL
    return _EscapingConsole(
        stderr=stderr, highlight=False, markup=False, emoji=False, width=width, soft_wrap=False
    )


def print_line(text: str) -> None:
    """Write one line of the answer, never wrapped, so that it can be copied or parsed."""
    sys.stdout.write(escape_controls(text) + "\n")
    sys.stdout.flush()


def print_json(answer: dict[str, Any]) -> None:
    """Write the one object of a ``--json`` answer."""
    print_line(json_text(answer))


def explain(text: str) -> None:
    """Write a line for people to stderr, beside an answer that a program may read."""
    sys.stderr.write(escape_controls(text) + "\n")
    sys.stderr.flush()


def report_error(message: str, hint: str = "") -> None:
    """Write what failed, and on the next lines what to try."""
    console = make_console(stderr=True)
    # Escaped here because Text would drop some control characters, and join the words around them.
    console.print(Text.assemble(("error: ", "bold red"), escape_controls(message)), soft_wrap=True)
    if hint:
        console.print(hint, soft_wrap=True)


def report_crash(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """Write the traceback of an unexpected exception; a replacement for ``sys.excepthook``."""
    explain("".join(traceback.format_exception(kind, error, trace)).rstrip("\n"))


def json_text(answer: Mapping[str, Any], *, indent: int | None = None) -> str:
    r"""Return an object as JSON: on one line, unless ``indent`` says by how much lines begin later.

    Control characters are written as ``\uXXXX``, so values stay exact.

    Python has each byte of a path that is no UTF-8 as a lone surrogate, and no encoding has a place
    for that. As ``\udcXX`` it is written all the same, as on the control socket: Python reads the
    very path from it, most other programs a replacement character.
    """
    try:
        encoded = msgspec.json.encode(answer)
    except UnicodeEncodeError:
        separators = (",", ":") if indent is None else None
        return json.dumps(msgspec.to_builtins(answer), indent=indent, separators=separators)
    formatted = encoded if indent is None else msgspec.json.format(encoded, indent=indent)
    return escape_json_controls(formatted.decode())
