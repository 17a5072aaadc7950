"""A script's job as its user's process sees it, through the local daemon.

Losses and states are read from the state directory. If the job has passed a step whose results this
node lacks, as after a restart, the daemon is asked to fetch them from another member.

In a run that ``survives_failures``, an outage ends a wait with an error (``script_waits.py``), and
the script continues without the job.
"""

import contextlib
import enum
import math
import os
import re
import time
from collections.abc import Callable, Generator, Mapping
from functools import partial
from typing import Final, NoReturn, TypeVar

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.daemon import read_status
from greedw_cli.jobs.local_states import LocalStates
from greedw_cli.jobs.member_notices import MemberNotices
from greedw_cli.jobs.script_waits import (
    ROUTINE_WAITS,
    STATUS_TIMEOUT_S,
    LongCallClient,
    OutageTimer,
    Wait,
    cluster_outage,
    daemon_wait,
    is_routine_wait,
    result_outage,
)
from greedw_cli.scripts.interrupts import interruptible
from greedw_cli.scripts.local_worker import LocalWorker
from greedw_cli.scripts.script_clock import JobPace, ScriptClock
from greedw_cli.status_details import JobDetails, NodeDetails, unavailable_members
from greedw_cli.waiting import ROUTINE_S, WaitLine, reporting_wait
from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.control import calls
from greedw_daemon.control.calls import StepResult
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs import run_events
from greedw_daemon.runs.abandoned_jobs import UNUSED_JOB, abandon_job, is_job_abandoned
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.recovery_states import RecoveryStates
from greedw_daemon.runs.script_files import ScriptFiles, open_state
from greedw_p2p.cluster.node.status import JobStage, ModeStatus, NodeState
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.stored_model import read_model_file
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.description.old_failures import diagnose_old_reason
from greedw_p2p.description.program_settings import MODELS_DIRECTORY, ScriptSettings
from greedw_p2p.errors import Cause, CheckpointError, DaemonError, Exit, StateDirError
from greedw_p2p.ids import JobId
from greedw_p2p.plan.measured_steps import WARM_UP_ROUNDS, WINDOW_ROUNDS
from greedw_p2p.record import pack, unpack
from greedw_p2p.scripts.member.program import gradient_norm_in
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary, with_kept_steps
from greedw_p2p.scripts.recipes.step_values import GRADIENT_NORM, RowLayout
from greedw_p2p.scripts.script_process.script_errors import (
    JobLeftError,
    RunStoppedError,
    suppressing_failures,
)

_POLL_S: Final = 0.05
_STATUS_INTERVAL_S: Final = 0.5
_USUAL_WAIT_S_MAX: Final = 3.0
"""A wait of up to twice the previous step's time, and at most this long, needs no status."""

_CLEANING_INTERVAL_S: Final = 10.0
_SILENCE_S: Final = 600.0
"""Time for which optional calls are omitted after a timeout, unless the daemon answers again."""

_REPORT_AFTER_S: Final = 5.0
_LOST_AFTER_S: Final = 60.0
"""Time after which a result counts as lost if all members are connected and none has it. The time
to write and transfer a large state is added."""

_RETURN_FACTOR: Final = 1.15
"""A script whose own steps are this much slower than the worker's keeps following."""

_RETURN_MS_MIN: Final = 20_000
"""The least remaining time for which a script takes the steps back from this machine's worker."""

_RETURN_STEPS_MIN: Final = WARM_UP_ROUNDS + WINDOW_ROUNDS
"""The steps that this worker must have computed alone. A job may begin so, and then try rounds."""

ResultT = TypeVar("ResultT")


class FollowState(enum.Enum):
    """The script's relation to its job, which decides whether the training's end stops the job."""

    FOLLOWED = enum.auto()
    KEPT = enum.auto()
    """The job continues if the script ends its training early, because a restart may need it."""

    FAILED = enum.auto()
    """The job has ended before a step that the script needs."""

    LEFT = enum.auto()
    """This process has stopped the job, or has left that to the daemon."""

    LEFT_AFTER_FAILURE = enum.auto()
    """The job's failure has ended the training."""

    ABANDONED = enum.auto()
    """The script has given up waiting, although it has not failed itself. The job stays."""

    @property
    def has_failed(self) -> bool:
        """Whether the job has failed, and the script has not continued without it."""
        return self in {FollowState.FAILED, FollowState.LEFT_AFTER_FAILURE}

    @property
    def is_left(self) -> bool:
        """Whether the script takes no further step from the job."""
        return self in {FollowState.LEFT, FollowState.LEFT_AFTER_FAILURE}


class RemoteJob:
    """Implements :class:`greedw_p2p.scripts.script_process.remote_training.ScriptJob`."""

    def __init__(
        self, directory: RunDirectory, job: str, recipe_summary: RecipeSummary, program: str
    ) -> None:
        record = directory.read()
        self.recipe_summary = recipe_summary
        self.allows_local_sgd: Final = bool(record.job_options.get("fastest"))
        self._directory, self._run, self._job = directory, record.id, job
        self._survives_failures: Final = record.survives_failures
        self._client = LongCallClient(directory.state_dir, STATUS_TIMEOUT_S, starting_s=0)
        self._quick_client = ControlClient(directory.state_dir, STATUS_TIMEOUT_S, starting_s=0)
        self._silent_until_s = self._next_cleaning_s = 0.0
        self._unsent_release: calls.ReleaseStates | None = None
        offset = recipe_summary.settings.result_offset
        self._files = ScriptFiles(directory.state_dir, self._run, offset)
        self._program = directory.program_directory(program)
        """The record names only the newest program, and a later job of the run has another."""

        if record.lost_after is not None and record.lost_after < offset:
            directory.record(run_events.LostResultsSuperseded())
        self._model_file: ModelFile | None = None
        self._layout = RowLayout(recipe_summary.value_names, recipe_summary.settings.accumulate)
        self._values: tuple[int, Mapping[str, float]] | None = None
        self.notices: Final = MemberNotices()
        self._options: Final = record.job_options
        self._warnings = set[str]()
        self._wait_line: Final = WaitLine()
        self._last_step = max(recipe_summary.settings.first_step, record.resume_step)
        self._has_weights = False
        """False until the first step. Before it, a restarted script depends on the job's state."""

        self._steps_done, self._steps_taken = 0, self._last_step
        self._step_ended_s = math.inf
        self._usual_wait_s = _STATUS_INTERVAL_S
        self._has_ended = False
        """Whether the newest status has shown that the job computes no further step."""

        self._waits_for, self._missing_since_s = "", math.inf
        self._state = FollowState.FOLLOWED
        self._clock = ScriptClock()
        self._may_return = self._should_return = False
        """Whether the script takes the steps back if this machine would compute them alone."""

        self._alone_since_step: int | None = None

        self.worker = LocalWorker()
        self.return_step: int | None = None
        self.pace: Final = JobPace()

    @staticmethod
    def of_restart(directory: RunDirectory) -> "RemoteJob":
        """Return the job that a run has submitted earlier."""
        record = directory.read()
        summary = unpack(record.recipe_summary, RecipeSummary)
        job = RemoteJob(directory, record.job, summary, record.program)
        job.keep()
        return job

    @property
    def state(self) -> FollowState:
        """The script's relation to the job."""
        return self._state

    def follow(self, clock: ScriptClock, *, may_return: bool) -> None:
        """Count the waits on the script's clock. ``may_return`` lets it take the steps back."""
        self._clock = clock
        self._may_return = may_return

    def start_after(self, step: int) -> None:
        """Note that the job has started from the script's own state after a step."""
        settings = replace(self.recipe_summary.settings, first_step=step)
        self.recipe_summary = replace(self.recipe_summary, settings=settings)
        self._directory.record(run_events.SummaryRevised(pack(self.recipe_summary)))

    @property
    def is_trained(self) -> bool:
        """Whether the script has taken its last step."""
        return self._last_step == self.settings.steps and not self._state.has_failed

    @property
    def has_worker_thread(self) -> bool:
        """Whether this machine's worker is a thread of the script."""
        return self.worker.is_thread

    @property
    def unread_variables(self) -> tuple[str, ...] | None:
        """The variables that the job's steps must not read."""
        return self.recipe_summary.unread_variables

    @property
    def settings(self) -> ScriptSettings:
        """The settings with which the job was submitted. The step of a return is kept too."""
        settings = self.recipe_summary.settings
        return with_kept_steps(settings, self.return_step) if self.return_step else settings

    @interruptible
    def loss_of(self, step: int) -> float:
        """Return the loss of a step.

        Raises:
            DaemonError: the job has ended before the step, or has skipped it.
        """
        self._clock.pause()
        self.worker.admit(self._has_steps_left)
        self._has_weights = True
        loss = self._wait_for(StepResult.LOSS, step, lambda: self._read_loss(step))
        self._check_not_left()
        if not math.isfinite(loss):  # from version 0.3.0; later ones fail the job before the step
            job = self._status()
            causes = "" if job is None else "; ".join(skip.text for skip in job.skips)
            raise DaemonError(
                f"step {step:,} has failed: {causes or 'its loss is not finite'}",
                cause=diagnose_old_reason(causes).cause,
            )
        if step != self._steps_taken:
            self._time_step()
        self._last_step = self._steps_taken = step
        if time.monotonic() >= self._next_cleaning_s:
            self._next_cleaning_s = time.monotonic() + _CLEANING_INTERVAL_S
            RecoveryStates(self._files).delete_passed(step - 1)
        if self._should_return and self._confirms_return():
            self._stop_for_return(step)
        return loss

    def _time_step(self) -> None:
        now_s = time.monotonic()
        doubled_s = 2 * (now_s - self._step_ended_s)
        self._usual_wait_s = min(max(doubled_s, _STATUS_INTERVAL_S), _USUAL_WAIT_S_MAX)
        self._step_ended_s = now_s

    def _confirms_return(self) -> bool:
        """Ask again, because the job may have resumed its rounds since the last status."""
        self._should_return = False
        with contextlib.suppress(DaemonError):
            self._status()
        return self._should_return

    def _stop_for_return(self, step: int) -> None:
        """Stop the job. The script continues from its last state, which is ``step`` or later."""
        self._may_return = self._should_return = False
        with (
            self.worker.with_whole_device(),  # it may need that to finish its round
            contextlib.suppress(DaemonError),  # the job has ended, or the daemon stops it later
        ):
            self._client.send(calls.Stop(self._job, "the script continues on its own machine"))
        abandon_job(self._directory, self._job)
        with contextlib.suppress(DaemonError):
            if (job := self._status()) is not None and job.state is JobStage.STOPPED:
                self.return_step = job.steps_done

    def values_of(self, step: int) -> Mapping[str, float]:
        """Return the other values of a step whose loss has been read, as far as they are known.

        Reading the gradient norm may wait for the next round.
        """
        if not self.recipe_summary.value_names:
            return {}
        if self._values is None or self._values[0] != step:
            row = self._row_of(step)
            self._values = step, self._layout.decode(row, partial(self._gradient_norm, step))
        return self._values[1]

    @interruptible
    def wait_for_norm(self, step: int) -> None:
        """Wait for the result that has a step's gradient norm; raises DaemonError."""
        if GRADIENT_NORM in self._layout.decode(self._row_of(step), lambda: None):
            return
        is_kept = self.settings.keeps(step)
        # A script that can compute the step itself gets the norm even if the next step fails.
        may_end = is_kept or not self._may_leave

        def is_over() -> bool | None:
            self._check_not_left()
            has_state = is_kept and step in self.stored_steps()
            is_last = may_end and self._has_ended and self._steps_done <= step
            return has_state or is_last or self._files.loss_of(step + 1) is not None or None

        if is_kept:
            self._wait_for(StepResult.STATE, step, is_over)
        else:
            self._wait_for(StepResult.LOSS, step + 1, is_over, may_end=may_end)

    def _gradient_norm(self, step: int) -> float | None:
        """Return the norm of a data-parallel step, which the next row and the state have."""
        if self._files.loss_of(step + 1) is None and self.settings.keeps(step):
            try:  # the script has loaded this state, or has left the job
                return gradient_norm_in(self._local_states().open(step), step)
            except CheckpointError:
                return None
        next_status_s = time.monotonic() + _STATUS_INTERVAL_S
        is_known = self._files.loss_of(step + 1) is not None
        with contextlib.nullcontext() if is_known else self.worker.waiting():
            while self._files.loss_of(step + 1) is None:
                self.worker.admit(self._has_steps_left)
                if time.monotonic() > next_status_s:
                    if not self._is_computing(step + 1):
                        break
                    next_status_s = time.monotonic() + _STATUS_INTERVAL_S
                time.sleep(_POLL_S)
        return RowLayout.previous_norm(self._row_of(step + 1))

    def _has_steps_left(self) -> bool:
        return self._files.loss_of(self.settings.steps) is None

    def _is_computing(self, step: int) -> bool:
        """Return whether the job is about to finish a step. Any other wait is left to the loss."""
        try:
            job = self._status()
        except DaemonError:
            return False
        is_running = job is not None and job.state is JobStage.RUNNING and not job.waits_for
        return is_running and self._steps_done < step

    def _row_of(self, step: int) -> bytes | None:
        """Return a finished step's values; None if no member has them."""
        deadline_s = time.monotonic() + _LOST_AFTER_S
        while (row := self._files.values_of(step)) is None and time.monotonic() < deadline_s:
            wait = None if self._is_daemon_silent else self._fetch(StepResult.VALUES, step)
            if wait is None or (wait.outage is not None and self._survives_failures):
                return self._files.values_of(step)
            time.sleep(_POLL_S)
        return row

    def state_after(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the state after a kept step; raises DaemonError."""
        self._clock.pause()

        def read() -> Snapshot | None:
            self._check_not_left()
            return self._open_state(step)

        snapshot = self._wait_for(StepResult.STATE, step, read)
        if self._model_file is None:
            self._model_file = self._wait_for(StepResult.MODEL_FILE, step, self._read_model_file)
        self._clock.resume()
        return snapshot, self._model_file

    def stored_steps(self) -> list[int]:
        """Return the steps whose states are on this machine's disk, in order."""
        return self._local_states().steps()

    def stored_state(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return the state after one of these steps; raises CheckpointError."""
        if (model_file := self._model_file or self._read_model_file()) is None:
            raise CheckpointError(f"{script_machine()} lacks the job's model file")
        return self._local_states().open(step), model_file

    def _local_states(self) -> LocalStates:
        return LocalStates(self._directory.state_dir, self._files, self._job)

    def restart_path(self, step: int) -> str:
        """Return an unused path for the framework's state after a step."""
        return str(self._directory.restart_path(step))

    def record_resume_point(self, step: int, path: str) -> None:
        """Record the step after which a restart continues, and release the states before it."""
        point = run_events.ResumePointReached(step, os.fsencode(path), self._files.offset)
        try:
            self._directory.record_resume_point(point)
        except (OSError, StateDirError) as error:
            self._notify(f"warning: the job's earlier states stay on disk: {error}")
            return
        self.release_states(step)

    def release_states(self, step: int) -> None:
        """Let the members delete the states before a step, and those of the run's earlier jobs."""
        self._unsent_release = calls.ReleaseStates(self._run, self._files.offset + step)
        self._send_release()

    def _send_release(self) -> None:
        """Send the newest release, unless the daemon has it. The job may need its disk space."""
        if self._unsent_release is not None:
            with contextlib.suppress(DaemonError), self._optional_call():
                self._quick_client.send(self._unsent_release)
                self._unsent_release = None

    def requested_checkpoint(self, step: int) -> str:
        """Return "", because this job continues if its script is interrupted."""
        del step
        return ""

    def keep(self) -> None:
        """Let the job outlast the script's training, for a restart."""
        if self._state is FollowState.FOLLOWED:
            self._state = FollowState.KEPT

    def stop(self) -> None:
        """Like ``end``, but also for a job that was kept for a restart."""
        if self._state is FollowState.KEPT:
            self._state = FollowState.FOLLOWED
        self.end()

    def leave(self) -> None:
        """Stop the job. The script continues without it, so the job's failure is not the run's."""
        if self._state.has_failed:
            self._state = FollowState.LEFT if self._state.is_left else FollowState.FOLLOWED
        self.stop()

    def end(self) -> None:
        """Stop the job if the script has ended its training early."""
        self._clock.pause()
        try:
            self._stop_early()
            if self._state is not FollowState.KEPT or self.is_trained:
                self.worker.finish()
        finally:
            self.worker.close()
        self._clock.resume()

    @property
    def followed_steps(self) -> tuple[str, int]:
        """The job's id, and the number of steps that the script has taken from it."""
        return self._job, self._steps_taken - self.settings.first_step

    def _stop_early(self) -> None:
        if self.is_trained or self._state not in {FollowState.FOLLOWED, FollowState.FAILED}:
            return
        self._last_step = self.settings.steps
        self._note_left()
        with (
            contextlib.nullcontext() if self.worker.is_thread else DEVICE_TURN.released(),
            self.worker.waiting(),
            suppressing_failures(),  # the job has ended, or the daemon stops it later
            reporting_wait(lambda: "the job must finish its current round", is_routine=True),
            self._optional_call(),
        ):
            self._client.send(calls.Stop(self._job, UNUSED_JOB))
        abandon_job(self._directory, self._job)

    def close(self) -> None:
        """End the job, because the script has ended."""
        self.stop()
        with contextlib.suppress(DaemonError):
            if (job := self._status()) is not None:
                self.notices.print_warnings(job)
                if not self._state.is_left:  # the script may have trained alone since then
                    self.notices.print_mode(job)

    def _read_model_file(self) -> ModelFile | None:
        """Return the model file of any job of this program, which no other run has."""
        program = self._program or self._directory.program_directory()
        paths = () if program is None else program.glob(f"{MODELS_DIRECTORY}/*")
        return next(filter(None, map(read_model_file, paths)), None)

    def _read_loss(self, step: int) -> float | None:
        self._check_not_left()
        return self._files.loss_of(step)

    def _note_left(self) -> None:
        self._state = FollowState.LEFT_AFTER_FAILURE if self._state.has_failed else FollowState.LEFT

    def _abandon(self) -> None:
        self._state = FollowState.ABANDONED

    def _check_not_left(self) -> None:
        if self._state.is_left:
            raise JobLeftError

    def _open_state(self, step: int) -> Snapshot | None:
        path = self._files.state_path(step)
        try:
            snapshot = open_state(path)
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

    def _wait_for(
        self,
        subject: StepResult,
        step: int,
        read: Callable[[], ResultT | None],
        *,
        may_end: bool = False,
    ) -> ResultT:
        """Wait until ``read`` returns a result of a step, and explain a long wait.

        With ``may_end``, a job that ends before the step is no error, and ``read`` must notice it.
        """
        started_s, self._missing_since_s = time.monotonic(), math.inf
        next_status_s = started_s + (self._usual_wait_s if step > self._steps_done else 0)
        self.notices.poll(self._status)
        outages = OutageTimer()
        found = read()
        turn = self.worker.waiting() if found is None else contextlib.nullcontext()
        with contextlib.closing(self._wait_line), turn:
            while found is None and (found := read()) is None:
                self.worker.admit(self._has_steps_left)
                self.notices.poll(self._status)
                if time.monotonic() < next_status_s:
                    time.sleep(_POLL_S)
                    continue
                wait = self._obtain(subject, step, may_end=may_end)
                if (found := read()) is not None:
                    break
                if self._may_leave and (error := outages.observe(wait.outage)) is not None:
                    self._leave_after_outage(error)
                self._show_wait(wait, time.monotonic() - started_s)
                next_status_s = time.monotonic() + _STATUS_INTERVAL_S
        self._report_wait("")
        self._warnings.clear()
        return found

    def _show_wait(self, wait: Wait, waited_s: float) -> None:
        if waited_s <= _REPORT_AFTER_S:
            return
        self._report_wait(wait.text if wait.is_local else "")
        if wait.text in ROUTINE_WAITS and waited_s < ROUTINE_S:
            self._wait_line.close()
        else:
            self._wait_line.show(f"Waiting for {wait.text} ...", is_routine=wait.is_routine)

    @property
    def _may_leave(self) -> bool:
        return self._survives_failures and self._has_weights

    def _leave_after_outage(self, error: DaemonError) -> NoReturn:
        self._note_left()
        abandon_job(self._directory, self._job)
        self._report_wait("")
        raise error

    def _obtain(self, subject: StepResult, step: int, *, may_end: bool) -> Wait:
        """Fetch a result that the job has passed, or else return what it waits for.

        Raises:
            DaemonError: the result will never come.
        """
        missing_since_s, self._missing_since_s = self._missing_since_s, math.inf
        self._silent_until_s = 0.0
        try:
            node = self._node_status()
        except DaemonError as error:
            return daemon_wait(error, self._quick_client)
        if not node.has_cluster:
            if not self._may_leave:
                self._abandon()
            raise DaemonError(
                f"{script_machine()} has left the cluster", hint="greedw up TOKEN joins it again"
            )
        self._send_release()
        job = self._job_in(node)
        if job is not None and job.state is not JobStage.INTERRUPTED and job.steps_done < step:
            if may_end and self._has_ended:
                return Wait("")
            wait = self._wait_of_job(job, node, step)
            return wait._replace(outage=cluster_outage(node, job))
        result = f"the {subject} of step {step:,}"
        wait = self._fetch(subject, step) or self._wait_of_result(node, result, missing_since_s)
        outage = wait.outage or cluster_outage(node, None) or result_outage(node, wait)
        return wait._replace(outage=outage)

    def _wait_of_result(self, node: NodeDetails, result: str, missing_since_s: float) -> Wait:
        absent = [m.name for m in unavailable_members(node.members) if m.name != node.name]
        if absent or node.state is not NodeState.MEMBER:
            return Wait(
                f"{formatting.listing(absent or ['the cluster'])}, which may have {result}",
                is_local=True,
            )
        self._missing_since_s = min(missing_since_s, time.monotonic())
        missing_s = time.monotonic() - self._missing_since_s
        if missing_s > _LOST_AFTER_S + node.transfer_allowance_s and not self._may_leave:
            self._give_up(result)
        return Wait(f"{result}, which no machine has stored yet", is_local=True, is_routine=True)

    def _wait_of_job(self, job: JobDetails, node: NodeDetails, step: int) -> Wait:
        if job.state.has_ended:
            self._report_wait("")
            self._check_not_left()
            reason = f": {job.reason}" if job.reason else ""
            outcome = f"is {job.state} before step {step:,}"
            if job.state is JobStage.FAILED:  # the reason names the step
                outcome = "has failed"
            is_own_stop = self._may_leave and is_job_abandoned(self._directory, job.id)
            if job.state is JobStage.STOPPED and not is_own_stop:
                with contextlib.suppress(OSError):  # the run then counts as interrupted
                    self._directory.set_stopped(is_stopped=True)
                raise RunStoppedError(f"the job {job.id} {outcome}{reason}")
            if self._state is not FollowState.ABANDONED:
                self._state = FollowState.FAILED
            text = f"the job {job.id} {outcome}{reason}"
            hint = ""
            if self._may_leave:  # the text becomes part of a sentence, so it omits a traceback
                lines = (line for line in reason.splitlines() if line[:1].strip())
                text = f"its job {outcome}{'. '.join(lines)}"
                hint = "greedw jobs has the details"
            raise DaemonError(text, hint=hint, cause=Cause.named(job.cause), subject=job.subject)
        if (run := node.run_named(self._run)) is not None and run.waits_for:
            return Wait(run.waits_for, is_routine=is_routine_wait(node, job))
        return Wait(
            ROUTINE_WAITS[job.mode is not None and bool(job.mode.solo_trainer)], is_routine=True
        )

    def _fetch(self, subject: StepResult, step: int) -> Wait | None:
        """Let the daemon fetch a result. Return None if no connected member has it."""
        call = calls.FetchStepResult(self._run, step, subject, self._files.offset)
        try:
            with reporting_wait(
                lambda: f"{script_machine()} is fetching the {subject} of step {step:,}",
                is_routine=True,
            ):
                response = self._client.send(call)
        except DaemonError as error:
            return daemon_wait(error, self._quick_client)
        if response.failures:
            return None
        return Wait(response.waits_for or f"an intact copy of the {subject}", is_local=True)

    def _give_up(self, result: str) -> NoReturn:
        self._abandon()
        step = self._directory.read().resume_step
        self._directory.record(run_events.ResultsLost(self._job, self._files.offset))
        raise DaemonError(
            f"no machine has {result}",
            hint=f"If a machine that is switched off has it, start that machine and attach again. "
            f"To compute the steps after {step:,} again: greedw resume {self._run}",
        )

    def _status(self) -> JobDetails | None:
        """Return the job's status, or None if the daemon does not know it; raises DaemonError."""
        return self._job_in(self._node_status())

    def _node_status(self) -> NodeDetails:
        with self._optional_call():
            return read_status(self._quick_client)

    @property
    def _is_daemon_silent(self) -> bool:
        return self._survives_failures and time.monotonic() < self._silent_until_s

    @contextlib.contextmanager
    def _optional_call(self) -> Generator[None]:
        """Fail at once after a recent timeout, or a hanging daemon would delay every step."""
        if self._is_daemon_silent:
            raise DaemonError("the daemon does not answer", exit_code=Exit.UNREACHABLE)
        try:
            yield
        except DaemonError as error:
            if error.exit_code == Exit.UNREACHABLE:
                self._silent_until_s = time.monotonic() + _SILENCE_S
            raise

    def _job_in(self, known: NodeDetails) -> JobDetails | None:
        """Return the run's newest job. Another machine may have resumed the run."""
        job = known.continuation_of(self._job)
        self._job = self._job if job is None else job.id
        self._steps_done = self.settings.steps if job is None else job.steps_done
        self._has_ended = (
            job is not None and job.state.has_ended and job.state is not JobStage.INTERRUPTED
        )
        absent = unavailable_members(known.members)
        present = {one.name for one in known.members if one not in absent}
        if self._options.get("together"):
            without = self._options.get("without") or ()
            exclusion = Exclusion(tuple(without), self._options.get("named", ()))
            left_out = (one.name for one in known.members if one.id in exclusion)
            self.notices.expected = present.difference(without, left_out)
        mode = job.mode if job is not None and job.state is JobStage.RUNNING else None
        self.pace.observe(known.name, present, mode)
        self._should_return = self._is_better_alone(job, mode, known.name)
        return job

    def _is_better_alone(self, job: JobDetails | None, mode: ModeStatus | None, me: str) -> bool:
        """Return whether the job has left its steps to this machine for long enough."""
        # A job also trains alone for a trial.
        if job is None or mode is None or mode.solo_trainer != me or mode.active_ms < mode.solo_ms:
            self._alone_since_step = None
            return False
        if self._alone_since_step is None:
            self._alone_since_step = job.steps_done
        is_settled = job.steps_done - self._alone_since_step >= _RETURN_STEPS_MIN
        is_as_fast = 1e3 * self._clock.step_s <= _RETURN_FACTOR * mode.solo_ms
        has_time = (self.settings.steps - job.steps_done) * mode.solo_ms > _RETURN_MS_MIN
        # States of local SGD lack the optimizer's.
        return self._may_return and is_settled and is_as_fast and has_time and not job.local_steps

    def _report_wait(self, waits_for: str) -> None:
        if waits_for != self._waits_for:
            self._waits_for = waits_for
            self._directory.report_wait(waits_for)

    def _notify(self, text: str) -> None:
        """Print a notice, unless only its numbers, such as a duration, have changed."""
        if (pattern := re.sub(r"\b[\d.,]*\d\b", "", text)) not in self._warnings:
            self._warnings.add(pattern)
            print_stderr(text)
