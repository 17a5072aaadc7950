"""A script's job as its user's process sees it, through the local daemon.

Losses and states are read from the state directory. If the job has passed a step whose results this
node lacks, as after a restart, the daemon is asked to fetch them from another member.
"""

import contextlib
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from greedw_cli.console import print_stderr
from greedw_cli.daemon import convert, fetch_status
from greedw_cli.jobs.job_choice import ENDED, JobList
from greedw_cli.jobs.job_text import efficiency_text
from greedw_cli.jobs.member_notices import MemberNotices
from greedw_cli.scripts.step_outcome import checked_loss
from greedw_cli.status_details import JobDetails
from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.script_results import ALL_STEPS, ScriptFiles
from greedw_daemon.programs.files import DIRECTORY as PROGRAMS_DIRECTORY
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.errors import CheckpointError, DaemonError
from greedw_p2p.ids import JobId
from greedw_p2p.jobs.programs.trained import read_model_file
from greedw_p2p.programs.model_file import ModelFile
from greedw_p2p.programs.scripts.outline import Outline
from greedw_p2p.programs.settings import MODELS_DIRECTORY, ScriptSettings
from greedw_p2p.snapshot import Snapshot

_POLL_S: Final = 0.05
_STATUS_INTERVAL_S: Final = 0.5
_CALL_TIMEOUT_S: Final = 60.0
_FETCH_TIMEOUT_S: Final = 24 * 3600.0
"""The daemon ends a transfer that makes no progress, so this limit only guards against a hang."""

_FETCH_DELAY_S: Final = 3.0
"""Time that this node gets to write the results of a committed step itself."""

_MISSING_S_MAX: Final = 600.0
"""Time after which the script gives up on results that no reachable member delivers."""

ResultT = TypeVar("ResultT")


class RemoteJob:
    """Implements :class:`greedw_p2p.programs.scripts.following.ScriptJob`."""

    def __init__(self, directory: RunDirectory, job: str, outline: Outline) -> None:
        self.outline: Final = outline
        self.allows_local_sgd: Final = directory.read().fastest
        self._directory, self._job = directory, job
        self._client = ControlClient(directory.state_dir, _CALL_TIMEOUT_S, starting_s=0)
        self._files = ScriptFiles(directory.state_dir, job)
        self._model_file: ModelFile | None = None
        self._notice, self._members = "", MemberNotices()
        self._last_step = outline.settings.first_step
        self.is_abandoned = False
        """Whether the script has given up waiting. The job then continues, for a restart."""

    @property
    def settings(self) -> ScriptSettings:
        """The settings with which the job was submitted."""
        return self.outline.settings

    def loss_of(self, step: int) -> float:
        """Return the loss of a step.

        Raises:
            DaemonError: the job has ended before the step, or has skipped it.
        """
        loss = self._wait_for("loss", step, lambda: self._read_loss(step))
        loss = checked_loss(step, loss, self._status)
        self._last_step = step
        return loss

    def state_after(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the state after a kept step; raises DaemonError."""
        snapshot = self._wait_for("state", step, lambda: self._open_state(step))
        programs = self._directory.state_dir / PROGRAMS_DIRECTORY
        if self._model_file is None:
            paths = programs.glob(f"*/{MODELS_DIRECTORY}/{self._job}")
            self._model_file = read_model_file(next(paths, None))
        if self._model_file is None:
            raise DaemonError(
                f"the model file of the job {self._job} is missing from {programs}",
                hint="free up disk space, and run the script again",
            )
        return snapshot, self._model_file

    def restart_path(self, step: int) -> str:
        """Return an unused path for the framework's state after a step."""
        return str(self._directory.restart_path(step))

    def record_resume_point(self, step: int, path: str) -> None:
        """Record the step after which a restart continues, and release the states before it."""
        self._directory.update(resume_step=step, resume_path=os.fsencode(path))
        self._directory.remove_restart_files(keep=Path(path))
        with contextlib.suppress(DaemonError):  # the next release includes this one
            self._client.call("script_release", job=self._job, step=step)

    def requested_checkpoint(self, step: int) -> str:
        """Return "", because this job continues if its script is interrupted."""
        del step
        return ""

    def end(self) -> None:
        """Stop the job if the script has ended its training early."""
        if self._last_step < self.settings.steps and not self.is_abandoned:
            self._last_step = self.settings.steps
            with contextlib.suppress(DaemonError):  # the job may have ended by itself
                self._client.call("stop", job=self._job)
                return
            with contextlib.suppress(DaemonError):
                if (job := self._status()) is None or job.state in ENDED:
                    return
            print_stderr(
                f"warning: the job may still be running. To end it: greedw stop {self._job}"
            )

    def close(self) -> None:
        """End the job, and release all its states, because the script has ended."""
        self.end()
        with contextlib.suppress(DaemonError):
            self._client.call("script_release", job=self._job, step=ALL_STEPS)
            if (job := self._status()) is not None and job.efficiency is not None:
                self._members.print_waste(job)
                print_stderr(efficiency_text(job))

    def _read_loss(self, step: int) -> float | None:
        return self._files.loss_of(step)

    def _open_state(self, step: int) -> Snapshot | None:
        path = self._files.state_path(step)
        try:
            snapshot = Snapshot(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
            snapshot.verify()
        except FileNotFoundError:
            return self._open_checkpoint(step)
        except CheckpointError as error:
            self._notify(f"warning: {path} is fetched again: {error}")
            path.unlink(missing_ok=True)
            return None
        return snapshot

    def _open_checkpoint(self, step: int) -> Snapshot | None:
        store = CheckpointStore(self._directory.state_dir)
        for stored in store.list_checkpoints(
            JobId(self._job), on_damaged=lambda _path, _error: None
        ):
            if self._has_state_after(stored, step):
                with contextlib.suppress(CheckpointError):
                    return store.open(stored)
        return None

    def _has_state_after(self, stored: StoredCheckpoint, step: int) -> bool:
        """Return whether a checkpoint is the final state, which a quorum still lacks."""
        return stored.is_provisional and step == self.settings.steps

    def _wait_for(self, subject: str, step: int, read: Callable[[], ResultT | None]) -> ResultT:
        """Wait until ``read`` returns the loss or the state of a step."""
        next_status_s, missing_since_s = time.monotonic() + _STATUS_INTERVAL_S, math.inf
        failures: list[str] | None = None
        self._members.poll(self._status)
        while (found := read()) is None:
            self._members.poll(self._status)
            time.sleep(_POLL_S)
            if (now_s := time.monotonic()) < next_status_s:
                continue
            if not self._may_be_missed(step):
                missing_since_s, failures = math.inf, None
            elif failures is not None and now_s - missing_since_s > _MISSING_S_MAX:
                self.is_abandoned = True
                reasons = "; ".join(failures) or "no member that has it is connected"
                raise DaemonError(f"the {subject} of step {step:,} cannot be fetched: {reasons}")
            elif now_s - (missing_since_s := min(missing_since_s, now_s)) > _FETCH_DELAY_S:
                failures = self._fetch(subject, step)
            next_status_s = time.monotonic() + _STATUS_INTERVAL_S
        return found

    def _may_be_missed(self, step: int) -> bool:
        """Return whether the job may have passed a step; raises DaemonError if it never will."""
        try:
            job = self._status()
        except DaemonError:
            self._notify("The daemon on this machine is not running. The script waits for it.")
            return False
        # A node that was down does not learn the end of a job if another job has followed it.
        if job is None or job.state == "interrupted" or job.steps_done >= step:
            return True
        self._check_running(job, step)
        return False

    def _fetch(self, subject: str, step: int) -> list[str]:
        client = ControlClient(self._directory.state_dir, _FETCH_TIMEOUT_S, starting_s=0)
        try:
            response = client.call("script_fetch", job=self._job, step=step, subject=subject)
        except DaemonError as error:
            return [str(error)]
        return list(response["failures"])

    def _check_running(self, job: JobDetails, step: int) -> None:
        if job.state in ENDED:
            reason = f": {job.reason}" if job.reason else ""
            raise DaemonError(f"the job {self._job} is {job.state} before step {step:,}{reason}")
        if job.state not in {"running", "preparing"}:
            self._notify(f"The job {self._job} is {job.state}.")

    def _status(self) -> JobDetails | None:
        """Return the job's status, or None if the daemon does not know it; raises DaemonError."""
        jobs = convert(fetch_status(self._client), JobList).jobs
        return next((job for job in jobs if job.id == self._job), None)

    def _notify(self, text: str) -> None:
        if text != self._notice:
            print_stderr(text)
        self._notice = text
