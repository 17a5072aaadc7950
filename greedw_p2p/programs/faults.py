"""Errors of users' programs, with their own lines and no others, and the hints for them."""

import re
import shlex
import sys
import tomllib
import traceback
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from greedw_p2p.errors import DataSetError

_LINES_MAX: Final = 6
"""Innermost places in the user's files that are shown: recursion has hundreds."""

_CHARS_MAX: Final = 1000
"""Of what an exception says: some list all that they know."""

_LISTED_MAX: Final = 3

_USAGE_ERROR: Final = 2
"""The exit code of argparse and click."""

_UV_FIELDS: Final = frozenset({"name", "extras", "specifier", "directory", "path", "url"})


class ProgramError(DataSetError):
    """A program is at fault; ``hint`` says what to change in it.

    It is one of data sets for those who open jobs: each node looks at its own copy, and refuses.
    """


class LossError(ProgramError):
    """``loss()`` has failed on the first samples, and may need more of them."""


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
            hint = f"install it: {install_command([package])}"
        if isinstance(error, SystemExit) and error.code == _USAGE_ERROR:
            hint = "if it parses its command line, give its arguments after --: FILE -- --its args"
        lines = "".join(f"\n{line}" for line in _own_lines(error, folder))
        raise ProgramError(f"{what} failed: {_clipped(said)}{lines}", hint=hint) from error


def install_command(requirements: Sequence[str], python: str = sys.executable) -> str:
    """Return the shell command that installs packages for an interpreter.

    Environments that uv has made have no pip. And uv and pipx remove a package when they reinstall
    a tool, unless it was added with their own command.
    """
    prefix = Path(python).parent.parent
    try:
        settings = (prefix / "pyvenv.cfg").read_text(errors="replace")
    except OSError:  # no virtual environment
        settings = ""
    shares_pip = re.search(r"^include-system-site-packages *= *true", settings, re.MULTILINE)
    if settings and (prefix / "pipx_metadata.json").is_file():
        command = ["pipx", "inject", prefix.name, *requirements]
    elif settings and (tool := _uv_tool_arguments(prefix, requirements)):
        command = ["uv", "tool", "install", *tool]
    elif not settings or any(prefix.glob("lib/*/site-packages/pip")):
        command = [python, "-m", "pip", "install", *requirements]
    elif re.search(r"^uv *=", settings, re.MULTILINE):
        command = ["uv", "pip", "install", "--python", python, *requirements]
    else:
        pip = [python, "-m", "pip"] if shares_pip else ["pip", "--python", python]
        command = [*pip, "install", *requirements]
    return shlex.join(command)


def _uv_tool_arguments(prefix: Path, added: Sequence[str]) -> list[str]:
    """Return the arguments that install a uv tool as before, with more packages.

    ``uv tool install`` removes the packages that it is not given again. The result is empty if this
    is no tool, or if its receipt has anything that is not repeated here, such as an index.
    """
    try:
        receipt = tomllib.loads((prefix / "uv-receipt.toml").read_text())["tool"]
        tool, *others = map(_uv_requirement, receipt["requirements"])
    except (OSError, ValueError, KeyError):
        return []
    if not all((tool, *others)) or set(receipt) - {"requirements", "python", "entrypoints"}:
        return []
    python = ["--python", receipt["python"]] if "python" in receipt else []
    return [*python, *(word for each in (*others, *added) for word in ("--with", each)), tool]


def _uv_requirement(entry: dict[str, Any]) -> str:
    """Return an entry of a uv receipt as a requirement; empty if it cannot be repeated."""
    path = entry.get("directory") or entry.get("path")
    if set(entry) - _UV_FIELDS or (path and not Path(path).exists()):
        return ""
    extras = f"[{','.join(entry['extras'])}]" if entry.get("extras") else ""
    source = path or entry.get("url")
    version = f" @ {source}" if source else entry.get("specifier", "")
    return f"{entry['name']}{extras}{version}"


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
