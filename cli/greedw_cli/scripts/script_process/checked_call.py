"""A training call under ``greedw check``: its job is loaded and forecast, and never starts.

The script stands still after its timed steps. Its own machine loads a worker only if no other one
can, because a forecast needs one worker's analysis. Without a saved state, no member can start the
job if the script dies.
"""

import math
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

from greedw_cli import formatting
from greedw_cli.scripts.check_result import CheckResult
from greedw_cli.scripts.script_process.check_process import end_check
from greedw_cli.scripts.script_process.pending_job import RemotePendingJob, WantedWorker
from greedw_cli.scripts.script_process.training_call import TrainingCall
from greedw_daemon.control.job_calls import ForecastCheck
from greedw_daemon.jobs.pending.records import FleetForecast
from greedw_daemon.system.clock import process_age_s
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.errors import DaemonError
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary
from greedw_p2p.scripts.script_process.failures import OUTAGE_S_MAX, describe
from greedw_p2p.scripts.script_process.script_job import PendingJob

_POLL_S: Final = 0.1
_LATE_MEMBERS_S: Final = 20.0
"""After the first forecast, slower members get this time, or as long again as it has taken."""

_UNKNOWN_RUN: Final = "another run"
_FIRST_TRAINING: Final = "this training is short, and the check has not seen any later one"


class CheckedJob(RemotePendingJob):
    """A pending job that only gives a forecast."""

    waited_s = 0.0
    """The time from the script's last step to the first forecast."""

    @property
    def is_ready(self) -> bool:
        """False, because the job never takes over."""
        return False

    @property
    def other_run(self) -> str:
        """The run that has the cluster or the device; empty if there is none."""
        return self.status.device_user or self.status.run_ahead

    @property
    def _has_members(self) -> bool:
        return bool(self.status.loading) or self.status.has_ready_members

    def note_progress(self, steps_done: int, step_s: float) -> None:
        """Withhold the time per step without members, so that the worker here times itself."""
        self._progress = steps_done, round(1e6 * step_s) if self._has_members else 0

    def forecast(self, steps_done: int, step_s: float) -> tuple[FleetForecast, ...]:
        """Wait for the workers. Return nothing if the job cannot be loaded; raises DaemonError."""
        step_s = max(step_s, 1e-6)
        with DEVICE_TURN.released():
            if not self._wait_for_workers(partial(self.note_progress, steps_done, step_s)):
                return ()
        self._progress = steps_done, round(1e6 * step_s)
        self._call()
        return self._client.send(ForecastCheck(self.id, round(1e6 * self.waited_s))).fleets

    def _wait_for_workers(self, report: Callable[[], None]) -> bool:
        """Wait for as long as files are sent or a worker loads, which have their own timeouts."""
        started_s = active_s = time.monotonic()
        deadline_s = math.inf
        while not (self.failure or self.lacks_files or self.other_run):
            report()
            status, now_s = self.status, time.monotonic()
            if status.loading or self.is_loading_here or not self.program:
                active_s = now_s
            if self._is_cut_off() or now_s - active_s > OUTAGE_S_MAX:
                raise DaemonError(self.reason or "no machine has loaded it; greedw logs says why")
            if status.forecast is None:
                self.waited_s = now_s - started_s
            else:
                deadline_s = min(deadline_s, now_s + max(self.waited_s, _LATE_MEMBERS_S))
                if not status.loading or now_s > deadline_s:
                    return True
            time.sleep(_POLL_S)
        return False

    def _choose_worker(self) -> None:
        status = self.status
        is_alone = status.has_turn and not (self._has_members or status.refusal)
        if is_alone and self._reference is not None:
            self._worker = WantedWorker.WANTED


class CheckedCall(TrainingCall):
    """The training call of a check, which ends the process with its result."""

    is_check = True
    _pending_type = CheckedJob

    @property
    def needs_own_states(self) -> bool:
        """False, because a check is never restarted."""
        return False

    def submit(self, recipe: Recipe, summary: RecipeSummary, changes: bytes) -> NoReturn:
        """End the check. A script submits a job only to wait for the device, or without steps."""
        del summary, changes
        if recipe.settings.first_step == recipe.settings.steps:
            self._end(CheckResult(obstacle="its checkpoint has no steps left to train"))
        self._end(CheckResult(other_run=_UNKNOWN_RUN))

    def save_weights(self, recipe: Recipe, step: int) -> None:
        """Store nothing, because ``greedw export`` must not find a check's weights."""

    def end_job(self, own_steps: int | None, total: int) -> None:
        """Leave the result for a script that neither fails now nor trains again."""
        del total
        steps = formatting.plural(own_steps or 0, "step")
        obstacle = f"its training has ended after {steps}, which are too few for a hand-over"
        CheckResult(obstacle=obstacle).write(self._directory.path)

    def conclude_check(
        self, pending: PendingJob | None, step: int, steps: range, step_s: float
    ) -> None:
        """End the process with the forecast. Return if the job must be offered again first."""
        assert isinstance(pending, CheckedJob | None)
        age_s, greedw_s = process_age_s(os.getpid()), self._run.clock.greedw_s
        launch_s = process_age_s(os.getppid()) - age_s
        fleets, obstacle = tuple[FleetForecast, ...](), self._run.alone_reason
        notes = [_FIRST_TRAINING] if step == steps[-1] else []
        if pending is not None:
            try:
                fleets = pending.forecast(step, step_s)
            except DaemonError as error:
                obstacle = describe(error)
            if pending.other_run:
                self._end(CheckResult(other_run=pending.other_run))
            if pending.lacks_files:
                return
            obstacle = obstacle if pending.failure is None else pending.failure.text
            notes += _notes_of(pending)
            pending.withdraw()
        times_s = age_s - greedw_s, (steps.stop - step) * step_s, greedw_s + launch_s
        machine = self._run.clock.machine or script_machine()
        reason = "" if fleets else obstacle or "no machine has loaded it"
        self._end(CheckResult(machine, len(steps), *times_s, fleets, reason, notes=tuple(notes)))

    def _end(self, result: CheckResult) -> NoReturn:
        end_check(self._directory.path, result)


def _notes_of(pending: CheckedJob) -> list[str]:
    status = pending.status
    notes = list(status.warnings)
    if status.loading and status.forecast is not None:
        notes.append(f"the forecast omits {formatting.listing(status.loading)}: still loading")
    if status.absent:
        notes.append(f"the forecast omits {formatting.listing(status.absent)}: not connected")
    if shortage := pending.memory_obstacle():
        notes.append(f"a run may stay alone, because {shortage}")
    return notes
