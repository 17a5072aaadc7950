"""Console output: results go to stdout, everything else to stderr.

Any text may come from a program, a data file or a peer. All functions in this module therefore
escape control characters and ignore rich's markup; callers set colors with ``Text`` and styles.
"""

import codecs
import io
import json
import os
import sys
import threading
import traceback
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any, Final

import msgspec
from rich.cells import cell_len, set_cell_size
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Span, Text

from greedw_daemon.system.terminal_text import escape_controls, escape_json_controls
from greedw_p2p.compute.programs.marked_lines import write_marked
from greedw_p2p.errors import DaemonError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


_WIDTH_WITHOUT_TERMINAL: Final = 200
"""Width in columns for a pipe or a file, large enough that no table is truncated."""

_DEFAULT_SIZE: Final = os.terminal_size((80, 24))
_ERASE_ROW: Final = "\r\x1b[K"

_status_shown: Final = threading.Event()

_ENCODING_ERROR_HANDLER: Final = "greedw-legible"


class _StandardOutput(io.BufferedWriter):
    """Standard output that turns write failures into a ``DaemonError``.

    The raw file must run no Python code. Ctrl-C could interrupt that code after the system call,
    and the buffer would then write the same bytes again.
    """

    def write(self, data: "ReadableBuffer", /) -> int:
        with _explained_write_failure():
            return super().write(data)

    def flush(self) -> None:
        with _explained_write_failure():
            super().flush()


@contextmanager
def _explained_write_failure() -> Generator[None]:
    try:
        yield
    except BrokenPipeError:  # the reader closed the pipe, which is not an error
        raise
    except OSError as error:
        discard_stdout()
        raise DaemonError(
            f"cannot write to standard output: {error.strerror}",
            hint="the command took effect, but its output is lost or truncated",
        ) from error


def prepare_streams() -> None:
    """Set up stdout and stderr so that write failures cause an error, not a traceback.

    Raises:
        DaemonError: standard output is closed.
    """
    if sys.__stderr__ is None:  # closed by the parent process: only the exit code reports errors
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - open until exit
    if sys.__stdout__ is None:
        # The next file or socket to be opened would get descriptor 1 and receive the output.
        raise DaemonError("standard output is closed", hint="to discard the output: >/dev/null")
    if sys.stdout is sys.__stdout__:
        sys.stdout = io.TextIOWrapper(
            _StandardOutput(io.FileIO(sys.stdout.fileno(), "w", closefd=False)),
            encoding=sys.stdout.encoding,
            line_buffering=sys.stdout.isatty(),
        )
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_ENCODING_ERROR_HANDLER)


def _replace_unencodable(error: UnicodeError) -> tuple[str, int]:
    """Return a replacement for unencodable characters, and the position to resume at.

    Characters that the terminal lacks, such as the box-drawing characters of trees, become "?".
    Non-UTF-8 bytes of a path become hex escapes, so that paths stay distinguishable.
    """
    assert isinstance(error, UnicodeEncodeError)
    unencodable = error.object[error.start : error.end]
    replacements = (
        rf"\x{ord(c) - 0xDC00:02x}" if "\udc80" <= c <= "\udcff" else "?" for c in unencodable
    )
    return "".join(replacements), error.end


codecs.register_error(_ENCODING_ERROR_HANDLER, _replace_unencodable)


def discard_stdout() -> None:
    """Redirect stdout to /dev/null, so that the flush at exit cannot fail again."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, sys.stdout.fileno())
    os.close(devnull)


class _EscapingConsole(Console):
    """A console that escapes control characters before it lays text out."""

    def render_str(self, text: str, **options: Any) -> Text:  # noqa: ANN401 - as in rich
        """Convert a string; rich calls this method both to print and to measure strings."""
        return super().render_str(escape_controls(text), **options)

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Render an object; rich calls this for each part of a table, group or live display."""
        escaped = _escaped(renderable) if isinstance(renderable, Text) else renderable
        return super().render(escaped, options)


def _escaped(text: Text) -> Text:
    """Return text with its control characters escaped and its style spans shifted to match."""
    shown = escape_controls(text.plain)
    if shown == text.plain:
        return text

    def escaped_offset(offset: int) -> int:
        return len(escape_controls(text.plain[:offset]))

    escaped = text.blank_copy(shown)
    escaped.spans = [
        Span(escaped_offset(span.start), escaped_offset(span.end), span.style)
        for span in text.spans
    ]
    return escaped


def make_console(*, stderr: bool = False) -> Console:
    """Return a console without automatic highlighting; rich itself honors NO_COLOR."""
    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() else _WIDTH_WITHOUT_TERMINAL
    return _EscapingConsole(
        stderr=stderr, highlight=False, markup=False, emoji=False, width=width, soft_wrap=False
    )


def print_line(text: str) -> None:
    """Write one line to stdout, never wrapped, so that it can be copied or parsed."""
    clear_status()
    sys.stdout.write(escape_controls(text) + "\n")
    sys.stdout.flush()


def print_json(fields: dict[str, Any]) -> None:
    """Write the single object that is the output of ``--json``."""
    print_line(json_text(fields))


def print_stderr(text: str) -> None:
    """Write a human-readable line to stderr, which keeps stdout machine-readable."""
    if write_marked(escape_controls(text)):
        return
    clear_status()
    sys.stderr.write(escape_controls(text) + "\n")
    sys.stderr.flush()


def is_terminal(stream: IO[Any]) -> bool:
    """Return whether a stream is a terminal that can erase text."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def terminal_size(stream: IO[Any]) -> os.terminal_size:
    """Return a terminal's current size."""
    with suppress(OSError):
        if all(size := os.get_terminal_size(stream.fileno())):
            return size
    return _DEFAULT_SIZE


def fitted_to_row(text: str, stream: IO[Any]) -> str:
    """Shorten a text so that a terminal does not wrap it."""
    width = max(terminal_size(stream).columns - 1, 4)
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 3)}..."


def show_status(line: str) -> bool:
    """Replace the status line. Return False without a terminal, or if a live display has it."""
    is_redirected = sys.stderr is not sys.__stderr__
    if is_redirected or not is_terminal(sys.stderr):
        return False
    _status_shown.set()
    sys.stderr.write(_ERASE_ROW + fitted_to_row(escape_controls(line), sys.stderr))
    sys.stderr.flush()
    return True


def clear_status() -> None:
    """Remove the status line, if there is one."""
    if _status_shown.is_set():
        _status_shown.clear()
        sys.stderr.write(_ERASE_ROW)
        sys.stderr.flush()


def report_error(message: str, hint: str = "") -> None:
    """Write an error message to stderr, followed by the hint on how to fix it."""
    if write_marked(escape_controls(f"error: {message}\n{hint}".removesuffix("\n"))):
        return
    clear_status()
    console = make_console(stderr=True)
    # Escaped here because Text would drop some control characters, and join the words around them.
    console.print(Text.assemble(("error: ", "bold red"), escape_controls(message)), soft_wrap=True)
    if hint:
        console.print(hint, soft_wrap=True)


def report_crash(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """Write the traceback of an unexpected exception; a replacement for ``sys.excepthook``."""
    print_stderr("".join(traceback.format_exception(kind, error, trace)).rstrip("\n"))


def json_text(fields: Mapping[str, Any], *, indent: int | None = None) -> str:
    r"""Return an object as JSON, on one line unless ``indent`` is given.

    Control characters are written as ``\uXXXX``, so values stay exact.

    Python represents each non-UTF-8 byte of a path as an unpaired surrogate, which no encoding
    accepts. The surrogate is written as ``\udcXX``, as on the control socket. Python recovers the
    original path from this escape; most other programs get a replacement character.
    """
    try:
        encoded = msgspec.json.encode(fields)
    except UnicodeEncodeError:
        separators = (",", ":") if indent is None else None
        return json.dumps(msgspec.to_builtins(fields), indent=indent, separators=separators)
    formatted = encoded if indent is None else msgspec.json.format(encoded, indent=indent)
    return escape_json_controls(formatted.decode())
