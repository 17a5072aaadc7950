"""Errors of users' programs, with their own lines and no others."""

import sys
import traceback
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from greedw_p2p.errors import DataSetError

_LINES_MAX: Final = 6
"""Innermost places in the user's files that are shown: recursion has hundreds."""

_CHARS_MAX: Final = 1000
"""Of what an exception says: some list all that they know."""

_LISTED_MAX: Final = 3

_USAGE_ERROR: Final = 2
"""The exit code of argparse and click."""


class ProgramError(DataSetError):
    """A program is at fault; ``hint`` says what to change in it.

    It is one of data sets for those who open jobs: each node looks at its own copy, and refuses.
    """


class UnsupportedError(ProgramError):
    """A program does something that cannot be trained correctly. Skipping a round does not help."""


@contextmanager
def blamed(folder: Path, what: str, hint: str = "") -> Generator[None]:
    """Turn whatever users' code raises into a ProgramError that shows the places in its files.

    Args:
        folder: where the program's files are.
        what: what failed, for the beginning of the message.
        hint: what to do, unless the error is a ProgramError and has its own.
    """
    try:
        yield
    except ProgramError:
        raise
    except (Exception, SystemExit) as error:
        said = "".join(traceback.format_exception_only(error)).strip()
        if isinstance(error, SyntaxError) and error.filename:
            said = syntax_text(error, folder)
        if isinstance(error, ModuleNotFoundError) and error.name:
            package = error.name.partition(".")[0]  # mostly called like its module
            hint = f"install it: {sys.executable} -m pip install {package}"
        if isinstance(error, SystemExit) and error.code == _USAGE_ERROR:
            hint = "if it parses its command line, give its arguments after --: FILE -- --its args"
        lines = "".join(f"\n{line}" for line in _own_lines(error, folder))
        raise ProgramError(f"{what} failed: {_clipped(said)}{lines}", hint=hint) from error


def listing(names: Sequence[str]) -> str:
    """Return the first few names, for a message."""
    more = f" and {len(names) - _LISTED_MAX:,} more" if len(names) > _LISTED_MAX else ""
    return ", ".join(names[:_LISTED_MAX]) + more


def lacks_memory(error: BaseException | None) -> bool:
    """Tell whether an error is, or follows from, a lack of memory, be it that of a GPU."""
    while error is not None:
        # PyTorch's are runtime errors, those of GPUs with a name of their own.
        if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
            return True
        if isinstance(error, RuntimeError) and "can't allocate memory" in str(error):
            return True
        error = error.__cause__
    return False


def syntax_text(error: SyntaxError, folder: Path) -> str:
    """Return where a file is none of Python, and why."""
    name = own_name(error.filename or "", folder) or error.filename
    line = f": {error.text.strip()}" if error.text else ""
    return f"{name}, line {error.lineno}: {error.msg}{line}"


def own_name(filename: str, folder: Path) -> str | None:
    """Return the name that a user knows a file of the program by; None for other files."""
    path = Path(filename)
    return path.relative_to(folder).as_posix() if path.is_relative_to(folder) else None


def _own_lines(error: BaseException, folder: Path) -> list[str]:
    """Return the places in the program's files that led to an error, as Python shows them."""
    shown: list[str] = []
    for frame in traceback.extract_tb(error.__traceback__):
        name = own_name(frame.filename, folder)
        if name is not None:
            source = f"\n    {frame.line}" if frame.line else ""
            shown.append(f'  File "{name}", line {frame.lineno}, in {frame.name}{source}')
    return shown[-_LINES_MAX:]


def _clipped(text: str) -> str:
    return text if len(text) <= _CHARS_MAX else f"{text[:_CHARS_MAX]} ..."
