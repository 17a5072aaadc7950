"""The command of ``greedw run``: arguments for Python, or another program that starts Python."""

import getopt
import os
import re
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Final, Self

from greedw_cli.console import print_stderr
from greedw_cli.scripts.notebooks.script_file import write_script
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.notebook_cells import NOTEBOOK_SUFFIX
from greedw_p2p.compute.program_errors import format_name, shell_word
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.limits import COMMAND_BYTES_MAX
from greedw_p2p.sizes import format_limit

_PYTHON: Final = re.compile(r"python(3(\.\d+)?)?")
_PYTHON_OPTIONS: Final = "bBdEIOPqRsSuvxc:m:W:X:"
_ISOLATING_OPTIONS: Final = ("-E", "-I", "-S")

_PYTHON_SHEBANG: Final = re.compile(rb"#!(?:/bin/sh\n'''exec')?.*?([^\s'\"]*python[\d.]*)['\"]?\s")
"""Installers write the form with ``sh`` if the interpreter's path is long or has spaces."""

_HEAD_BYTES: Final = 4096
_SCRIPT_SUFFIXES: Final = ".py", ".sh", NOTEBOOK_SUFFIX
_SIMILARITY_MIN: Final = 0.75


@dataclass(frozen=True, slots=True)
class UserCommand:
    """A command as it was typed. ``python_arguments`` is empty if it names another program."""

    words: tuple[str, ...]
    python_arguments: tuple[str, ...]

    @classmethod
    def resolve(
        cls, words: Sequence[str], interpreter: str, *, is_environment_known: bool = True
    ) -> Self:
        """Interpret a command line. Python code runs with ``interpreter``, if that is known.

        A notebook's script is written here, so a restart does not read the notebook again.

        Raises:
            ValueError: the command cannot be run.
        """
        if not words:
            raise ValueError("name a Python file, -m MODULE or a command")
        first, *rest = words
        if _PYTHON.fullmatch(os.path.basename(first)):
            if os.sep in first and not _is_beside(first, interpreter):
                raise ValueError(
                    f"scripts run with {interpreter}, not with {first}. Omit it, use that "
                    "environment's greedw command, or make it the python setting"
                )
            arguments = rest
        elif first.startswith("-"):
            arguments = list(words)
        elif script := _python_script(first, interpreter, compares=is_environment_known):
            arguments = [script, *rest]
        else:
            return cls(tuple(words), ())
        option, target = _entry_of(arguments)
        if not option and not os.path.isfile(target):
            raise ValueError(f"{target} is not a file{_suggestion(target)}")
        if not option and target.endswith(NOTEBOOK_SUFFIX):
            script, notes = write_script(target)
            arguments[arguments.index(target)] = script
            for note in notes:
                print_stderr(f"note: {note}")
        return cls(tuple(words), tuple(arguments))

    @classmethod
    def of(cls, record: RunRecord) -> Self:
        """Return a run's command."""
        arguments = record.command if record.python_arguments is None else record.python_arguments
        return cls(tuple(map(os.fsdecode, record.command)), tuple(map(os.fsdecode, arguments)))

    @property
    def name(self) -> str:
        """The name of the file, the module or the program."""
        option, target = _entry_of(self.python_arguments or self.words)
        return "python" if option == "-c" else os.path.basename(target)

    @property
    def file(self) -> str:
        """The Python file that the user has named; empty if there is none."""
        option, target = _entry_of(self.python_arguments or self.words)
        is_named = target in self.words or target.endswith(f"{NOTEBOOK_SUFFIX}.py")
        return target if self.python_arguments and not option and is_named else ""

    def argv(self, interpreter: str) -> list[str]:
        """Return the program to start, with its arguments."""
        if self.python_arguments:
            return [interpreter, *self.python_arguments]
        first, *rest = self.words
        return [os.path.abspath(first) if os.path.isfile(first) else first, *rest]


def check_command_size(words: Sequence[str]) -> None:
    """Raise DaemonError for a command that a machine with default settings could not start."""
    if sum(len(os.fsencode(word)) + 1 for word in words) > COMMAND_BYTES_MAX:
        raise DaemonError(
            f"the command's arguments are too long; the limit is {format_limit(COMMAND_BYTES_MAX)}",
            hint="pass a directory, or a file with the list",
            exit_code=Exit.WRONG_USAGE,
        )


def start_error(subject: str, error: OSError) -> DaemonError:
    """Return the error for a script or a command that cannot be started."""
    name = f": {os.fsdecode(error.filename)}" if error.filename else ""
    return DaemonError(f"the {subject} cannot be started: {error.strerror}{name}")


def _suggestion(path: str) -> str:
    """Return a sentence that names a file with a similar name; empty if there is none."""
    directory, name = os.path.split(path)
    try:
        names = os.listdir(directory or os.curdir)
    except OSError:
        return ""
    files = [one for one in names if one != name and one.endswith(_SCRIPT_SUFFIXES)]
    similar = get_close_matches(name, files, n=1, cutoff=_SIMILARITY_MIN)
    return f". Did you mean {os.path.join(directory, similar[0])}?" if similar else ""


def _is_beside(program: str, interpreter: str) -> bool:
    """Return whether a program is in the ``bin`` directory of an interpreter's environment."""
    return Path(program).parent.resolve() == Path(interpreter).parent.resolve()


def _python_script(name: str, interpreter: str, *, compares: bool) -> str:
    """Return the path of a Python file or a console script, or "" for another program."""
    search_path = os.pathsep.join([os.path.dirname(interpreter), *os.get_exec_path()])
    if (path := name if os.path.isfile(name) else shutil.which(name, path=search_path)) is None:
        raise ValueError(f"{name} is not a file, and not a command on PATH{_suggestion(name)}")
    try:
        with open(path, "rb") as file:
            head = file.read(_HEAD_BYTES)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    if shebang := _PYTHON_SHEBANG.match(head):
        own = os.fsdecode(shebang[1])
        if compares and path != name and os.path.isabs(own) and not _is_beside(own, interpreter):
            print_stderr(
                f"note: {name} is installed for {own}, but runs with {interpreter}. "
                "That environment needs its package too"
            )
        return path
    is_program = head.startswith(b"#!") or b"\0" in head or path.endswith(".sh")
    if path.endswith((".py", NOTEBOOK_SUFFIX)) or not is_program:
        return path
    if not os.access(path, os.X_OK):
        raise ValueError(
            f"{format_name(name)} is not executable. For a shell script: greedw run bash "
            f"{shell_word(name)}"
        )
    return ""


def _entry_of(arguments: Sequence[str]) -> tuple[str, str]:
    """Return ``-m`` and the module, ``-c`` and the code, or "" and the file; raises ValueError."""
    problem = "name a Python file or -m MODULE"
    for count in range(1, len(arguments) + 1):  # the script's own options follow the entry
        try:
            options, rest = getopt.getopt(list(arguments[:count]), _PYTHON_OPTIONS)
        except getopt.GetoptError as error:
            problem = error.msg
            continue
        for option, value in options:
            if option in _ISOLATING_OPTIONS:
                raise ValueError(f"Python's option {option} would keep greedw out of the process")
            if option in {"-m", "-c"}:
                return option, value
        if rest:
            return "", rest[0]
    raise ValueError(problem)
