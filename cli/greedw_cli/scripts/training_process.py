"""The process of a command that makes the training call: it submits the job and follows it."""

import atexit
import contextlib
import os
import signal
import sys
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec

from greedw_cli.console import print_stderr
from greedw_cli.scripts.execution import CommandExecution, TrainingOutcome, stdin_identity
from greedw_cli.scripts.preemption import PLAIN_SUFFIX, PreemptibleJob
from greedw_cli.scripts.remote_job import RemoteJob
from greedw_cli.scripts.script_clock import ScriptClock
from greedw_cli.scripts.submission import ScriptSubmission
from greedw_daemon.runs.directory import CHECKPOINT_PREFIX, RunDirectory
from greedw_daemon.runs.run_times import write_times
from greedw_p2p.adapters.invocation import Invocation
from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.adapters.recipe_summary import RecipeSummary, load_start, with_kept_steps
from greedw_p2p.adapters.remote_training import RemoteTraining
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.record import pack, unpack
from greedw_p2p.shipping.file_access import FileRecorder
from greedw_p2p.shipping.launch import portable_variables


class TrainingProcess:
    """This process from its training call on, in the first execution or in a restart."""

    def __init__(
        self,
        execution: CommandExecution,
        invocation: Invocation,
        seed: int,
        recorder: FileRecorder | None,
    ) -> None:
        """Tie this process to its run. A restart has no ``recorder``."""
        self._execution, self._directory = execution, RunDirectory(execution.path.parent)
        self._invocation, self._seed, self._recorder = invocation, seed, recorder
        self._record, self._id = self._directory.read(), os.getpid()
        self._job: RemoteJob | None = None
        self._clock = ScriptClock()
        self.has_begun = self._is_terminated = self._has_exited = False
        atexit.register(self._exit)
        sys.addaudithook(lambda event, _: self._exit() if event == "os.exec" else None)
        threading.Thread(target=self._die_with_supervisor, name="greedw", daemon=True).start()
        if not self._record.shared and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            with contextlib.suppress(ValueError):  # the script trains in another thread
                signal.signal(signal.SIGTERM, self._terminate)
            os.register_at_fork(
                after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL)
            )

    def begin(self, recipe: Recipe) -> RemoteTraining:
        """Submit the job or find it again; raises GreedwError."""
        self._clock.pause()
        if self._recorder is None:
            job = RemoteJob.of_restart(self._directory)
            self._check_restart(job.recipe_summary, recipe)
            self._job = job
        else:
            self._job = self._start_job(recipe, self._recorder)
        # The script may now outlive the command, so only ``sys.stdin`` may read the terminal.
        if self._execution.settings.stdin == stdin_identity():
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        self.has_begun, self._job.clock = True, self._clock
        self._clock.resume()
        return RemoteTraining(recipe, self._job)

    def _start_job(self, recipe: Recipe, recorder: FileRecorder) -> RemoteJob:
        if self._record.resume_step:  # a new job continues a run of an earlier Slurm job
            self._load_checkpoint(recipe)
        recipe.check_batched_reading()
        recipe_summary = RecipeSummary.of(recipe)
        settings = with_kept_steps(recipe_summary.settings, self._record.keep_every)
        recipe_summary = msgspec.structs.replace(recipe_summary, settings=settings)
        is_trained = 0 < self._record.resume_step == settings.steps
        self._directory.update(seed=self._seed, entry=os.fsencode(self._invocation.name))
        job = "" if is_trained else self._submission(recorder).submit(recipe, recipe_summary)
        # A restart repeats the command's own assignments.
        read, is_inherited = (
            self._directory.read().environment,
            self._execution.settings.is_inherited,
        )
        inherited = {name: value for name, value in read.items() if is_inherited(os.fsdecode(name))}
        self._directory.update(job=job, recipe_summary=pack(recipe_summary), environment=inherited)
        if self._record.shared:
            return PreemptibleJob(self._directory, job, recipe_summary, recipe)
        return RemoteJob(self._directory, job, recipe_summary)

    def _submission(self, recorder: FileRecorder) -> ScriptSubmission:
        if variables := portable_variables(self._invocation.variables):
            names = ", ".join(sorted(variables))
            print_stderr(f"note: the members also get variables that the command has set: {names}")
        invocation = replace(self._invocation, variables=variables)
        return ScriptSubmission(self._directory, invocation, recorder, self._clock)

    def _check_restart(self, recipe_summary: RecipeSummary, recipe: Recipe) -> None:
        try:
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
            load_start(recipe, path, with_model=True)

    def _terminate(self, number: int, _frame: object) -> None:
        """Exit without ending the job: the machine may be shutting down."""
        if self._is_terminated:  # a launcher has forwarded the signal too
            return
        self._is_terminated = True
        if self._job is not None:
            self._job.keeps_job = True
        raise SystemExit(128 + number)

    def _die_with_supervisor(self) -> None:
        """Keep this process from running beside a restart of the script."""
        self._execution.wait_for_end()
        os.kill(self._id, signal.SIGKILL)

    def _exit(self) -> None:
        """Record the outcome for the supervisor, and end the job unless a restart may need it."""
        if os.getpid() != self._id or self._has_exited:
            return
        self._has_exited, job, outcome = True, self._job, TrainingOutcome.EXITED
        is_ended = self._is_terminated or self._execution.is_marked("terminated")
        if is_ended or self._directory.is_stopped or (job is not None and job.is_abandoned):
            outcome |= TrainingOutcome.INTERRUPTED
        elif job is not None:
            outcome |= TrainingOutcome.HAS_JOB
            if job.has_failed:
                outcome |= TrainingOutcome.JOB_FAILED
            if job.is_trained:
                outcome |= TrainingOutcome.TRAINED
            if job.is_trained or job.has_failed or not job.keeps_job:
                job.close()
            if not job.has_failed and (times := job.times(is_restart=self._recorder is None)):
                write_times(self._execution.path, times)
        # Python stores an uncaught exception here. A launcher may ignore the exit code.
        if hasattr(sys, "last_value") and os.getppid() != self._execution.settings.supervisor:
            self._execution.mark("failed")
        self._execution.record_outcome(outcome)
