"""The record and the output of one ``greedw run``, in ``runs/`` in the state directory.

The script writes its output to files, not to the terminal, so it continues when the terminal is
closed. Its process holds a lock on the directory for as long as it runs.
"""

import contextlib
import fcntl
import os
import secrets
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Final, Self

import msgspec

from greedw_daemon.checkpoints.export import atomic_write
from greedw_p2p.errors import DaemonError, Exit, MalformedMessageError
from greedw_p2p.record import Record, pack, unpack

DIRECTORY: Final = "runs"
RUNS_KEPT: Final = 20

PREEMPTION_SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR1)
"""Signals that announce the end of a Slurm job. Slurm may send them to all its processes."""

PREEMPTED_FILE: Final = "preempted"
"""File in a run's directory that asks the script to save a checkpoint and exit."""

PREEMPTED_EXIT: Final = 128 + signal.SIGTERM

CHECKPOINT_PREFIX: Final = "greedw-step-"
"""Start of the names of the checkpoints that greedw writes to a run's shared directory."""

_RESTART_PREFIX: Final = "restart-"


class RunRecord(Record, frozen=True):
    """A command line and its progress. Paths and arguments are bytes, as they need not be UTF-8.

    ``environment`` has the variables that the script reads, for a restart from another shell.
    ``outline`` is the packed ``Outline`` that was submitted. ``resume_step`` and ``resume_path``
    are the script's newest ``ResumePoint``. ``exit_code`` is None until the script has ended.
    ``shared`` is the directory that outlasts the cluster of a Slurm job, and otherwise empty.
    """

    directory: bytes
    command: tuple[bytes, ...]
    seed: int
    extra: tuple[bytes, ...] = ()
    variables: tuple[bytes, ...] = ()
    keep_every: int = 0
    micro_batch: int | None = None
    together: bool = False
    without: tuple[str, ...] = ()
    environment: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    job: str = ""
    outline: bytes = b""
    resume_step: int = 0
    resume_path: bytes = b""
    exit_code: int | None = None
    shared: bytes = b""
    fastest: bool = False
    local_steps: int | None = None


class RunDirectory:
    """The files of one run."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.state_dir: Final = path.parent.parent
        self.outputs: Final = path / "stdout", path / "stderr"

    @classmethod
    def create(cls, state_dir: Path, record: RunRecord) -> Self:
        """Create a run's directory, and delete the oldest ones whose scripts have ended."""
        for old in cls._all(state_dir)[RUNS_KEPT - 1 :]:
            if not old.is_running():
                shutil.rmtree(old.path, ignore_errors=True)
        (state_dir / DIRECTORY).mkdir(mode=0o700, exist_ok=True)
        run = cls(Path(tempfile.mkdtemp(prefix="", dir=state_dir / DIRECTORY)).absolute())
        run.write(record)
        return run

    @classmethod
    def of_job(cls, state_dir: Path, job: str) -> Self:
        """Return the run of a job.

        Raises:
            DaemonError: no script on this machine has started the job (exit 2).
        """
        jobs: dict[str, Self] = {}
        for run in cls._all(state_dir):
            with contextlib.suppress(OSError, MalformedMessageError):
                jobs[run.read().job] = run
        if not job or job not in jobs:
            known = ", ".join(filter(None, jobs)) or "none"
            raise DaemonError(
                f"no script on this machine has started the job {job}",
                hint=f"attach on the machine where greedw run was typed. Jobs from here: {known}",
                exit_code=Exit.WRONG_USAGE,
            )
        return jobs[job]

    @classmethod
    def _all(cls, state_dir: Path) -> list[Self]:
        """Return the runs, newest first."""
        paths = sorted((state_dir / DIRECTORY).glob("*"), key=lambda path: -path.stat().st_mtime)
        return [cls(path.absolute()) for path in paths if path.is_dir()]

    def read(self) -> RunRecord:
        """Return the record."""
        return unpack((self.path / "record").read_bytes(), RunRecord)

    def write(self, record: RunRecord) -> None:
        """Replace the record."""
        with atomic_write(self.path / "record") as file:
            file.write(pack(record))

    def update(self, **fields: object) -> None:
        """Change fields of the record. Only the holder of the lock may call this."""
        self.write(msgspec.structs.replace(self.read(), **fields))

    def restart_path(self, step: int) -> Path:
        """Return an unused path for a file or directory from which the script can restart."""
        return self.path / f"{_RESTART_PREFIX}{step}-{secrets.token_hex(4)}"

    def remove_restart_files(self, keep: Path | None = None) -> None:
        """Delete the files at restart paths, except those that contain ``keep``."""
        for path in self.path.glob(f"{_RESTART_PREFIX}*"):
            if keep is None or not keep.is_relative_to(path):
                shutil.rmtree(path, ignore_errors=True)
                path.unlink(missing_ok=True)

    def lock(self) -> int | None:
        """Return a descriptor that holds the lock; None if the script is running."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return None
        return descriptor

    def is_running(self) -> bool:
        """Return whether the script's process exists."""
        if (descriptor := self.lock()) is not None:
            os.close(descriptor)
        return descriptor is None
