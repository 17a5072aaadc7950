"""The daemon's side of one training call's jobs, and their entries in the run's record.

``job_starts.py`` decides which job starts, and when. The script waits for a submitted job if an
option asks for the cluster's way of computing, under Slurm, and if another run uses its device. In
the last case, a pending job replaces the queued one when the device is free, if the script is still
alive.
"""

import os
import signal
import time
from collections.abc import Callable, Container, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.sample_shares import mean_step_samples
from greedw_cli.scripts.followed_job import RemoteJob
from greedw_cli.scripts.script_clock import ForecastCorrection, OtherLoad, ScriptClock
from greedw_cli.scripts.script_process.final_weights import describe_training, store_weights
from greedw_cli.scripts.script_process.pending_job import RemotePendingJob
from greedw_cli.scripts.script_process.pending_notices import PendingNotices
from greedw_cli.scripts.script_process.preemption import PreemptibleJob
from greedw_cli.scripts.script_process.submission import (
    ScriptSubmission,
    batch_of,
    print_choice_note,
)
from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.jobs.pending.records import PendingUpdate, SavedState
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.jobs.resumption import new_job_id
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import PREEMPTION_SIGNALS, RunDirectory
from greedw_daemon.runs.run_output import store_alone_reason
from greedw_p2p.cluster.log.hand_over import LOADING_US
from greedw_p2p.cluster.log.history import OwnSteps
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.pytorch.tensors import is_lazy
from greedw_p2p.description.program_settings import OWN_STATE, REFERENCE_BYTES_MAX
from greedw_p2p.errors import StateDirError
from greedw_p2p.ids import JobId
from greedw_p2p.record import pack
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary, with_kept_steps
from greedw_p2p.scripts.restart.own_states import expected_bytes
from greedw_p2p.scripts.script_process.alone_reasons import UNSENT
from greedw_p2p.scripts.script_process.failures import JOB_MAY_STAY, warning_on_failure
from greedw_p2p.scripts.script_process.script_job import PendingJob
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects

_ASSUMED_START_S: Final = 60.0
_START_S_MAX: Final = 300.0
"""A longer start has waited in the queue."""

_OFFER_FACTOR: Final = 10
"""An offer counts as this multiple of the script's time for it, because it may be in vain."""


@dataclass(slots=True)
class OwnWork:
    """The steps that the script has computed in one training call, and their mean size."""

    steps: int = 0
    step_samples: float = 0.0
    """0 if this process has offered no job for the training."""


@dataclass(slots=True)
class RunJobs:
    """What the training calls of one process share."""

    directory: RunDirectory
    clock: ScriptClock
    submission: Callable[[], ScriptSubmission] | None
    """None if the script's files have changed since its start, so that no job can be submitted."""

    trained_before: Container[int]
    """The ids of the parameters that earlier trainings have changed."""

    jobs: list[RemoteJob] = field(default_factory=list[RemoteJob])
    replaced: set[str] = field(default_factory=set[str])
    """The queued jobs that have been stopped before their start, and therefore have no times."""

    trained: set[int] = field(default_factory=set[int])
    """The ids of the parameters that were unfrozen in any job, or have changed while frozen."""

    start_s: float = _ASSUMED_START_S
    is_terminated: bool = False
    has_had_job: bool = False
    """Whether the run's id and its first result numbers are in use."""

    is_trained_alone: bool | None = None
    """Whether the script has taken its last step itself; None while it follows a job."""

    alone_reason: str = ""
    """The newest reason for the script's own steps, with its remedy."""

    own_work: list[OwnWork] = field(default_factory=list[OwnWork])
    other_load: OtherLoad = field(default_factory=OtherLoad)


def changes_path(directory: RunDirectory, result_offset: int) -> Path:
    """Return the file with the changes from which a job has started, for a restart."""
    return directory.path / f"changes-{result_offset}"


class TrainingCall:
    """Implements :class:`greedw_p2p.scripts.script_process.script_job.ScriptRun`."""

    is_check = False
    _pending_type = RemotePendingJob

    def __init__(self, run: RunJobs, *, is_restartable: bool) -> None:
        """Only a script's first training call ``is_restartable`` from a resume point."""
        self._run, self._directory, self._is_restartable = run, run.directory, is_restartable
        self.prefers_own_steps: Final = run.directory.read().prefers_own_steps
        self.survives_failures: Final = run.directory.read().survives_failures
        self.trained_before: Final = run.trained_before
        self.ignores_checks: Final = run.directory.read().ignores_checks
        self.allows_jobs: Final = run.submission is not None
        self.changed_frozen: Callable[[], set[int]] = set
        self._job: RemoteJob | None = None
        """The newest started job, while a restart may need its states."""

        self._own_work: Final = OwnWork()
        run.own_work.append(self._own_work)
        self._is_announced = False
        self._notices: Final = PendingNotices(run.directory.read())
        self._submitted = self._forecast_us = 0
        self._offered: RemotePendingJob | None = None
        self._program = run.directory.read().program if is_restartable else ""
        """The files of the newest job that is known to be stored."""

        self._further_contents: run_events.JobContents | None = None
        """The contents of a further job, which are recorded with its first resume point."""

    def adopt(self, job: RemoteJob) -> None:
        """Follow a job."""
        self._job = job
        self._run.other_load.interrupt()
        job.follow(self._run.clock, may_return=self.prefers_own_steps)
        self._is_announced = True
        if len(self._run.jobs) == len(self._run.replaced):
            self._run.clock.note_first_job()
        self._run.jobs.append(job)
        self.explain_alone("")
        self._run.has_had_job, self._run.is_trained_alone = True, None

    # -- the start of a job ------------------------------------------------------------------------

    @contextmanager
    def starting_job(self) -> Generator[None]:
        """Return a context whose time is greedw's, and predicts that of a further start."""
        clock = self._run.clock
        started_s = time.monotonic() - clock.queued_s
        submitted = self._submitted
        with clock.excluding():
            yield
        elapsed_s = time.monotonic() - clock.queued_s - started_s
        if self._submitted > submitted:
            self._run.start_s = min(elapsed_s, _START_S_MAX)
        else:
            self._run.start_s = max(_OFFER_FACTOR * elapsed_s, LOADING_US / 1e6)

    def submit(self, recipe: Recipe, summary: RecipeSummary, changes: bytes) -> RemoteJob:
        """Start or queue a job at the recipe's first step; raises GreedwError."""
        summary = self._numbered(recipe, summary)
        directory, settings, is_further = self._directory, summary.settings, self._is_further
        before = directory.read()
        name, program = "", before.program
        limit = None
        if is_further or not 0 < before.resume_step == settings.steps:
            reply, program = self._submission().submit(recipe, summary, changes)
            self._own_work.step_samples = mean_step_samples(settings, recipe.orders.samples)
            name = reply.job
            limit = reply.step_limit
            self._notices.print_step_limit(reply)
        self._program = program
        contents = restart_contents = run_events.JobContents(pack(summary), program)
        if is_further:  # a restart still needs the results of the job with the resume point
            restart_contents = run_events.JobContents(before.recipe_summary, before.program)
        followed = run_events.SubmissionFollowed(name, restart_contents, self._is_restartable)
        directory.record_when_possible(followed)
        is_preemptible = before.shared and self._is_restartable
        self.adopt(
            job := PreemptibleJob(directory, name, summary, program, recipe)
            if is_preemptible
            else RemoteJob(directory, name, summary, program)
        )
        job.notices.step_limit = limit
        if isinstance(job, PreemptibleJob):
            job.changed_parameters = self._changed_parameters
        if is_further and self._is_restartable and not before.shared:
            write_file(changes_path(directory, settings.result_offset), changes)
            self._further_contents = contents
        if self._submitted and settings.first_step:
            print_stderr(f"The job continues the training after step {settings.first_step:,}.")
        self._submitted += 1
        return job

    def reserve(self, recipe: Recipe, replaces: JobId | None = None) -> RemotePendingJob:
        """Ask for a pending job's place in the queue."""
        record, settings = self._directory.read(), recipe.settings
        sized = (one for one in recipe.model.parameters() if not is_lazy(one))
        update = PendingUpdate(
            new_job_id(record.id.rpartition("-")[0]) if self._is_further else record.id,
            record.id,
            tuple(record.job_options.get("without") or ()),
            expected_bytes(recipe),
            steps_done=settings.first_step,
            replaces=replaces,
            named=record.named,
            takes_turns=DEVICE_TURN.is_claimed,
            device=DEVICE_TURN.identity,
            device_bytes=sum(one.numel() * one.element_size() for one in sized if not one.is_cpu),
        )
        return self._pending_type(self._directory, update, settings.steps, self._notices)

    def replace_queued(self, recipe: Recipe) -> RemotePendingJob | None:
        """Wait for the device, and reserve the submitted job's place; None if that job stays."""
        assert self._job is not None, "a job has been submitted"
        name = JobId(self._directory.read().job)
        queued_s = time.monotonic()
        pending = self.reserve(recipe, replaces=name)
        with ExitStack() as unless_replaced:
            unless_replaced.callback(pending.withdraw)
            with DEVICE_TURN.released():
                if not pending.wait_in_queue():
                    return None
                self._job.end()
            self._run.replaced.add(name)
            self._run.clock.add_queued(time.monotonic() - queued_s)
            if self._is_restartable:
                self._directory.record_when_possible(run_events.SubmissionWithdrawn())
            unless_replaced.pop_all()
        self._is_announced = False
        return pending

    def offer(
        self,
        pending: PendingJob,
        recipe: Recipe,
        summary: RecipeSummary,
        changes: bytes,
        *,
        waits: bool = False,
    ) -> None:
        """Let the members load a reserved job; raises GreedwError."""
        assert isinstance(pending, RemotePendingJob)
        summary = self._numbered(recipe, summary)
        directory, settings = self._directory, summary.settings
        if not self._is_further:
            directory.stage(
                run_events.FirstJobOffered(pending.id, pack(summary), settings.first_step)
            )
        elif self._is_restartable:
            write_file(changes_path(directory, settings.result_offset), changes)
        measured_us = next((job.pace.step_us for job in reversed(self._run.jobs)), 0)
        error_us = max(measured_us - self._forecast_us, 0) if self._forecast_us else 0
        slow_jobs = sum(job.return_step is not None for job in self._run.jobs)
        pending.correction = ForecastCorrection(error_us, slow_jobs)
        self._begin_own_steps(recipe)
        self._announce(pending, recipe, waits=waits)
        pending.offer(self._submission().draft(recipe, summary, changes), summary, waits=waits)
        if not summary.is_examined:
            self._submission().record_files()
        if self._offered is not None:
            self._program = self._offered.program or self._program
            self._offered.is_replaced = True
        self._offered = pending

    def postpone(self, pending: PendingJob, recipe: Recipe, summary: RecipeSummary) -> None:
        """Record that a reserved job is offered only after the first step; raises GreedwError."""
        assert isinstance(pending, RemotePendingJob)
        self._stage_run_without_job(recipe, summary)
        self._begin_own_steps(recipe)
        self._announce(pending, recipe, waits=False)

    def begin_alone(self, recipe: Recipe, summary: RecipeSummary) -> None:
        """Record that the script takes its first step without any job."""
        if not self.prefers_own_steps:
            self._run.has_had_job = True  # the failed submission may have used the run's id
            return
        self._stage_run_without_job(recipe, summary)
        if self._is_restartable:
            self._directory.stage(run_events.SubmissionWithdrawn())
        self._begin_own_steps(recipe)

    def complete_offer(self, pending: PendingJob, summary: RecipeSummary) -> bool:
        """Send an examination's result. Return False if the job must be offered again."""
        assert isinstance(pending, RemotePendingJob)
        summary = msgspec.structs.replace(summary, settings=pending.settings)
        if len(summary.reference()) > REFERENCE_BYTES_MAX:
            return False
        if self._directory.read().own_job == pending.id:  # members may start the job from now on
            self._directory.record(run_events.SummaryRevised(pack(summary)))
        pending.complete(summary, self._submission().recorded_use())
        return True

    def hand_over(
        self,
        pending: PendingJob,
        step: int | None,
        path: str | None,
        share: Callable[[], SharedObjects],
    ) -> RemoteJob:
        """Start a job from a saved state, or else from its own start; raises GreedwError."""
        assert isinstance(pending, RemotePendingJob)
        assert pending.summary is not None, "the job has been offered"
        state = None if step is None else SavedState(step, os.fsencode(path or ""))
        reply = pending.hand_over(state, share)
        try:
            return self._follow(pending, pending.summary, step, reply)
        except Exception:
            pending.withdraw()
            DEVICE_TURN.take()
            raise

    def withdraw(self, pending: PendingJob) -> None:
        """End a pending job. The members continue that of a script whose machine shuts down."""
        assert isinstance(pending, RemotePendingJob)
        reason = pending.reason if pending.failure is None else pending.failure.text
        self.explain_alone(reason or self._run.alone_reason)
        if pending.summary is not None:  # otherwise a submission may still need the record
            self._submission().stop_recording()
        with self.excluding_time():
            if self._run.is_terminated:
                pending.close()
            else:
                pending.withdraw()

    def explain_alone(self, reason: str) -> None:
        """Keep the reason for the script's own steps, for the closing line and the run's row."""
        self._run.alone_reason = reason
        store_alone_reason(self._directory.path, reason)

    def suggest_other_machine(self) -> None:
        """Print the command that runs the whole script elsewhere, if that would help."""
        self._notices.suggest_other_machine(self._directory.state_dir)

    def note_outage(self) -> None:
        """Note that the user has been told of a missing daemon or quorum."""
        self._notices.skip_outage()

    def start_seconds(self) -> float:
        """Return the expected time of a job's start. With ``--together``, one change is free."""
        is_free = self._submitted <= 1 and self._directory.read().job_options.get("together")
        return 0.0 if is_free else self._run.start_s

    def conclude_check(
        self, pending: PendingJob | None, step: int, steps: range, step_s: float
    ) -> None:
        """Do nothing, because only ``CheckedCall`` is a check."""

    # -- time --------------------------------------------------------------------------------------

    def own_time_s(self) -> float:
        """Return a clock that counts only the script's own time."""
        return self._run.clock.own_time_s()

    def core_wait_s(self) -> float:
        """Return the total wait for a core that ``own_time_s`` includes."""
        return self._run.clock.core_wait_s()

    def excluding_time(self) -> AbstractContextManager[None]:
        """Return a context whose time is greedw's."""
        return self._run.clock.excluding()

    def note_own_steps(self, count: int, step_s: float, delay_s: float) -> None:
        """Note steps that the script has computed, and its time per step; 0 if that is unknown."""
        self._own_work.steps += count
        self._run.clock.note_own_steps(count, step_s, delay_s)
        offered, load = self._offered, self._run.other_load
        if count and (offered is None or offered.leaves_machine_idle):
            load.observe(time.monotonic(), self._run.clock.waited_s)
        else:
            load.interrupt()

    def note_followed_steps(self, count: int, step_s: float) -> None:
        """Note steps that jobs have computed, and the script's mean time for such a step."""
        self._run.clock.note_followed_steps(count, step_s)

    # -- resume points -----------------------------------------------------------------------------

    def record_resume_point(self, step: int, path: str) -> None:
        """Record a resume point, if a restart can use one, and release the earlier states."""
        assert self._job is not None
        if not self._is_restartable:
            self._job.release_states(step)
            return
        if (contents := self._further_contents) is not None:
            event = run_events.FurtherJobBecameResumable(step, os.fsencode(path), contents)
            try:
                self._directory.record(event)
            except StateDirError:  # the next resume point includes this one
                return
            self._remove_changes(keep=self._job.settings.result_offset)
            self._further_contents = None
        self._job.record_resume_point(step, path)

    def own_restart_path(self, step: int) -> str:
        """Return an unused path for a restart checkpoint with the script's own state."""
        return str(self._directory.restart_path(step))

    @property
    def needs_own_states(self) -> bool:
        """Whether a restart could use the script's own states."""
        return self.prefers_own_steps and self._is_restartable

    def record_own_state(
        self, step: int, path: str, pending: PendingJob | None, *, is_published: bool
    ) -> None:
        """Make a checkpoint the resume point, and update the pending job; raises GreedwError."""
        if not self._is_restartable:
            self._directory.remove_restart_files(keep=Path(path))
            return
        assert isinstance(pending, RemotePendingJob | None)
        point: run_events.SavedPoint = run_events.OwnStateSaved(step, os.fsencode(path))
        if pending is not None and pending.summary is not None:
            contents = run_events.JobContents(pack(pending.summary), pending.program)
            point = run_events.PendingStateSaved(
                step, point.path, pending.id, contents, is_published
            )
        try:
            self._directory.record_resume_point(point)
        except OSError as error:
            raise StateDirError(f"{path} cannot be written: {error.strerror}") from error
        self._further_contents = None
        if (
            pending is not None
            and pending.summary is not None
            and step > pending.settings.first_step
        ):
            pending.note_state(step, os.path.join(path, OWN_STATE), is_published=is_published)
            self._remove_changes(keep=pending.settings.result_offset)
        if (job := self._job) is not None:
            self._job = None
            job.release_states(job.settings.steps + 1)

    # -- the end of a job --------------------------------------------------------------------------

    def save_weights(self, recipe: Recipe, step: int) -> None:
        """Store the weights after the script's own last step for export, or print a warning."""
        record = self._directory.read()
        if record.shared:  # the state directory ends with the Slurm job
            return
        with (
            self.excluding_time(),
            warning_on_failure("the weights are not stored for greedw export"),
        ):
            DEVICE_TURN.take()
            offered = "" if self._offered is None else self._offered.wait_for_upload()
            if self._offered is not None and not (offered or self._run.alone_reason):
                failure = self._offered.failure
                self._run.alone_reason = UNSENT if failure is None else failure.text
            job = describe_training(recipe, record.id, offered or self._program, step)
            unfrozen = (one for one in recipe.model.parameters() if one.requires_grad)
            self._run.trained.update(map(id, (*unfrozen, *recipe.trained, *recipe.optimizer.state)))
            store_weights(self._directory.state_dir, job, recipe, self._changed_parameters())

    def end_job(self, own_steps: int | None, total: int) -> None:
        """Stop the job if it is still running, unless a restart may need it."""
        if self._job is not None:
            with warning_on_failure(JOB_MAY_STAY):
                self._job.end()
        if own_steps is not None and self.prefers_own_steps:
            self._run.is_trained_alone = own_steps == total
            self._directory.record_when_possible(
                run_events.OwnStepsCounted(OwnSteps(own_steps, total))
            )

    @contextmanager
    def leaving_job(self, step: int) -> Generator[None]:
        """Stop the job, and count the context's time as greedw's."""
        if (job := self._job) is not None and not self._run.is_terminated:
            with warning_on_failure(JOB_MAY_STAY):
                job.leave()
            with warning_on_failure("the run's status may be outdated"):
                if self.prefers_own_steps:
                    own_steps = OwnSteps(step, job.settings.steps)
                    self._directory.record_when_possible(run_events.OwnStepsCounted(own_steps))
                else:
                    self._directory.report_wait("the steps that the script computes itself")
            for number in PREEMPTION_SIGNALS if isinstance(job, PreemptibleJob) else ():
                with suppress(ValueError):  # the script trains in another thread
                    signal.signal(number, signal.SIG_DFL)
        with self._run.clock.excluding():
            yield

    def can_resend(self, path: str) -> bool:
        """Return whether a further job would get a changed file, and repeat the same set-up."""
        return self._submission().set_up.can_resend(path)

    # -- internals ---------------------------------------------------------------------------------

    @property
    def _is_further(self) -> bool:
        return self._run.has_had_job or not self._is_restartable

    def _changed_parameters(self) -> set[int]:
        self._run.trained |= self.changed_frozen()
        return self._run.trained

    def _submission(self) -> ScriptSubmission:
        assert self._run.submission is not None, "the run allows jobs"
        return self._run.submission()

    def _numbered(self, recipe: Recipe, summary: RecipeSummary) -> RecipeSummary:
        """Give a new job unused result numbers."""
        self._run.trained.update(map(id, recipe.trained))
        before = self._directory.read()
        settings = with_kept_steps(summary.settings, before.keep_every)
        offset = before.results_end if self._is_further else 0
        self._directory.stage(run_events.ResultsNumbered(offset, settings.steps))
        settings = msgspec.structs.replace(settings, result_offset=offset)
        return msgspec.structs.replace(summary, settings=settings)

    def _stage_run_without_job(self, recipe: Recipe, summary: RecipeSummary) -> None:
        if not self._is_further:
            packed = pack(self._numbered(recipe, summary))
            self._directory.stage(run_events.BeganWithoutJob(packed))

    def _begin_own_steps(self, recipe: Recipe) -> None:
        """Write the record with its staged events, so that the run can be resumed from now on."""
        own_steps = OwnSteps(recipe.settings.first_step, recipe.settings.steps)
        self._directory.record_when_possible(run_events.OwnStepsBegan(own_steps))
        self._run.has_had_job = True
        self._run.is_trained_alone = False

    def _announce(self, pending: RemotePendingJob, recipe: Recipe, *, waits: bool) -> None:
        settings = recipe.settings
        self._own_work.step_samples = mean_step_samples(settings, recipe.orders.samples)
        self._run.clock.machine = pending.status.machine or self._run.clock.machine
        if self._is_announced:
            return
        self._is_announced = True
        role = "trains by itself until the cluster is faster"
        if waits:
            duration = formatting.duration(pending.status.transfer_us / 1e6)
            role = (
                "waits for the other machines, because sending them its state later would take "
                f"{duration}"
            )
        size = f"{settings.steps:,} steps of {batch_of(recipe):,} samples"
        print_stderr(f"Job {pending.id}: {size}. The script {role}.")

    def _follow(
        self,
        pending: RemotePendingJob,
        summary: RecipeSummary,
        step: int | None,
        reply: SubmissionReply,
    ) -> RemoteJob:
        """Follow a pending job that has taken over after a step, or else at its own start."""
        self._run.clock.note_start()
        if step is not None:
            settings = msgspec.structs.replace(summary.settings, first_step=step)
            summary = msgspec.structs.replace(summary, settings=settings)
        contents = None
        if self._is_restartable:
            contents = run_events.JobContents(pack(summary), pending.program)
        self._directory.record(run_events.HandedOver(pending.id, contents))
        job = RemoteJob(self._directory, pending.id, summary, pending.program)
        job.worker = pending.local_worker
        self.adopt(job)
        self._forecast_us = 0 if (known := pending.status.forecast) is None else known.step_us
        job.notices.step_limit = reply.step_limit
        self._notices.print_reply(reply)
        print_choice_note(reply)
        if step is not None:
            print_stderr(f"The job continues the training after step {step:,}.")
        self._submitted += 1
        return job

    def _remove_changes(self, keep: int) -> None:
        current = changes_path(self._directory, keep)
        for old in set(self._directory.path.glob("changes-*")) - {current}:
            old.unlink(missing_ok=True)
