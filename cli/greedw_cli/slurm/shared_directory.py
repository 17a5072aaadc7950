"""The directory ``.greedw-slurm-JOB.RESTARTS.STEP`` in the working directory, which all nodes see.

It holds the cluster's token while the first task runs. It is also a ``RunDirectory``, with the
record of the newest checkpoint and the output that the script printed after a preemption. A later
step takes over that run by renaming the directory, which only one step can do.
"""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.console import print_stderr
from greedw_cli.slurm.allocation import Task
from greedw_daemon.checkpoints.export import atomic_write
from greedw_daemon.runs.directory import CHECKPOINT_PREFIX, RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.errors import DaemonError, MalformedMessageError

_PREFIX: Final = ".greedw-slurm-"
_NAME: Final = re.compile(rf"{re.escape(_PREFIX)}(?P<job>\d+)\.(?P<restarts>\d+)\.(?P<step>\d+)")
_TOKEN: Final = "token"  # noqa: S105 - a file name
_PLACEMENT_VARIABLE: Final = re.compile(rb"SLURM(?!_ARRAY_TASK_ID)\w+|MASTER_(ADDR|PORT)")
"""Variables that may differ between two attempts at the same run."""

_SQUEUE_TIMEOUT_S: Final = 120.0


class SharedDirectory(RunDirectory):
    """The directory of one step."""

    def __init__(self, task: Task) -> None:
        super().__init__(Path.cwd() / f"{_PREFIX}{task.job}.{task.restarts}.{task.step}")
        self._task = task

    def claim(self, record: RunRecord, *, resume: bool) -> RunRecord:
        """Create the directory, or take over an earlier attempt's. Return the run's record.

        An attempt belongs to the same job, unless ``resume`` is set.

        Raises:
            GreedwError: the directory cannot be created.
        """
        record = msgspec.structs.replace(record, shared=os.fsencode(self.path))
        try:
            for path, saved in self._earlier_attempts(record, resume=resume):
                with contextlib.suppress(FileNotFoundError):  # another step was faster
                    (path / _TOKEN).unlink(missing_ok=True)
                    path.rename(self.path)
                    return self._resumed(record, saved)
            self.path.mkdir(mode=0o700)
        except OSError as error:
            raise DaemonError(
                f"{self.path} cannot be created: {error.strerror}",
                hint="delete it, unless its job is still running"
                if isinstance(error, FileExistsError)
                else "run the job in a writable directory that all its nodes share",
            ) from error
        self.write(record)
        return record

    def publish_token(self, token: str) -> None:
        """Write the token for the other tasks; raises CheckpointError."""
        with atomic_write(self.path / _TOKEN) as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(token.encode())

    def read_token(self) -> str | None:
        """Return the token; None before the first task has written it, and after its end."""
        with contextlib.suppress(OSError):
            # Opening a directory makes an NFS client discard its cached lookups.
            for directory in (self.path.parent, self.path):
                os.scandir(directory).close()
            if _is_own(self.path):
                return (self.path / _TOKEN).read_text()
        return None

    def release(self, *, keeps_run: bool) -> None:
        """Delete the token, which ends the other tasks, and optionally everything else."""
        (self.path / _TOKEN).unlink(missing_ok=True)
        if not keeps_run:
            shutil.rmtree(self.path, ignore_errors=True)

    def _earlier_attempts(
        self, record: RunRecord, *, resume: bool
    ) -> Iterator[tuple[Path, RunRecord]]:
        """Yield the same run's directories: those of this job first, and then the newest."""
        found: list[tuple[bool, float, re.Match[str], RunRecord]] = []
        for path in self.path.parent.glob(f"{_PREFIX}*"):
            with contextlib.suppress(OSError, MalformedMessageError):
                name = _NAME.fullmatch(path.name)
                if name is None or not _is_own(path):
                    continue
                is_requeued = (
                    int(name["job"]) == self._task.job
                    and int(name["restarts"]) < self._task.restarts
                )
                saved = RunDirectory(path).read()
                is_same = (saved.command, saved.variables) == (record.command, record.variables)
                if is_same and (is_requeued or resume):
                    found.append((is_requeued, path.stat().st_mtime, name, saved))
        for is_requeued, _, name, saved in sorted(found, key=lambda one: one[:2], reverse=True):
            if changed := _changed_variables(saved):
                print_stderr(f"note: {name[0]} is not resumed, because {changed[0]} differs")
            elif is_requeued or self._has_ended(name["job"], name["step"]):
                yield self.path.parent / name[0], saved
            else:
                print_stderr(f"note: {name[0]} is not resumed, because its job has not ended")

    def _has_ended(self, job: str, step: str) -> bool:
        """Return whether another job, or another step of this job, has ended."""
        if int(job) == self._task.job:
            return f"{job}.{step}" not in _squeue("--steps", "--format=%i")
        if job in _squeue("--states=CG", "--format=%A"):
            raise DaemonError(
                f"the Slurm job {job} is still completing, and may be writing its checkpoint",
                hint=f"submit this job again with --dependency=afterany:{job}",
            )
        return job not in _squeue("--states=PD,R,S,CF,RQ,RH", "--format=%A")

    def _resumed(self, record: RunRecord, saved: RunRecord) -> RunRecord:
        name = os.path.basename(saved.resume_path)
        has_moved = name.startswith(CHECKPOINT_PREFIX.encode())
        return msgspec.structs.replace(
            record,
            seed=saved.seed,
            entry=saved.entry,
            recipe_summary=saved.recipe_summary,
            resume_step=saved.resume_step,
            resume_path=os.path.join(record.shared, name) if has_moved else saved.resume_path,
            exit_code=saved.exit_code,
            start_variables=saved.start_variables,
        )


def _is_own(path: Path) -> bool:
    """Return whether a path is this user's. In a common directory, another user could plant it."""
    return path.lstat().st_uid == os.getuid()


def _changed_variables(saved: RunRecord) -> list[str]:
    """Return the variables that the saved run has read, and that have another value now."""
    assigned = {one.partition(b"=")[0] for one in saved.variables if b"=" in one}
    return [
        os.fsdecode(name)
        for name, value in saved.environment.items()
        if os.environb.get(name) != value
        and name not in assigned
        and not _PLACEMENT_VARIABLE.fullmatch(name)
    ]


def _squeue(*options: str) -> list[str]:
    """Return the words that ``squeue`` prints about this user's jobs; raises DaemonError."""
    command = ["squeue", "--me", "--all", "--noheader", *options]
    environment = {n: v for n, v in os.environ.items() if not n.startswith("SQUEUE_")}
    try:
        listed = subprocess.check_output(command, env=environment, timeout=_SQUEUE_TIMEOUT_S)  # noqa: S603
    except (OSError, subprocess.SubprocessError) as error:
        raise DaemonError(
            f"--resume cannot find out which jobs have ended: {error}",
            hint="make squeue available on the compute nodes",
        ) from error
    return listed.decode().split()
