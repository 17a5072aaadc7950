"""A script's job on machines that may be taken away, together with their state directories.

Each resume point is also recorded in a shared directory, from which a new job can continue. When
``PREEMPTED_FILE`` appears, the job is stopped. The script then catches up with it, saves a
checkpoint of the last step and exits, so that a later attempt repeats no step. A script that lags
behind the job exits at its next kept step instead.
"""

import contextlib
import os
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.scripts.followed_job import RemoteJob
from greedw_daemon.checkpoints.store import StoredCheckpoint
from greedw_daemon.control import calls
from greedw_daemon.runs.directory import (
    CHECKPOINT_PREFIX,
    PREEMPTED_EXIT,
    PREEMPTED_FILE,
    PREEMPTION_SIGNALS,
    RunDirectory,
)
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary, with_kept_steps
from greedw_p2p.scripts.restart.start_state import save_start

PLAIN_SUFFIX: Final = ".pt"
"""Suffix of a plain loop's checkpoint, which greedw itself writes and loads."""


class PreemptibleJob(RemoteJob):
    """A job whose script can continue on another cluster."""

    def __init__(
        self,
        directory: RunDirectory,
        job: str,
        recipe_summary: RecipeSummary,
        program: str,
        recipe: Recipe,
    ) -> None:
        """Ignore the preemption signals, on which Python or Lightning would exit too early."""
        super().__init__(directory, job, recipe_summary, program)
        self._recipe = recipe
        self.changed_parameters: Callable[[], set[int]] = set
        """Returns the ids of the parameters that a checkpoint needs even if they are frozen."""

        self._shared = RunDirectory(Path(os.fsdecode(directory.read().shared)))
        self._exit_step: int | None = None
        """The step after which the script exits; None until the preemption."""

        for number in PREEMPTION_SIGNALS:
            signal.signal(number, lambda _number, _frame: None)
        # A process pool ends its processes with SIGTERM.
        os.register_at_fork(after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL))

    @property
    def settings(self) -> ScriptSettings:
        """The job's settings, in which the step of the exit is a kept step."""
        return with_kept_steps(self.recipe_summary.settings, self._exit_step or 0)

    def state_after(self, step: int) -> tuple[Snapshot, ModelFile]:
        """Return a kept state, and release the earlier ones: a restart submits a new job."""
        state = super().state_after(step)
        with contextlib.suppress(DaemonError):  # the next release includes this one
            self._client.send(calls.ReleaseStates(self._run, step))
        return state

    def restart_path(self, step: int) -> str:
        """Return "", because the job's states do not outlast its cluster."""
        del step
        return ""

    def requested_checkpoint(self, step: int) -> str:
        """Return a path for a checkpoint if the script exits after this step, or else ""."""
        is_requested = step == self._exit_step
        return str(self._shared.path / f"{CHECKPOINT_PREFIX}{step}.ckpt") if is_requested else ""

    def record_resume_point(self, step: int, path: str) -> None:
        """Record a checkpoint in the shared directory. A plain loop has none, so write it first."""
        try:
            if not path:
                path = str(self._shared.path / f"{CHECKPOINT_PREFIX}{step}{PLAIN_SUFFIX}")
                save_start(self._recipe, Path(path), trained_before=self.changed_parameters())
            super().record_resume_point(step, path)
            self._shared.write(self._directory.read())
        except (OSError, RuntimeError, GreedwError) as error:  # PyTorch raises RuntimeError
            print_stderr(f"warning: step {step:,} is not saved in {self._shared.path}: {error}")
        newest = os.path.basename(os.fsdecode(self._shared.read().resume_path))
        for old in self._shared.path.glob(f"{CHECKPOINT_PREFIX}*"):
            if old.name != newest:
                old.unlink(missing_ok=True)

    def _read_loss(self, step: int) -> float | None:
        if self._exit_step is None and (self._directory.path / PREEMPTED_FILE).exists():
            self._exit_step = self._stop(step)
        if self._exit_step is not None and step > self._exit_step:
            self._abandon()  # a launcher may ignore the exit code
            raise SystemExit(PREEMPTED_EXIT)
        return super()._read_loss(step)

    def _stop(self, step: int) -> int | None:
        """Stop the job. Return the first step from ``step`` on with a state; None if it is open."""
        DEVICE_TURN.release()  # the worker may need the whole device to finish its round
        with contextlib.suppress(DaemonError):  # the job may have ended by itself
            self._client.send(calls.Stop(self._job, "the Slurm job is ending"))
        if (job := self._status()) is None or not job.state.has_ended:
            return None
        return next(filter(self.settings.keeps, range(step, job.steps_done)), job.steps_done)

    def _has_state_after(self, stored: StoredCheckpoint, step: int) -> bool:
        job = stored.checkpoint.entry.job
        steps_done = None if job is None else job.spec.steps_before(job.next_round)
        return step == self._exit_step == steps_done or super()._has_state_after(stored, step)
