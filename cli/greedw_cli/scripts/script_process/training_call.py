"""The jobs of one training call: the first one, and those after the script's changes.

A job is either *pending*, while the script computes its own steps, or submitted while the script
waits. The script waits if an option asks for the cluster's way of computing, under Slurm, and if
another run is ahead of it in the queue. In the last case, a pending job replaces the queued one
when its turn comes, if the script is still alive.
"""

import math
import os
import signal
import time
from collections.abc import Callable, Container, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.jobs import reply_lines
from greedw_cli.scripts.job_client import RemoteJob
from greedw_cli.scripts.script_clock import ScriptClock
from greedw_cli.scripts.script_process.final_weights import describe_training, store_weights
from greedw_cli.scripts.script_process.pending_job import RemotePendingJob
from greedw_cli.scripts.script_process.preemption import PreemptibleJob
from greedw_cli.scripts.script_process.submission import (
    ScriptSubmission,
    batch_of,
    print_choice_note,
)
from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.jobs.pending.records import PendingUpdate
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.jobs.resumption import new_job_id
from greedw_daemon.runs.directory import PREEMPTION_SIGNALS, RunDirectory
from greedw_p2p.adapters.recipes.recipe import Recipe
from greedw_p2p.adapters.recipes.recipe_summary import RecipeSummary, with_kept_steps
from greedw_p2p.adapters.restart.own_states import expected_bytes
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.errors import StateDirError
from greedw_p2p.ids import JobId
from greedw_p2p.log.hand_over import LOADING_US
from greedw_p2p.log.history import OwnSteps
from greedw_p2p.programs.device_turn import DEVICE_TURN
from greedw_p2p.record import pack

_ASSUMED_START_S: Final = 60.0
_START_S_MAX: Final = 300.0
"""A longer start has waited in the queue."""

_OFFER_FACTOR: Final = 10
"""An offer counts as this multiple of the script's time for it, because it may be in vain."""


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
    """The ids of the parameters that were unfrozen in any job. ``trained_before`` has more."""

    start_s: float = _ASSUMED_START_S
    is_terminated: bool = False
    has_had_job: bool = False
    """Whether the run's id and its first result numbers are in use."""

    is_trained_alone: bool | None = None
    """Whether the script has taken its last step itself; None while it follows a job."""


def changes_path(directory: RunDirectory, result_offset: int) -> Path:
    """Return the file with the changes from which a job has started, for a restart."""
    return directory.path / f"changes-{result_offset}"


class TrainingCall:
    """Implements :class:`greedw_p2p.adapters.user_process.script_job.ScriptRun`."""

    def __init__(self, run: RunJobs, *, is_restartable: bool) -> None:
        """Only a script's first training call ``is_restartable`` from a resume point."""
        self._run, self._directory, self._is_restartable = run, run.directory, is_restartable
        self.prefers_own_steps: Final = run.directory.read().prefers_own_steps
        self.trained_before: Final = run.trained_before
        self._job: RemoteJob | None = None
        self._pending: tuple[RemotePendingJob, RecipeSummary] | None = None
        self._submitted = self._forecast_us = 0
        self._offered: RemotePendingJob | None = None
        self._program = run.directory.read().program if is_restartable else ""
        """The files of the newest job that is known to be stored."""

        self._restart_fields: dict[str, object] = {}
        """The record's fields that describe the newest job, once it has a resume point."""

    def adopt(self, job: RemoteJob) -> None:
        """Follow a job."""
        self._job, job.clock, job.may_return = job, self._run.clock, self.prefers_own_steps
        self._run.jobs.append(job)
        self._run.has_had_job, self._run.is_trained_alone = True, None

    def begin(self, recipe: Recipe, changes: bytes) -> RemoteJob | RemotePendingJob:
        """Offer or submit the call's first job; raises GreedwError.

        A run's first job has no ``changes``, unless its script has resumed from a checkpoint.
        """
        if not self.prefers_own_steps or recipe.settings.first_step == recipe.settings.steps:
            return self.submit(recipe, changes)
        pending, started_s = self._reserve(recipe), time.monotonic()
        try:
            summary = self._summary_of(recipe)
            if has_turn := pending.wait_for_turn():
                self._offer(pending, recipe, summary, changes, waits=self._pays_to_wait(pending))
        except BaseException:
            pending.withdraw()
            raise
        if not has_turn:
            pending.withdraw()
            job = self._submit(recipe, summary, changes, started_s)
            if self._pays_to_wait(pending):
                return job
            if (replacement := self._replace_queued(job, recipe, summary, changes)) is None:
                return job
            pending, started_s = replacement, time.monotonic()
        self._note_offer(started_s)
        text = (
            f"Job {pending.id}: {summary.settings.steps:,} steps of {batch_of(recipe):,} samples."
        )
        if not pending.is_loading_here:
            print_stderr(f"{text} The script trains by itself until the cluster is faster.")
            return pending
        duration = formatting.duration(pending.status.transfer_us / 1e6)
        print_stderr(
            f"{text} The script waits for the members, because sending them its state later would "
            f"take {duration}."
        )
        return pending

    def offer(self, recipe: Recipe, changes: bytes) -> RemotePendingJob:
        """Let the members load a further job; raises GreedwError."""
        pending, started_s = self._reserve(recipe), time.monotonic()
        try:
            self._offer(pending, recipe, self._summary_of(recipe), changes, waits=False)
        except BaseException:
            pending.withdraw()
            raise
        self._note_offer(started_s)
        return pending

    def submit(self, recipe: Recipe, changes: bytes) -> RemoteJob:
        """Start a job at the recipe's first step, and wait for that; raises GreedwError."""
        started_s = time.monotonic()
        with self._run.clock.excluding():
            return self._submit(recipe, self._summary_of(recipe), changes, started_s)

    def start_seconds(self) -> float:
        """Return the expected time of a job's start. With ``--together``, one change is free."""
        if self._run.submission is None:
            return math.inf
        is_free = self._submitted <= 1 and self._directory.read().job_options.get("together")
        return 0.0 if is_free else self._run.start_s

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
        self._run.clock.note_own_steps(count, step_s, delay_s)

    # -- resume points -----------------------------------------------------------------------------

    def record_resume_point(self, step: int, path: str) -> None:
        """Record a resume point, if a restart can use one, and release the earlier states."""
        assert self._job is not None
        if not self._is_restartable:
            self._job.release_states(step)
            return
        if self._restart_fields:
            try:
                point = {"resume_step": step, "resume_path": os.fsencode(path)}
                self._directory.update(**self._restart_fields, **point)
            except StateDirError:  # the next resume point includes this one
                return
            self._remove_changes(keep=self._job.settings.result_offset)
            self._restart_fields = {}
        self._job.record_resume_point(step, path)

    def own_restart_path(self, step: int) -> str:
        """Return an unused path for a restart checkpoint with the script's own state."""
        return str(self._directory.restart_path(step))

    @property
    def needs_own_states(self) -> bool:
        """Whether a restart could use the script's own states."""
        return self.prefers_own_steps and self._is_restartable

    def record_own_state(self, step: int, path: str, *, is_published: bool) -> None:
        """Make a checkpoint the resume point, and update the pending job; raises GreedwError."""
        if not self._is_restartable:
            self._directory.remove_restart_files(keep=Path(path))
            return
        fields: dict[str, object] = {"own_job": "", "own_points": ()}
        if self._pending is not None:
            (pending, summary), before = self._pending, self._directory.read()
            points = before.own_points if before.own_job == pending.id else ()
            if is_published:
                points = (*points[-1:], (step, os.fsencode(path)))
            fields = {"own_job": pending.id, "own_points": points, "job": pending.id}
            fields |= {
                "recipe_summary": pack(summary),
                "program": pending.program or before.program,
            }
        if (own := self._directory.read().own_steps) is not None:
            fields["own_steps"] = OwnSteps(step, own.total)
        try:
            self._directory.record_resume_point(step, path, **fields)
        except OSError as error:
            raise StateDirError(f"{path} cannot be written: {error.strerror}") from error
        self._restart_fields = {}
        if self._pending is not None and step > self._pending[1].settings.first_step:
            self._pending[0].note_state(
                step, os.path.join(path, OWN_STATE), is_published=is_published
            )
            self._remove_changes(keep=self._pending[1].settings.result_offset)
        if (job := self._job) is not None:
            self._job = None
            job.release_states(job.settings.steps + 1)

    # -- the end of a job --------------------------------------------------------------------------

    def save_weights(self, recipe: Recipe, step: int) -> None:
        """Store the weights after the script's own last step for export, or print a warning."""
        record = self._directory.read()
        if record.shared:  # the state directory ends with the Slurm job
            return
        with self.excluding_time():
            DEVICE_TURN.take()
            offered = "" if self._offered is None else self._offered.wait_for_upload()
            job = describe_training(recipe, record.id, offered or self._program, step)
            unfrozen = (one for one in recipe.model.parameters() if one.requires_grad)
            self._run.trained.update(map(id, (*unfrozen, *recipe.trained, *recipe.optimizer.state)))
            store_weights(self._directory.state_dir, job, recipe, self._run.trained)

    def end_job(self, own_steps: int | None, total: int) -> None:
        """Stop the job if it is still running, unless a restart may need it."""
        if self._job is not None:
            self._job.end()
        if self._pending is not None:
            pending, self._pending = self._pending[0], None
            with self.excluding_time():
                pending.close() if self._run.is_terminated else pending.withdraw()
        if own_steps is not None and self.prefers_own_steps:
            self._run.is_trained_alone = own_steps == total
            with suppress(StateDirError):
                self._directory.update(own_steps=OwnSteps(own_steps, total))

    def withdraw(self) -> None:
        """End the pending job."""
        assert self._pending is not None, "there is a pending job"
        self._pending[0].withdraw()
        self._pending = None

    @contextmanager
    def leaving_job(self, step: int) -> Generator[None]:
        """Stop the job, and count the context's time as greedw's."""
        if (job := self._job) is not None and not self._run.is_terminated:
            job.keeps_job = job.has_failed = False
            job.end()
            if self.prefers_own_steps:
                with suppress(StateDirError):
                    self._directory.update(own_steps=OwnSteps(step, job.settings.steps))
            else:
                self._directory.report_wait("the steps that the script computes itself")
            for number in PREEMPTION_SIGNALS if isinstance(job, PreemptibleJob) else ():
                with suppress(ValueError):  # the script trains in another thread
                    signal.signal(number, signal.SIG_DFL)
        with self._run.clock.excluding():
            yield

    def last_step(self) -> int:
        """Return the step at which the job has ended; 0 if it is unknown."""
        return 0 if self._job is None else self._job.last_step()

    # -- internals ---------------------------------------------------------------------------------

    @property
    def _is_further(self) -> bool:
        return self._run.has_had_job or not self._is_restartable

    def _summary_of(self, recipe: Recipe) -> RecipeSummary:
        """Summarize a new job's recipe, and give it unused result numbers."""
        self._run.trained.update(map(id, recipe.trained))
        ignores_checks = self._directory.read().ignores_checks
        return self._numbered(RecipeSummary.of(recipe, ignores_checks=ignores_checks))

    def _numbered(self, summary: RecipeSummary) -> RecipeSummary:
        before = self._directory.read()
        settings = with_kept_steps(summary.settings, before.keep_every)
        offset = before.results_end if self._is_further else 0
        self._directory.update(results_end=offset + settings.steps + 1)
        settings = msgspec.structs.replace(settings, result_offset=offset)
        return msgspec.structs.replace(summary, settings=settings)

    def _submit(
        self, recipe: Recipe, summary: RecipeSummary, changes: bytes, started_s: float
    ) -> RemoteJob:
        assert self._run.submission is not None, "start_seconds() is finite"
        directory, settings, is_further = self._directory, summary.settings, self._is_further
        before = directory.read()
        name, program = "", before.program
        if is_further or not 0 < before.resume_step == settings.steps:
            name, program = self._run.submission().submit(recipe, summary, changes)
        self._program = program
        fields = {"recipe_summary": pack(summary), "program": program}
        own_job = before.own_job if self._is_restartable else None
        directory.update(job=name, own_steps=None, own_job=own_job, **fields)
        is_preemptible = before.shared and self._is_restartable
        self.adopt(
            job := PreemptibleJob(directory, name, summary, recipe)
            if is_preemptible
            else RemoteJob(directory, name, summary)
        )
        if is_further:  # a restart still needs the results of the job with the resume point
            directory.update(recipe_summary=before.recipe_summary, program=before.program)
            if self._is_restartable and not before.shared:
                write_file(changes_path(directory, settings.result_offset), changes)
                self._restart_fields = {**fields, "own_job": None, "own_points": ()}
        if self._submitted and settings.first_step:
            print_stderr(f"The job continues the training after step {settings.first_step:,}.")
        self._submitted += 1
        self._run.start_s = min(time.monotonic() - started_s, _START_S_MAX)
        return job

    def _pays_to_wait(self, pending: RemotePendingJob) -> bool:
        """Return whether sending the state later would take longer than the members' start."""
        is_fastest = bool(self._directory.read().job_options.get("fastest"))
        return is_fastest and pending.status.transfer_us > LOADING_US

    def _replace_queued(
        self, job: RemoteJob, recipe: Recipe, summary: RecipeSummary, changes: bytes
    ) -> RemotePendingJob | None:
        """Wait for a job's turn, and offer a pending job in its place; None if the job stays."""
        name = JobId(self._directory.read().job)
        queued_s = time.monotonic()
        pending = self._reserve(recipe, replaces=name)
        with ExitStack() as unless_offered:
            unless_offered.callback(pending.withdraw)
            with DEVICE_TURN.released():
                if not pending.wait_in_queue():
                    return None
                job.end()
            self._run.replaced.add(name)
            self._run.clock.queued_s += time.monotonic() - queued_s
            if self._is_restartable:
                self._directory.update(own_job="", own_points=(), request=b"")
            self._offer(pending, recipe, self._numbered(summary), changes, waits=False)
            unless_offered.pop_all()
        return pending

    def _reserve(self, recipe: Recipe, replaces: JobId | None = None) -> RemotePendingJob:
        record, settings = self._directory.read(), recipe.settings
        name = new_job_id(record.id.rpartition("-")[0]) if self._is_further else record.id
        without, nbytes = tuple(record.job_options.get("without") or ()), expected_bytes(recipe)
        update = PendingUpdate(
            name, record.id, without, nbytes, steps_done=settings.first_step, replaces=replaces
        )
        return RemotePendingJob(self._directory, update, settings.steps)

    def _offer(
        self,
        pending: RemotePendingJob,
        recipe: Recipe,
        summary: RecipeSummary,
        changes: bytes,
        *,
        waits: bool,
    ) -> None:
        assert self._run.submission is not None, "start_seconds() is finite"
        directory, settings = self._directory, summary.settings
        packed = self._run.submission().pack(recipe, summary, changes)
        directory.update(own_steps=OwnSteps(settings.first_step, settings.steps), waits_for="")
        if not self._is_further:
            fields = {"job": pending.id, "own_job": pending.id, "recipe_summary": pack(summary)}
            directory.update(own_points=((settings.first_step, b""),), **fields)
        elif self._is_restartable:
            write_file(changes_path(directory, settings.result_offset), changes)
        measured_us = next((job.round_us for job in reversed(self._run.jobs)), 0)
        pending.error_us = max(measured_us - self._forecast_us, 0) if self._forecast_us else 0
        pending.changes, pending.on_start = changes, partial(self._follow, pending, summary)
        pending.offer(packed, waits=waits)
        if self._offered is not None:
            self._program = self._offered.program or self._program
        self._offered = pending
        self._pending, self._run.has_had_job = (pending, summary), True
        self._run.is_trained_alone, self._run.clock.machine = False, pending.status.machine

    def _note_offer(self, started_s: float) -> None:
        self._run.start_s = max(_OFFER_FACTOR * (time.monotonic() - started_s), LOADING_US / 1e6)

    def _follow(
        self,
        pending: RemotePendingJob,
        summary: RecipeSummary,
        step: int | None,
        reply: SubmissionReply,
    ) -> RemoteJob:
        """Follow a pending job that has taken over after a step, or else at its own start."""
        self._run.clock.note_start()
        directory, before = self._directory, self._directory.read()
        if step is not None:
            settings = msgspec.structs.replace(summary.settings, first_step=step)
            summary = msgspec.structs.replace(summary, settings=settings)
        fields = {"recipe_summary": pack(summary), "program": pending.program}
        directory.update(
            job=pending.id, own_steps=None, own_job=None, own_points=(), request=b"", **fields
        )
        self._pending = None
        self.adopt(job := RemoteJob(directory, pending.id, summary))
        if not self._is_restartable:
            directory.update(recipe_summary=before.recipe_summary, program=before.program)
        self._forecast_us = 0 if (known := pending.status.forecast) is None else known.step_us
        for line in reply_lines(reply):
            print_stderr(line)
        print_choice_note(reply)
        if step is not None:
            print_stderr(f"The job continues the training after step {step:,}.")
        self._submitted += 1
        return job

    def _remove_changes(self, keep: int) -> None:
        current = changes_path(self._directory, keep)
        for old in set(self._directory.path.glob("changes-*")) - {current}:
            old.unlink(missing_ok=True)
