"""Errors in user programs, with hints and with tracebacks limited to the user's files."""

import os
import re
import shlex
import sys
import tomllib
import traceback
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from greedw_p2p.compute.notebook_cells import cell_at
from greedw_p2p.errors import UNSUITABLE_DEVICE, Cause, DataSetError

if TYPE_CHECKING:  # a command's unrelated processes import only the standard library
    from greedw_p2p.diagnosis import Diagnosis

_FRAMES_MAX: Final = 6
"""Maximum frames shown from the user's files, innermost last. Recursion can produce hundreds."""

_CHARS_MAX: Final = 1000
"""Maximum length of an exception's message. Some exceptions list every valid value."""

_LISTED_MAX: Final = 3

TRAINING_CALLS_HINT: Final = (
    "A job starts with transformers.Trainer, Lightning's Trainer.fit or greedw.train"
)

_ACCESS_DENIED: Final = re.compile(
    r"GatedRepoError|gated (repo|dataset)|\b40[13]:? (Client Error|Unauthorized|Forbidden)"
)
"""Matches the errors of huggingface_hub, datasets, requests, httpx and urllib."""

OUT_OF_MEMORY: Final = re.compile("out of memory|MemoryError|can't allocate memory|_ALLOC_FAILED")
"""Matches an error or an output that reports a lack of memory. PyTorch raises OutOfMemoryError only
for its own GPU allocator, and a RuntimeError for the CPU, the driver, cuBLAS and cuDNN."""

_STORED_PROGRAM: Final = re.compile(r"/[^\s'\"]*/programs/[0-9a-f]{32}/files/")
"""A machine's copy of a program's directory. Without it, an exception reads the same everywhere."""

_USAGE_ERROR: Final = 2
"""The exit code of argparse and click."""

BASE_FILE: Final = "greedw-base"
"""File in a job environment that names the interpreter whose packages the environment extends."""

_UV_FIELDS: Final = frozenset({"name", "extras", "specifier", "directory", "path", "url"})


class ProgramError(DataSetError):
    """An error in a user program. ``hint`` says what to change.

    It is a ``DataSetError`` because opening a job handles both alike: each node checks its own copy
    and rejects the job.
    """

    locations: tuple[str, ...] = ()
    """The round and the samples at which the error occurred, outermost first."""

    @property
    def problem(self) -> str:
        """The message without ``locations``."""
        return super().__str__()

    @property
    def diagnosis(self) -> "Diagnosis":
        """The diagnosis that accompanies ``problem``."""
        from greedw_p2p.diagnosis import Diagnosis  # noqa: PLC0415

        return Diagnosis.of(self, ", ".join(self.locations))

    def at(self, location: str) -> "ProgramError":
        """Return a plain ProgramError with this problem and hint, and a further outer location."""
        located = ProgramError(self.problem, hint=self.hint, cause=self.cause, subject=self.subject)
        located.locations = (location, *self.locations)
        return located

    def __str__(self) -> str:
        return ": ".join((*self.locations, self.problem))


class NeedsRanksError(ProgramError):
    """A script can train only as ranks. The script's process appends the command to ``hint``."""

    def __init__(self, message: str, *, hint: str = "", ranks: str = "all") -> None:
        super().__init__(message, hint=hint)
        self.ranks: Final = ranks


class NeedsRewriteError(ProgramError):
    """No small change lets a script use several machines, but one other machine can run it."""


class StreamingError(ProgramError):
    """A script streams its samples, so no machine can read a given one."""


class LossError(ProgramError):
    """``loss()`` failed while the program was checked, possibly because it needs a larger batch."""


class UnsupportedError(ProgramError):
    """A program does something that cannot be trained correctly. A repetition does not help."""


class AdmissionError(ProgramError):
    """A worker has other samples, weights, losses or gradients than the script. Others may not."""

    DEFAULT_CAUSE = Cause.NOT_ADMITTED


class UnsuitableDeviceError(ProgramError):
    """This machine's device cannot run a script, for example in its precision. Others may."""

    DEFAULT_CAUSE = Cause.UNSUITABLE_DEVICE

    @property
    def problem(self) -> str:
        """The message, which starts by blaming the device."""
        return f"{UNSUITABLE_DEVICE}: {super().problem}"


@contextmanager
def wrap_user_errors(
    directory: Path, operation: str, hint: str = "", *, is_location: bool = False
) -> Generator[None]:
    """Convert an exception from user code into a ProgramError with the user's frames.

    Args:
        directory: the directory of the program's files.
        operation: the operation that failed, used at the start of the message.
        hint: what to do. A ProgramError passes through with its own hint.
        is_location: whether ``operation`` names samples, which differ between machines.
    """
    try:
        yield
    except ProgramError:
        raise
    except (Exception, SystemExit) as error:
        message = "".join(traceback.format_exception_only(error)).strip()
        if isinstance(error, SyntaxError) and error.filename:
            message = format_syntax_error(error, directory)
        cause = Cause.UNSPECIFIED
        if isinstance(error, ModuleNotFoundError) and error.name:
            cause = Cause.MISSING_MODULE
            package = error.name.partition(".")[0]  # usually the same as the distribution name
            hint = f"install it: {install_command([package])}"
        if isinstance(error, SystemExit) and error.code == _USAGE_ERROR:
            hint = "if it parses its command line, give its arguments after --: FILE -- --its args"
        hint = _access_hint(error) or hint
        lines = "".join(f"\n{line}" for line in _user_frames(error, directory))
        problem = _truncate(_STORED_PROGRAM.sub("", message)) + lines
        if is_location:
            raise ProgramError(problem, hint=hint, cause=cause).at(f"{operation} failed") from error
        raise ProgramError(f"{operation} failed: {problem}", hint=hint, cause=cause) from error


def _access_hint(error: BaseException) -> str:
    """Return the remedy if a server has denied access in an error or its causes; else empty."""
    if not _ACCESS_DENIED.search("".join(traceback.format_exception(error, limit=0))):
        return ""
    if os.environ.get("HF_TOKEN"):
        return (
            "A server has denied access, although HF_TOKEN is set. Check that the token is valid, "
            "and that its account may use the model. To pass another token: --env NAME"
        )
    return (
        "A server has denied access. For a gated or private Hugging Face model, export HF_TOKEN "
        "and add --env HF_TOKEN to the command, or log in on that machine: hf auth login"
    )


def base_interpreter(python: str) -> str:
    """Return the interpreter that a job environment extends, or else ``python`` itself."""
    base_file = Path(python).parent.parent / BASE_FILE
    return os.fsdecode(base_file.read_bytes()) if base_file.is_file() else python


def install_command(requirements: Sequence[str], python: str = sys.executable) -> str:
    """Return the shell command that installs packages for an interpreter.

    Environments created by uv have no pip. Also, when uv or pipx reinstalls a tool, it removes
    packages that were not added with its own command.
    """
    python = base_interpreter(python)  # a job environment is only a cache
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
    elif not settings and any(prefix.glob("lib/*/EXTERNALLY-MANAGED")):
        command = [python, "-m", "pip", "install", "--break-system-packages", *requirements]
    elif any(prefix.glob("lib/*/site-packages/pip")):
        command = [python, "-m", "pip", "install", *requirements]
    elif any(prefix.glob("lib/*/site-packages/uv")):  # greedw's own; the shell may have none
        command = [python, "-m", "uv", "pip", "install", "--python", python, *requirements]
    elif re.search(r"^uv *=", settings, re.MULTILINE):
        command = ["uv", "pip", "install", "--python", python, *requirements]
    else:
        pip = [python, "-m", "pip"] if shares_pip or not settings else ["pip", "--python", python]
        command = [*pip, "install", *requirements]
    return shlex.join(command)


def _uv_tool_arguments(prefix: Path, added: Sequence[str]) -> list[str]:
    """Return the arguments that reinstall a uv tool with additional packages.

    ``uv tool install`` removes the packages that it is not given again. The result is empty if
    ``prefix`` is not a uv tool, or if its receipt has a setting that this function cannot
    reproduce, such as an index.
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
    """Convert a uv receipt entry to a requirement; empty if it cannot be reproduced."""
    path = entry.get("directory") or entry.get("path")
    if set(entry) - _UV_FIELDS or (path and not Path(path).exists()):
        return ""
    extras = f"[{','.join(entry['extras'])}]" if entry.get("extras") else ""
    source = path or entry.get("url")
    version = f" @ {source}" if source else entry.get("specifier", "")
    return f"{entry['name']}{extras}{version}"


def format_names(names: Sequence[str]) -> str:
    """Format up to ``_LISTED_MAX`` names for one line of a message, and count the rest."""
    more = f" and {len(names) - _LISTED_MAX:,} more" if len(names) > _LISTED_MAX else ""
    return ", ".join(map(format_name, names[:_LISTED_MAX])) + more


def format_name(name: str) -> str:
    """Keep a name on one line of a message. The console escapes the other control characters."""
    return name.replace("\n", r"\n").replace("\t", r"\t")


def shell_word(word: str) -> str:
    """Quote a word. One with control characters or invalid bytes gets the form ``$'...'``."""
    if word.isprintable():
        return shlex.quote(word)
    return f"$'{''.join(map(_escaped, word))}'"


def _escaped(character: str) -> str:
    if character.isprintable() and character not in "\\'":
        return character
    return "".join(f"\\{byte:03o}" for byte in os.fsencode(character))


@contextmanager
def explain_device_assertion() -> Generator[None]:
    """Convert a device-side assert during a program's dry runs into an UnsupportedError.

    Every later use of the device fails too, so the exception may come from greedw's own cleanup.
    """
    try:
        yield
    except (ProgramError, RuntimeError) as error:
        if "device-side assert" not in str(error):
            raise
        raise UnsupportedError(
            "the program triggered a device-side assert on the samples that were tried",
            hint="look for a label or an index that is out of range. On the CPU, PyTorch names "
            "the operation: GREEDW_DEVICE=cpu greedw check FILE",
        ) from error


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether an error or one of its causes is a CPU or GPU out-of-memory error."""
    while error is not None:
        if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
            return True
        if isinstance(error, RuntimeError) and OUT_OF_MEMORY.search(str(error)):
            return True
        error = error.__cause__
    return False


def format_syntax_error(error: SyntaxError, directory: Path) -> str:
    """Format a syntax error with its file, line and reason."""
    name = relative_name(error.filename or "", directory) or error.filename
    line = f": {error.text.strip()}" if error.text else ""
    return f"{name}, line {error.lineno}: {error.msg}{line}"


def relative_name(filename: str, directory: Path) -> str | None:
    """Return a program file's path relative to ``directory``, or None for other files."""
    path = Path(filename)
    return path.relative_to(directory).as_posix() if path.is_relative_to(directory) else None


def _user_frames(error: BaseException, directory: Path) -> list[str]:
    """Return an error's traceback frames in the program's files, in Python's format."""
    shown: list[str] = []
    for frame in traceback.extract_tb(error.__traceback__):
        name = relative_name(frame.filename, directory)
        if name is not None:
            source = f"\n    {frame.line}" if frame.line else ""
            if cell := cell_at(frame.filename, frame.lineno or 0):
                source = f" ({cell}){source}"
            shown.append(f'  File "{name}", line {frame.lineno}, in {frame.name}{source}')
    return shown[-_FRAMES_MAX:]


def _truncate(text: str) -> str:
    return text if len(text) <= _CHARS_MAX else f"{text[:_CHARS_MAX]} ..."
