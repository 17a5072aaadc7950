"""The files that the processes of a run's command share during one execution of the command.

The supervisor writes the settings, and locks them for as long as it lives. The first process with a
training call becomes the *training process*. It locks its own file, and records its outcome there.
Both are POSIX record locks, which forked processes do not inherit.

Every Python process of a command imports this module, so it uses only the standard library.
"""

import contextlib
import fcntl
import json
import os
import shutil
import tempfile
import zlib
from enum import IntFlag, auto
from pathlib import Path
from typing import Final, Literal, NamedTuple, Self

from greedw_daemon.runs.tracer_pipe import end_tracing

SCRIPT_HOOK: Final = "greedw_cli.scripts.script_process.process_hook"
"""The module that enters each Python process of a command without ranks."""

_PREFIX: Final = "execution-"
_FIELD_BYTES: Final = 8

ExecutionEvent = Literal[
    "claimed",
    "device",
    "warned",
    "unhooked",
    "failed",
    "terminated",
    "restart-requested",
    "forced",
    "undistributed",
]


class ExecutionSettings(NamedTuple):
    """The facts that a process needs at its start. Most are those of ``RunRecord``."""

    supervisor: int
    seed: int
    entry: str
    resume_step: int
    resume_path: str
    is_restart: bool
    stdin: str
    """The result of ``stdin_identity`` for the command; empty if no terminal can attach."""

    stderr: str
    variables: dict[str, int]
    """The checksum of each variable in the command's environment, which may hold secrets."""

    submitted: list[str]
    """The files that have changed since the submission. Their old contents are stored by index."""

    needs_job: bool = True
    """Whether the run's options make it an error if greedw cannot distribute the script."""

    is_check: bool = False

    def is_inherited(self, name: str) -> bool:
        """Return whether a variable of this process has the value that the command started with."""
        return name in os.environ and self.variables.get(name) == checksum_of(os.environ[name])


class TrainingOutcome(IntFlag):
    """The state of the training process at its exit; empty if it was killed."""

    EXITED = auto()
    HAS_JOB = auto()
    TRAINED = auto()
    JOB_FAILED = auto()
    INTERRUPTED = auto()
    """The run and its job stay as they are, whatever the command's exit code is."""

    ALONE = auto()
    """The script has computed its last steps itself, and no job is running."""


class CommandExecution:
    """One process's access to the shared files."""

    def __init__(self, path: Path) -> None:
        """Read the settings, whose file stays open; raises OSError."""
        self.path: Final = path
        self.settings_path: Final = path / "settings"
        self._descriptor = os.open(self.settings_path, os.O_RDWR)
        self.settings: Final = ExecutionSettings(*json.loads(self.settings_path.read_bytes()))
        self._training_path, self._training = path / "training", -1

    @classmethod
    def create(cls, run: Path, settings: ExecutionSettings, submitted: list[bytes]) -> Self:
        """Replace the files of a run's earlier execution, as the supervisor; raises OSError."""
        for earlier in run.glob(f"{_PREFIX}*"):
            shutil.rmtree(earlier, ignore_errors=True)
        path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=run)).resolve()
        (path / "settings").write_text(json.dumps(settings))
        (path / "training").write_bytes(bytes(2 * _FIELD_BYTES))  # the disk may be full later
        (path / "imports").touch()
        for index, content in enumerate(submitted):
            (path / f"submitted-{index}").write_bytes(content)
        execution = cls(path)
        fcntl.lockf(execution._descriptor, fcntl.LOCK_EX)
        return execution

    def submitted_files(self) -> dict[str, bytes]:
        """Return the submitted content of each changed file."""
        names = enumerate(self.settings.submitted)
        return {name: (self.path / f"submitted-{index}").read_bytes() for index, name in names}

    def has_ended(self) -> bool:
        """Return whether the supervisor has exited."""
        return not _is_locked(self.settings_path)

    def wait_for_end(self) -> None:
        """Block until the supervisor has exited."""
        with contextlib.suppress(FileNotFoundError), self.settings_path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH)

    def mark(self, event: ExecutionEvent) -> bool:
        """Record an event. Return whether this process is the first to do so."""
        try:
            (self.path / f"is-{event}").touch(exist_ok=False)
        except OSError as error:
            return not isinstance(error, FileExistsError)
        return True

    def is_marked(self, event: ExecutionEvent) -> bool:
        """Return whether any process has recorded an event."""
        return os.access(self.path / f"is-{event}", os.F_OK)

    def is_claimed(self) -> bool:
        """Return whether a process has made a training call, or trains without greedw."""
        return self.is_marked("claimed")

    def claim(self) -> bool:
        """Make this process the training process. Return False if there has been another."""
        if not self.mark("claimed"):
            return False
        if not self.settings.resume_step:  # otherwise the tracer ends with the overlay
            end_tracing(self.path)
        self._training = os.open(self._training_path, os.O_RDWR)
        os.pwrite(self._training, os.getpid().to_bytes(_FIELD_BYTES), 0)
        fcntl.lockf(self._training, fcntl.LOCK_EX)
        return True

    def record_outcome(self, outcome: TrainingOutcome) -> None:
        """Record the outcome of this process, which is the training process."""
        os.pwrite(self._training, outcome.to_bytes(_FIELD_BYTES), _FIELD_BYTES)

    def training_process(self) -> int | None:
        """Return the id of the training process while it runs, in any other process."""
        if not _is_locked(self._training_path):
            return None
        return int.from_bytes(self._training_path.read_bytes()[:_FIELD_BYTES])

    def outcome(self) -> TrainingOutcome | None:
        """Return the outcome of the ended training process; None if there was none."""
        content = self._training_path.read_bytes()
        was_locked = any(content[:_FIELD_BYTES])
        return TrainingOutcome(int.from_bytes(content[_FIELD_BYTES:])) if was_locked else None

    def record_imports(self, modules: tuple[str, ...]) -> None:
        """Record the newest of a process's library imports."""
        with contextlib.suppress(OSError), (self.path / "imports").open("a") as file:
            file.write(f"{modules[-1]}\n")

    def imports(self) -> tuple[str, ...]:
        """Return the library imports of all processes, in order."""
        return tuple(dict.fromkeys((self.path / "imports").read_text().split("\n")[:-1]))


def checksum_of(value: str) -> int:
    """Return the checksum of a variable's value."""
    return zlib.crc32(os.fsencode(value))


def stdin_identity() -> str:
    """Return a text that is equal in processes with the same standard input."""
    try:
        status = os.fstat(0)
    except OSError:
        return "closed"
    return f"{status.st_dev}:{status.st_ino}"


def _is_locked(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return True
    except FileNotFoundError:
        pass
    return False
