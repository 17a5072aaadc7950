"""The record and the output of one ``greedw run``, in ``runs/`` in the state directory.

The script writes its output to files, not to the terminal, so it continues when the terminal is
closed. Its supervisor process holds a lock on the directory for as long as the script runs. Only
the holder of that lock and its script write the record.
"""

import contextlib
import fcntl
import os
import secrets
import shutil
import signal
import tempfile
import threading
import time
from functools import reduce
from pathlib import Path
from typing import Final, Self

from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.run_events import RunEvent, SavedPoint, WaitReported, record_after
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.runs.termination import STOP_S_MAX, SUPERVISOR_EXIT_S
from greedw_daemon.store.entries import ALL_STEPS, Kind, list_entries, program_entry
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.errors import DaemonError, Exit, MalformedMessageError, StateDirError
from greedw_p2p.record import unpack

DIRECTORY: Final = "runs"
RUNS_KEPT: Final = 20
"""Older runs are deleted once they are closed, with the measurements that place later ranks."""


PREEMPTION_SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR1)
"""Signals that announce the end of a Slurm job. Slurm may send them to all its processes."""

PREEMPTED_FILE: Final = "preempted"
"""File in a run's directory that asks the script to save a checkpoint and exit."""

PREEMPTED_EXIT: Final = 128 + signal.SIGTERM

CHECKPOINT_PREFIX: Final = "greedw-step-"
"""Start of the names of the checkpoints that greedw writes to a run's shared directory."""

_RESTART_PREFIX: Final = "restart-"
_LOCK_WAIT_S: Final = 0.5
"""Time for which taking the lock is retried, because ``is_running`` also holds it briefly."""

_START_S_MAX: Final = 60.0
"""Age below which a run is not deleted: its command may not have taken the lock yet."""

_POLL_S: Final = 0.02

_UPDATING: Final = threading.Lock()
"""A script's process also updates its record in a thread."""


class RunDirectory:
    """The files of one run."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.state_dir: Final = path.parent.parent
        self.outputs: Final = path / "stdout", path / "stderr"
        self._stopped, self._process = path / "stopped", path / "process"
        self._staged: tuple[RunEvent, ...] = ()

    @classmethod
    def create(cls, state_dir: Path, record: RunRecord) -> Self:
        """Create a run's directory, and delete the oldest ones that cannot be continued.

        Raises:
            StateDirError: the directory cannot be written.
        """
        for old, _ in cls.all(state_dir)[RUNS_KEPT - 1 :]:
            with contextlib.suppress(OSError):  # another command is deleting it
                is_new = time.time() - old.path.stat().st_mtime < _START_S_MAX
                if not is_new and old.is_closed():
                    shutil.rmtree(old.path)
        try:
            (state_dir / DIRECTORY).mkdir(mode=0o700, exist_ok=True)
            run = cls(Path(tempfile.mkdtemp(prefix="", dir=state_dir / DIRECTORY)).absolute())
            if os.geteuid() == 0:  # the daemon of a system service reads the record too
                for path in (run.path.parent, run.path):
                    os.lchown(path, state_dir.stat().st_uid, -1)
        except OSError as error:
            raise StateDirError(
                f"cannot write to {state_dir / DIRECTORY}: {error.strerror}",
                hint="check its permissions and the free space; greedw clean lists what is stored",
            ) from error
        run.write(record)
        return run

    @classmethod
    def named(cls, state_dir: Path, given: str) -> Self:
        """Return the run whose id or job equals ``given``, or starts with it.

        Raises:
            DaemonError: no run on this machine matches, or several do (exit 2).
        """
        runs = [(run, record) for run, record in cls.all(state_dir) if record.id]
        found = {r.id: run for run, r in runs if given in {r.id, r.job}} or {
            r.id: run for run, r in runs if r.id.startswith(given) or r.job.startswith(given)
        }
        if len(found) > 1:  # a failed start must not make the name of a script ambiguous
            found = {r.id: run for run, r in runs if r.id in found and r.job} or found
        if not given or not found:
            known = ", ".join(record.id for _, record in runs) or "none"
            raise DaemonError(
                f"no script on this machine has the id {given}",
                hint="attach on the machine where greedw run was typed, which keeps the output of "
                f"its newest {RUNS_KEPT} runs. Runs from here: {known}",
                exit_code=Exit.WRONG_USAGE,
            )
        if len(found) > 1:
            raise DaemonError(
                f"{given!r} matches more than one run",
                hint=f"specify one of: {', '.join(found)}",
                exit_code=Exit.WRONG_USAGE,
            )
        return next(iter(found.values()))

    @classmethod
    def all(cls, state_dir: Path) -> list[tuple[Self, RunRecord]]:
        """Return the runs with readable records, newest first."""
        found: list[tuple[float, Self, RunRecord]] = []
        for path in (state_dir / DIRECTORY).glob("*"):
            with contextlib.suppress(OSError, MalformedMessageError):
                run = cls(path.absolute())
                found.append((path.stat().st_mtime, run, run.read()))
        return [(run, record) for _, run, record in sorted(found, key=lambda one: -one[0])]

    def read(self) -> RunRecord:
        """Return the record after this object's staged events."""
        staged = self._staged  # another thread may write them meanwhile
        record = unpack((self.path / "record").read_bytes(), RunRecord)
        return reduce(record_after, staged, record)

    def write(self, record: RunRecord) -> None:
        """Replace the record durably; raises StateDirError."""
        write_file(self.path / "record", record.packed())
        self._staged = ()

    def stage(self, event: RunEvent) -> None:
        """Apply an event without waiting for the disk. The next successful write stores it."""
        with _UPDATING:
            self._staged = *self._staged, event

    def record_when_possible(self, event: RunEvent) -> None:
        """Like ``record``, but the event stays staged if the disk is full."""
        self.stage(event)
        with contextlib.suppress(StateDirError):
            self.record()

    def record(self, *events: RunEvent) -> None:
        """Apply events in one durable write. This needs the lock; raises StateDirError."""
        with _UPDATING:
            before = self.read()
            after = reduce(record_after, events, before)
            if self._staged or after is not before:
                self.write(after)

    def program_directory(self, program: str = "") -> Path | None:
        """Return the store's directory of a program, or of the recorded one; None if unknown."""
        record = self.read()
        if digest := program or record.program:
            return self.state_dir / program_entry(bytes.fromhex(digest))
        models = (self.state_dir / entry for entry in list_entries(self.state_dir, Kind.MODEL))
        return next((path.parents[1] for path in models if path.name == record.id), None)

    def report_wait(self, waits_for: str) -> None:
        """Record what the script waits for, if the disk allows it."""
        with contextlib.suppress(StateDirError):
            self.record(WaitReported(waits_for))

    def state(self) -> RunState:
        """Return the state of the script, as in ``RunSummary``."""
        if self.is_running():
            return RunState.RUNNING
        if (code := self.read().exit_code) is not None:
            return RunState.FAILED if code else RunState.FINISHED
        return RunState.STOPPED if self.is_stopped else RunState.INTERRUPTED

    def is_closed(self) -> bool:
        """Return whether the script has ended and cannot be continued."""
        if self.is_running():
            return False
        record = self.read()
        if record.is_check or not (record.job or record.request):
            return True
        if record.exit_code is not None and not record.has_failed:
            return True
        return ScriptFiles(self.state_dir, record.id).released_step() >= ALL_STEPS

    def restart_path(self, step: int) -> Path:
        """Return an unused path for a file or directory from which the script can restart."""
        return self.path / f"{_RESTART_PREFIX}{step}-{secrets.token_hex(4)}"

    def record_resume_point(self, point: SavedPoint) -> None:
        """Record durably from where a restart continues; raises OSError and StateDirError."""
        file = Path(os.fsdecode(point.path))
        for written in (file, *file.rglob("*")) if file.is_relative_to(self.path) else ():
            descriptor = os.open(written, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        self.record(point)
        self.remove_restart_files(keep=file)

    def remove_restart_files(self, keep: Path | None = None) -> None:
        """Delete the files at restart paths, except ``keep`` and then also ``own_points``."""
        kept = (
            []
            if keep is None
            else [keep, *(Path(os.fsdecode(p)) for _, p in self.read().own_points)]
        )
        for path in self.path.glob(f"{_RESTART_PREFIX}*"):
            if not any(one.is_relative_to(path) for one in kept):
                shutil.rmtree(path, ignore_errors=True)
                path.unlink(missing_ok=True)

    def lock(self) -> int | None:
        """Return a descriptor that holds the lock; None if the script is running."""
        deadline_s = time.monotonic() + _LOCK_WAIT_S
        while (descriptor := self._try_lock(fcntl.LOCK_EX)) is None:
            if time.monotonic() > deadline_s:
                return None
            time.sleep(_POLL_S)
        self._process.unlink(missing_ok=True)
        return descriptor

    def is_running(self) -> bool:
        """Return whether the script's process exists."""
        if (descriptor := self._try_lock(fcntl.LOCK_SH)) is not None:
            os.close(descriptor)
        return descriptor is None

    def running_process(self) -> int | None:
        """Return the process that holds the lock, unless it is just starting or exiting."""
        try:
            return int(self._process.readlink().name) if self.is_running() else None
        except (OSError, ValueError):
            return None

    def record_process(self, process: int) -> None:
        """Record the process that holds the lock, for ``stop``."""
        self._process.unlink(missing_ok=True)
        self._process.symlink_to(str(process))  # a short link needs no free block

    @property
    def is_stopped(self) -> bool:
        """Whether the run has been stopped since its script was last started."""
        return self._stopped.exists()

    def set_stopped(self, *, is_stopped: bool) -> None:
        """Mark the run as stopped, or remove that mark."""
        if is_stopped:
            self._stopped.touch()
        else:
            self._stopped.unlink(missing_ok=True)

    def stop(self) -> None:
        """Mark the run as stopped, and end its script with the processes that it has started.

        Raises:
            DaemonError: the script is still running.
        """
        with contextlib.suppress(OSError):  # the run then counts as interrupted
            self.set_stopped(is_stopped=True)
        process, started_s = 0, time.monotonic()
        while self.is_running():
            elapsed_s = time.monotonic() - started_s
            with contextlib.suppress(OSError, ValueError):  # the process is starting or exiting
                if (holder := int(self._process.readlink().name)) != process:
                    process = holder
                    os.kill(process, signal.SIGTERM)
                    os.killpg(process, signal.SIGCONT)
                elif elapsed_s > SUPERVISOR_EXIT_S:
                    os.killpg(process, signal.SIGKILL)
            if elapsed_s > STOP_S_MAX:
                raise DaemonError(
                    f"the script of {self.read().id} has not ended",
                    hint=f"as its user, end the process whose command line has {self.path}",
                )
            time.sleep(_POLL_S)

    def _try_lock(self, mode: int) -> int | None:
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return None
        return descriptor
