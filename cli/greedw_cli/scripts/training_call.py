"""The jobs of one training call: the first one, and those after the script's changes."""

import math
import os
import signal
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.console import print_stderr
from greedw_cli.scripts.preemption import PreemptibleJob
from greedw_cli.scripts.remote_job import RemoteJob
from greedw_cli.scripts.script_clock import ScriptClock
from greedw_cli.scripts.submission import ScriptSubmission
from greedw_daemon.cluster.state_files import write_file
from greedw_daemon.runs.directory import PREEMPTION_SIGNALS, RunDirectory
from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.adapters.recipe_summary import RecipeSummary, with_kept_steps
from greedw_p2p.errors import StateDirError
from greedw_p2p.record import pack

_ASSUMED_START_S: Final = 60.0
_START_S_MAX: Final = 300.0
"""A longer start has waited in the queue."""


@dataclass(slots=True)
class RunJobs:
    """What the training calls of one process share."""

    directory: RunDirectory
    clock: ScriptClock
    submission: Callable[[], ScriptSubmission] | None
    """None if the script's files have changed since its start, so that no job can be submitted."""

    jobs: list[RemoteJob] = field(default_factory=list[RemoteJob])
    start_s: float = _ASSUMED_START_S
    is_terminated: bool = False


def changes_path(directory: RunDirectory, result_offset: int) -> Path:
    """Return the file with the changes from which a job has started, for a restart."""
    return directory.path / f"changes-{result_offset}"


class TrainingCall:
    """Implements :class:`greedw_p2p.adapters.script_job.ScriptRun`."""

    def __init__(self, run: RunJobs, *, is_restartable: bool) -> None:
        """Only a script's first training call ``is_restartable`` from a resume point."""
        self._run, self._directory, self._is_restartable = run, run.directory, is_restartable
        self._job: RemoteJob | None = None
        self._submitted = 0
        self._restart_fields: dict[str, object] = {}
        """The record's fields that describe the newest job, once it has a resume point."""

    def adopt(self, job: RemoteJob) -> None:
        """Follow a job."""
        self._job, job.clock = job, self._run.clock
        self._run.jobs.append(job)

    def submit(self, recipe: Recipe, changes: bytes) -> RemoteJob:
        """Start a job at the recipe's first step; raises GreedwError.

        A run's first job has no ``changes``, unless its script has resumed from a checkpoint.
        """
        assert self._run.submission is not None, "start_seconds() is finite"
        directory, started_s = self._directory, time.monotonic()
        before = directory.read()
        is_further = bool(self._run.jobs) or not self._is_restartable
        with self._run.clock.excluding():
            summary = RecipeSummary.of(recipe, ignores_checks=before.ignores_checks)
            settings = with_kept_steps(summary.settings, before.keep_every)
            offset = before.results_end if is_further else 0
            settings = msgspec.structs.replace(settings, result_offset=offset)
            summary = msgspec.structs.replace(summary, settings=settings)
            directory.update(results_end=offset + settings.steps + 1)
            name, program = "", before.program
            if is_further or not 0 < before.resume_step == settings.steps:
                name, program = self._run.submission().submit(recipe, summary, changes)
        fields = {"recipe_summary": pack(summary), "program": program}
        directory.update(job=name, **fields)
        is_preemptible = before.shared and self._is_restartable
        self.adopt(
            job := PreemptibleJob(directory, name, summary, recipe)
            if is_preemptible
            else RemoteJob(directory, name, summary)
        )
        if is_further:  # a restart still needs the results of the job with the resume point
            directory.update(recipe_summary=before.recipe_summary, program=before.program)
            if self._is_restartable and not before.shared:
                write_file(changes_path(directory, offset), changes)
                self._restart_fields = dict(fields)
        if self._submitted and settings.first_step:
            print_stderr(f"The job continues the training after step {settings.first_step:,}.")
        self._submitted += 1
        self._run.start_s = min(time.monotonic() - started_s, _START_S_MAX)
        return job

    def start_seconds(self) -> float:
        """Return the expected time of ``submit``. With ``--together``, the first change is free."""
        if self._run.submission is None:
            return math.inf
        is_free = self._submitted <= 1 and self._directory.read().job_options.get("together")
        return 0.0 if is_free else self._run.start_s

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
            current = changes_path(self._directory, self._job.settings.result_offset)
            for old in set(self._directory.path.glob("changes-*")) - {current}:
                old.unlink(missing_ok=True)
            self._restart_fields = {}
        self._job.record_resume_point(step, path)

    def end_job(self) -> None:
        """Stop the job if it is still running, unless a restart may need it."""
        if self._job is not None:
            self._job.end()

    @contextmanager
    def leaving_job(self) -> Generator[None]:
        """Stop the job, and count the context's time as greedw's."""
        if (job := self._job) is not None and not self._run.is_terminated:
            job.keeps_job = job.has_failed = False
            job.end()
            self._directory.report_wait("the steps that the script computes itself")
            for number in PREEMPTION_SIGNALS if isinstance(job, PreemptibleJob) else ():
                with suppress(ValueError):  # the script trains in another thread
                    signal.signal(number, signal.SIG_DFL)
        with self._run.clock.excluding():
            yield

    def last_step(self) -> int:
        """Return the step at which the job has ended; 0 if it is unknown."""
        return 0 if self._job is None else self._job.last_step()
