"""The process of a command that makes the training call: it submits the job and follows it."""

import atexit
import contextlib
import os
import signal
import sys
import threading
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import NoReturn
from weakref import WeakValueDictionary

import msgspec

from greedw_cli.console import print_stderr, report_error
from greedw_cli.daemon import CALL_TIMEOUT_S, read_status
from greedw_cli.jobs.run_advice import WHOLE_BATCH_EFFECT, command_with
from greedw_cli.jobs.sample_shares import samples_of, shares_text
from greedw_cli.scripts.execution import CommandExecution, TrainingOutcome, stdin_identity
from greedw_cli.scripts.followed_job import FollowState, RemoteJob
from greedw_cli.scripts.interrupts import delay_interrupts
from greedw_cli.scripts.script_clock import (
    ScriptClock,
    write_alone_reason,
    write_load_note,
    write_shares,
)
from greedw_cli.scripts.script_process import forced_restart
from greedw_cli.scripts.script_process.checked_call import CheckedCall
from greedw_cli.scripts.script_process.final_weights import describe_training, store_abortion
from greedw_cli.scripts.script_process.pending_notices import too_short_reason
from greedw_cli.scripts.script_process.preemption import PLAIN_SUFFIX
from greedw_cli.scripts.script_process.set_up_files import SetUpFiles
from greedw_cli.scripts.script_process.submission import EarlierTrainings, ScriptSubmission
from greedw_cli.scripts.script_process.training_call import RunJobs, TrainingCall, changes_path
from greedw_cli.status_details import unavailable_members
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import WithdrawPendingJob
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import CHECKPOINT_PREFIX, RunDirectory
from greedw_daemon.runs.run_times import write_times
from greedw_p2p.cluster.log.hand_over import LOADING_US
from greedw_p2p.cluster.log.history import OwnSteps
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.compute.interception.audit_events import on_audit_event
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.tensors import Tensor
from greedw_p2p.compute.shipping.file_access import FileRecorder
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.compute.shipping.launch import portable_variables
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.disk_limit import limit_waits
from greedw_p2p.errors import CheckpointError, DaemonError, Exit, GreedwError, StateDirError
from greedw_p2p.ids import JobId
from greedw_p2p.record import unpack
from greedw_p2p.scripts.libraries.pytorch_variables import is_pytorch_variable
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary
from greedw_p2p.scripts.refusals.rank_advice import RANK_ADVICE
from greedw_p2p.scripts.restart.own_states import read_histories, restore_unused_parts
from greedw_p2p.scripts.restart.script_changes import apply_changes
from greedw_p2p.scripts.restart.start_state import load_start, stored_parameters
from greedw_p2p.scripts.script_code.invocation import Invocation
from greedw_p2p.scripts.script_process.alone_reasons import EDITED, TOO_SHORT
from greedw_p2p.scripts.script_process.failures import JOB_MAY_STAY, describe, warning_on_failure
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession


class TrainingProcess:
    """This process from its first training call on, in the first execution or in a restart."""

    def __init__(
        self,
        execution: CommandExecution,
        invocation: Invocation,
        seed: int,
        recorder: FileRecorder,
        session: ScriptSession,
    ) -> None:
        """Tie this process to its run."""
        self._execution, self._directory = execution, RunDirectory(execution.path.parent)
        self._invocation, self._seed, self._recorder = invocation, seed, recorder
        self._session, self._record, self._id = session, self._directory.read(), os.getpid()
        self._set_up_files = SetUpFiles(recorder)
        is_forced = execution.is_marked("forced")
        submission = None if execution.settings.submitted or is_forced else self._submission
        self._trained: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        self._run = RunJobs(self._directory, ScriptClock(), submission, self._trained)
        self._no_job_reason = forced_restart.RESTARTED if is_forced else EDITED
        if is_forced:  # the closing line would be too late for this remedy
            print_stderr(
                f"note: the script stays on {script_machine()}, because {self._no_job_reason}"
            )
        session.checking = self._run.clock.excluding
        self._is_restart = execution.settings.is_restart and not self._record.has_trained_again
        if not self._record.has_trained_again and (self._is_restart or self._record.resume_step):
            session.earlier_summary = self._record.recipe_summary
        if self._record.survives_failures:
            limit_waits(self._directory.path)
        if not (execution.settings.is_restart or self._record.resume_step):
            RANK_ADVICE.command = command_with(self._record, "--ranks", "all")
        self._default_reason = self._no_job_reason
        self._notes: set[str] = set()
        self.has_begun = self._has_exited = False
        atexit.register(self._exit)
        on_audit_event("os.exec", lambda _: self._exit())
        threading.Thread(target=self._die_with_supervisor, name="greedw", daemon=True).start()
        if not self._record.shared and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            with contextlib.suppress(ValueError):  # the script trains in another thread
                signal.signal(signal.SIGTERM, self._terminate)
            os.register_at_fork(
                after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL)
            )
        if self._record.shared:
            session.shared_directory = Path(os.fsdecode(self._record.shared))
        delay_interrupts(self._record.id)

    def exclude_set_up(self, cpu_s: float) -> None:
        """Note greedw's CPU time in this process so far."""
        self._run.clock.exclude_set_up(cpu_s)

    def begin(self, recipe: Recipe) -> RemoteTraining:
        """Submit a training call's job, or find it again; raises GreedwError."""
        self._print_library_notes()
        is_first = not (self.has_begun or self._record.has_trained_again)
        call_type = CheckedCall if self._record.is_check else TrainingCall
        call = call_type(self._run, is_restartable=is_first)
        with self._run.clock.excluding():
            self._set_up_files.note_training_call()
            if is_first and self._record.resume_step and not self._is_restart:
                self._load_checkpoint(recipe)  # a new job continues a run of an earlier Slurm job
            force_restart = partial(forced_restart.force_restart, self._execution)
            training = RemoteTraining(recipe, call, force_restart, partial(self._abort, recipe))
            if not is_first:
                self._start_later_training(training)
            elif not self._is_restart:
                self._submission().check_options()
                self._start(training)
            elif self._record.own_job is None:
                training.restart(partial(self._find_job, call, recipe))
                restore_unused_parts(recipe, self._session.restart_checkpoint)
            else:
                has_state = self._record.resume_step > 0
                training.restart(partial(self._restart_alone, recipe), has_state=has_state)
            if self._run.submission is not None:
                self._default_reason = self._short_training_reason(recipe)
            self._trained.update({id(parameter): parameter for parameter in recipe.optimized})
        self._run.clock.note_start()
        # The script may now outlive the command, so only ``sys.stdin`` may read the terminal.
        if self._execution.settings.stdin == stdin_identity():
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        OwnWeightFiles(self._directory.state_dir, self._record.id).remove()  # they become outdated
        self.has_begun = True
        return training

    def note_end(self) -> None:
        """Note the end of a training call. A further one needs the files that are read from now."""
        self._set_up_files.note_training_end()
        self._recorder.start()

    def _short_training_reason(self, recipe: Recipe) -> str:
        """Return the reason for an end before any analysis. Waiting may not be the remedy."""
        layers = (type(one).__name__ for one in recipe.model.modules() if one.training)
        has_one_part = recipe.settings.accumulate == 1 and any("BatchNorm" in n for n in layers)
        if has_one_part and (advice := RANK_ADVICE.text(WHOLE_BATCH_EFFECT)):
            return f"{TOO_SHORT}, and batch normalization keeps its batches whole. {advice}"
        return too_short_reason(self._record)

    def _print_library_notes(self) -> None:
        if self._execution.settings.is_restart:  # the run's first execution has printed them
            return
        for note in self._session.libraries.notes():
            if note not in self._notes:
                self._notes.add(note)
                print_stderr(f"note: {note}")

    def _start(self, training: RemoteTraining) -> None:
        entry = os.fsencode(self._invocation.name)
        self._directory.stage(run_events.TrainingCalled(self._seed, entry))
        variables = filterfalse(is_pytorch_variable, portable_variables(self._invocation.variables))
        if not self.has_begun and (names := ", ".join(sorted(variables))):
            print_stderr(
                f"note: the other machines also get variables that the command has set: {names}"
            )
        training.start(has_trained=self.has_begun)

    def _start_later_training(self, training: RemoteTraining) -> None:
        """Start a training that has no resume points. It stays alone if its job is refused."""
        self._directory.record_when_possible(run_events.LaterTrainingBegan())
        self._directory.remove_restart_files()
        self._discard_shared_resume_point()
        earlier = self._run.jobs[-1:] or (
            [RemoteJob.of_restart(self._directory)]
            if self._record.job and self._record.own_job is None
            else []
        )
        for job in earlier:
            job.stop()
        try:
            if self._run.submission is None:
                raise ProgramError(self._no_job_reason)
            self._start(training)
        except GreedwError as error:
            print_stderr(f"warning: this training runs on {script_machine()} only: {error}")
            self._run.alone_reason = describe(error)
            training.stay_alone()

    def _discard_shared_resume_point(self) -> None:
        if self._record.shared:
            shared = RunDirectory(Path(os.fsdecode(self._record.shared)))
            with contextlib.suppress(StateDirError):
                shared.record(run_events.ResumePointDiscarded())

    def _find_job(self, call: TrainingCall, recipe: Recipe) -> RemoteJob:
        job = RemoteJob.of_restart(self._directory)
        if self._load_own_state(recipe):
            job.start_after(recipe.settings.first_step)
        elif offset := job.settings.result_offset:
            changes = changes_path(self._directory, offset).read_bytes()
            if changes:  # the replacement of a queued job may have none
                apply_changes(recipe, changes)
        recipe.average_rules[:] = job.recipe_summary.average_rules
        self._check_restart(job.recipe_summary, recipe)
        self._recorder.stop()
        if not self._record.results_end:  # version 0.3
            self._directory.record(run_events.ResultsNumbered(0, job.settings.steps))
        call.adopt(job)
        return job

    def _restart_alone(self, recipe: Recipe) -> None:
        """Continue from the resume point without a job, or from the start if there is none."""
        with forced_restart.loading_resume_point(self._execution):
            if not self._load_own_state(recipe):
                checkpoint = self._session.restart_checkpoint
                forced_restart.load_job_state(self._directory, recipe, checkpoint)
        summary = unpack(self._record.recipe_summary, RecipeSummary)
        # A later job's summary may describe data that the script has changed since its start.
        if self._record.resume_step or not summary.settings.result_offset:
            self._check_restart(summary, recipe, is_alone=True)
        self._run.has_had_job, self._run.is_trained_alone = True, False
        self._run.start_s = LOADING_US / 1e6
        client = ControlClient(self._directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
        with contextlib.suppress(DaemonError):  # a member may have started it after all
            client.send(WithdrawPendingJob(JobId(self._record.job)))

    def _load_own_state(self, recipe: Recipe) -> bool:
        """Load the state of the resume point, unless a job has it; raises GreedwError."""
        checkpoint = self._session.restart_checkpoint
        if checkpoint is None or not checkpoint.has(OWN_STATE):
            return False
        try:
            load_start(recipe, checkpoint.path / OWN_STATE, read_histories(checkpoint))
        except GreedwError:
            raise
        except Exception as error:  # PyTorch decides what is raised
            raise CheckpointError(
                f"the script cannot be restarted from {checkpoint.path / OWN_STATE}: {error}"
            ) from error
        return True

    def _submission(self) -> ScriptSubmission:
        variables = portable_variables(self._invocation.variables)
        return ScriptSubmission(
            self._directory,
            replace(self._invocation, variables=variables),
            self._recorder,
            self._run.clock,
            EarlierTrainings(tuple(self._session.earlier_trainings), self._trained),
            self._execution.settings.is_inherited,
            self._set_up_files,
        )

    def _check_restart(
        self, recipe_summary: RecipeSummary, recipe: Recipe, *, is_alone: bool = False
    ) -> None:
        try:
            if not is_alone:  # the script may have changed its training since that summary
                recipe_summary.check_structure(recipe)
            recipe_summary.check_samples(recipe)
        except ProgramError as error:
            raise ProgramError(
                str(error), hint="restore the data and the packages that it was submitted with"
            ) from error

    def _load_checkpoint(self, recipe: Recipe) -> None:
        """Check that the run is unchanged. Load a plain loop's state; a framework loads its own."""
        earlier = unpack(self._record.recipe_summary, RecipeSummary)
        path = Path(os.fsdecode(self._record.resume_path))
        try:
            earlier.check_structure(recipe)
            earlier.check_samples(recipe)
        except ProgramError as error:
            raise ProgramError(
                f"the saved run cannot be continued, because {error}",
                hint=f"undo the change, or delete {os.fsdecode(self._record.shared)}",
            ) from error
        if path.name.startswith(CHECKPOINT_PREFIX) and path.suffix == PLAIN_SUFFIX:
            load_start(recipe, path)
            # No later comparison shows that these differ from the set-up's values.
            self._run.trained |= stored_parameters(recipe.module, path)

    def _abort(self, recipe: Recipe, error: ProgramError) -> NoReturn:
        """End a run with wrong weights, without the script's handlers, which might save them."""
        try:
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(Exception):  # the script may have closed or replaced it
                    stream.flush()
            report_error(str(error), error.hint)
            steps = recipe.settings.steps
            with warning_on_failure("the run's checkpoints are not marked as unusable"):
                job = describe_training(recipe, self._record.id, "", 0)
                store_abortion(self._directory.state_dir, job, str(error))
            # Other machines then know that the job's checkpoints are not the script's weights.
            done = sum(
                one.settings.first_step + one.followed_steps[1] for one in self._run.jobs[-1:]
            )
            self._directory.record_when_possible(run_events.OwnStepsCounted(OwnSteps(done, steps)))
            self._discard_shared_resume_point()
            self._execution.mark("failed")
            self._execution.record_outcome(TrainingOutcome.EXITED | TrainingOutcome.JOB_FAILED)
            for followed in self._run.jobs[-1:]:
                followed.stop()
        finally:
            os._exit(Exit.FAILED)

    def _terminate(self, number: int, _frame: object) -> None:
        """Exit without ending the job: the machine may be shutting down."""
        if self._run.is_terminated:  # a launcher has forwarded the signal too
            return
        self._run.is_terminated = True
        for job in self._run.jobs[-1:]:
            job.keep()
        raise SystemExit(128 + number)

    def _die_with_supervisor(self) -> None:
        """Keep this process from running beside a restart of the script."""
        self._execution.wait_for_end()
        os.kill(self._id, signal.SIGKILL)

    def _end_training(self, job: RemoteJob | None) -> TrainingOutcome:
        outcome, is_trained_alone = TrainingOutcome.HAS_JOB, self._run.is_trained_alone
        if is_trained_alone is not None:
            outcome |= TrainingOutcome.ALONE
        if is_trained_alone or (is_trained_alone is None and job is not None and job.is_trained):
            outcome |= TrainingOutcome.TRAINED
        if job is not None and (job.is_trained or job.state is not FollowState.KEPT):
            with warning_on_failure(JOB_MAY_STAY):
                job.close()
        if job is not None and job.state.has_failed:
            return outcome | TrainingOutcome.JOB_FAILED
        is_alone = is_trained_alone is not None or self._run.alone_reason
        if is_alone and not self._execution.is_marked("undistributed"):  # that has its own reason
            write_alone_reason(self._execution.path, self._run.alone_reason or self._default_reason)
        with warning_on_failure("the closing line is incomplete"), contextlib.suppress(DaemonError):
            self._write_times_and_shares()
        return outcome

    def _write_times_and_shares(self) -> None:
        followed = (job.followed_steps for job in self._run.jobs)
        steps = [(job, count) for job, count in followed if job not in self._run.replaced]
        jobs: list[JobStatus] = []
        samples: Counter[str] = Counter()
        client = ControlClient(self._directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
        if steps:
            node = read_status(client)
            absent = unavailable_members(node.members)
            samples.update({one.name: 0 for one in node.members if one not in absent})
            jobs += (
                job
                for job in node.jobs
                if job.run == self._record.id and job.id not in self._run.replaced
            )
            self._run.clock.machine = node.name
        has_shares = bool(self._run.clock.machine) and dict(steps).keys() <= {j.id for j in jobs}
        try:
            for job in jobs if has_shares else ():
                # Only a restart has used jobs that this process has not followed.
                if (used := dict(steps).get(job.id, None if self._is_restart else 0)) != 0:
                    samples.update(samples_of(client, job, used))
        except DaemonError:
            has_shares = False
        known = samples if has_shares else None
        if times := self._run.clock.times(jobs, steps, known, is_restart=self._is_restart):
            if delay_s := self._run.other_load.delay_s:
                times = msgspec.structs.replace(times, best="")
                write_load_note(self._execution.path, delay_s)
            write_times(self._execution.path, times)
        if has_shares:
            batch = jobs[-1].batch if jobs else 1
            samples[self._run.clock.machine] += sum(
                round(one.steps * (one.step_samples or batch)) for one in self._run.own_work
            )
            subject = "Samples known after the restart" if self._is_restart else "Samples"
            write_shares(self._execution.path, shares_text(samples, subject))

    def _exit(self) -> None:
        """Record the outcome for the supervisor, and end the job unless a restart may need it."""
        if os.getpid() != self._id or self._has_exited:
            return
        self._has_exited, job, outcome = (
            True,
            next(reversed(self._run.jobs), None),
            TrainingOutcome.EXITED,
        )
        is_ended = self._run.is_terminated or self._execution.is_marked("terminated")
        is_abandoned = job is not None and job.state is FollowState.ABANDONED
        if is_ended or self._directory.is_stopped or is_abandoned:
            outcome |= TrainingOutcome.INTERRUPTED
        elif job is not None or self._run.is_trained_alone is not None or self._run.alone_reason:
            outcome |= self._end_training(job)
        # Python stores an uncaught exception here. A launcher may ignore the exit code.
        if hasattr(sys, "last_value") and os.getppid() != self._execution.settings.supervisor:
            self._execution.mark("failed")
        self._execution.record_outcome(outcome)
