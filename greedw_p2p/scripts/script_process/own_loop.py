"""The steps that a script computes itself, and the jobs that may take them over.

Rules:

1. While a job is pending, the script saves its state when the members are due to get one, and when
   the job is ready. It does so where a restart could continue, and only after the guards agree.
2. The job takes over at the start of the next step, if that state is still the script's.
3. A change of the training withdraws the job. Once the training has stayed the same for long
   enough, the members load a further job with the script's changes.
4. Nothing here costs the run: a failure leaves the script with its own steps. Unless it is lasting,
   a further job is offered after a pause, and once the script's state can be saved.
"""

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.host import print_note
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.errors import GreedwError
from greedw_p2p.scripts.guards.step_guards import OwnStepWatch
from greedw_p2p.scripts.machine.debugging import without_breakpoints
from greedw_p2p.scripts.recipes.sample_undo import restoring_samples
from greedw_p2p.scripts.recipes.weight_averages import AverageRule
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.restart.own_states import SavingSchedule, save_own_state
from greedw_p2p.scripts.script_process import script_role as roles
from greedw_p2p.scripts.script_process.divergence import Divergence
from greedw_p2p.scripts.script_process.failures import (
    Backoff,
    FailureKind,
    ScriptFailure,
    describe,
    warning_on_failure,
)
from greedw_p2p.scripts.script_process.job_starts import JobStarts
from greedw_p2p.scripts.script_process.pending_guard import HandOverState, state_mark
from greedw_p2p.scripts.script_process.script_errors import belongs_to_script
from greedw_p2p.scripts.script_process.script_job import PendingJob, ScriptRun
from greedw_p2p.scripts.script_process.step_sizes import read_mean_size, size_of
from greedw_p2p.scripts.script_process.step_timer import StepTimer

_START_FACTOR: Final = 2
"""A further job must be expected to take over this many times the work that its start costs."""

_KEPT_BYTES_PER_S: Final = 10**7
"""The most weights that a further job keeps per second of the script's own steps."""

_WATCH_FACTOR: Final = 100
"""The search for changes takes at most a hundredth of the time."""

_TURN_INTERVAL_S: Final = 30.0
"""Interval at which another run's process may have the device, as each turn moves the state."""

_REPORT_INTERVAL_S: Final = 0.25

_CHECKED_S: Final = 10.0
_CHECKED_STEPS_MAX: Final = 50
"""``greedw check`` times a script's steps until it reaches one of these limits."""


class OwnLoop:
    """One training call's own steps. ``step`` is always the number of steps taken."""

    def __init__(
        self, starts: JobStarts, run: ScriptRun, average_rules: Callable[[], list[AverageRule]]
    ) -> None:
        """``average_rules`` returns the rules for a further job."""
        settings = starts.recipe.settings
        self._starts: Final = starts
        self._run: Final = run
        self._average_rules: Final = average_rules
        self._timer: Final = StepTimer(run.own_time_s, run.core_wait_s)
        self._schedule: Final = SavingSchedule(starts.recipe)
        self._first_step: Final = settings.first_step
        self._changed_step = settings.first_step
        self._interval = settings.steps
        """The step of the script's newest change, and its distance from the one before."""

        self._saved_step = settings.first_step
        self._kept_period = self._unreported = 0
        self._next_watch_s = self._next_turn_s = self._next_report_s = 0.0
        self._reported_delay_s = 0.0
        self._followed_steps = self._followed_size = 0
        """The number of steps that jobs have computed, and the size of their batches."""

        self._followed_range = range(0)
        self._failed_saves: Backoff | None = None
        """None unless the newest attempt to save a state has failed."""

    def begin_step(self, step: int) -> None:
        """Note the start of a step, which a job may now take over."""
        with self._starts.surviving():
            self._advance_job(step)
        if self._run.is_check:
            self._conclude_check(step)
        self.hand_over_if_ready(step)
        if isinstance(self._starts.role, roles.Following):
            self._timer.interrupt()
        else:
            self._share_device()
            self._timer.begin()

    def _advance_job(self, step: int) -> None:
        match role := self._starts.role:
            case roles.Observing(_, first) if first.is_observed:
                self._starts.examine(role, step)
                for change in first.divergences:
                    self.note_change(step, change)
            case roles.Offered(pending) | roles.HandingOver(pending):
                self._check_pending(pending, step)
            case roles.Watching(watch):
                self._consider_further_job(watch, step)
            case _:
                pass

    def _conclude_check(self, step: int) -> None:
        """End ``greedw check`` once enough steps are timed."""
        recipe, step_s = self._starts.recipe, self._timer.step_s
        steps = range(self._first_step, recipe.settings.steps)
        count = step - steps.start
        is_enough = count >= _CHECKED_STEPS_MAX or count * step_s >= _CHECKED_S
        if not (count and (step == steps[-1] or (is_enough and self._timer.is_measured))):
            return
        with self._run.excluding_time(), without_breakpoints():
            size = read_mean_size(recipe, steps) if self._timer.has_unequal_steps else 0
            mean_s = self._timer.time_s(size) if size else step_s
            self._run.conclude_check(roles.pending_of(self._starts.role), step, steps, mean_s)
        self._timer.interrupt()

    def hand_over_if_ready(self, step: int) -> None:
        """Start the pending job, if its state has been saved."""
        if isinstance(role := self._starts.role, roles.HandingOver):
            with self._starts.surviving(), self._run.excluding_time(), without_breakpoints():
                self._report_steps()
                if change := self._starts.hand_over(role, step):
                    self.note_change(step, change)

    def note_batch(self, batch: Batch) -> None:
        """Note a batch of the current step, also if a job computes it."""
        if isinstance(self._starts.role, roles.Following):
            self._followed_size += size_of(batch)
        else:
            self._timer.add_size(size_of(batch))

    def end_followed_step(self, step: int) -> None:
        """Note the end of a step that a job has computed."""
        first = self._followed_range.start if self._followed_steps else step - 1
        self._followed_range = range(first, step)
        self._followed_steps += 1

    def end_step(self, step: int, *, is_skipped: bool) -> None:
        """Note the end of a step."""
        with self._starts.surviving():
            self._end_step(step, is_skipped=is_skipped)

    def _end_step(self, step: int, *, is_skipped: bool) -> None:
        match self._starts.role:
            case roles.Observing(_, first):
                first.schedule.end_own_step(step, is_skipped=is_skipped)
            case roles.Offered(_, guard) | roles.HandingOver(_, guard):
                guard.schedule.end_own_step(step, is_skipped=is_skipped)
            case roles.Watching(watch):
                watch.end_step(step)
            case _:
                pass
        pending = roles.pending_of(self._starts.role)
        is_shared = pending is not None and pending.is_loading_here
        self._timer.end(is_kept=self._starts.recipe.settings.keeps(step), is_shared=is_shared)
        self._unreported += 1
        if time.monotonic() >= self._next_report_s:
            self._next_report_s = time.monotonic() + _REPORT_INTERVAL_S
            step_s = self._report_steps()
            if pending is not None:
                pending.note_progress(step, step_s)

    def finish(self) -> None:
        """Note the end of the training."""
        with warning_on_failure("the run's time is incomplete"):
            self._report_steps()
            self._report_followed_steps()

    def _report_followed_steps(self) -> None:
        """Report the time that the script would have needed for the steps of its jobs."""
        if not (self._followed_steps and self._timer.is_measured):
            return
        size = self._followed_size / self._followed_steps
        if not size and self._timer.has_unequal_steps:  # greedw.train reads no batch for a job
            with self._run.excluding_time(), without_breakpoints():
                size = read_mean_size(self._starts.recipe, self._followed_range)
        step_s = self._timer.time_s(size) if size else self._timer.step_s
        self._run.note_followed_steps(self._followed_steps, step_s)

    def note_failure(self, step: int, error: Exception) -> None:
        """Note a failure that the caller has reported, and offer a job again later."""
        self._note_stable_training(step)
        self._timer.interrupt()
        self._starts.fail(ScriptFailure.of(error), is_printed=True)

    def _note_stable_training(self, step: int) -> None:
        self._changed_step = step
        self._interval = self._starts.recipe.settings.steps

    def note_change(self, step: int, change: Divergence, *, is_ending: bool = False) -> None:
        """Withdraw a pending job, and wait for a stable training unless the change is lasting."""
        role = self._starts.role
        if isinstance(role, roles.Observing) and not is_ending:
            role.first.divergences.append(change)
            return
        self._interval = step - self._changed_step
        self._changed_step = step
        self._timer.interrupt()
        if change.needs_weights:
            self._kept_period = math.gcd(self._kept_period, step)
        if change.is_lasting or is_ending:
            self._starts.handle(roles.GaveUp())
        elif not isinstance(role, roles.Watching):
            self._starts.watch()
        if not (is_ending or isinstance(role, roles.Alone)):
            is_printed = isinstance(role, roles.CatchingUp)
            self._starts.reasons.note_change(step, change, is_printed=is_printed)

    # -- states -----------------------------------------------------------------------------------

    def is_state_due(self, step: int) -> bool:
        """Return whether ``save`` is to be called after this step."""
        with self._starts.surviving():
            return self._is_state_due(step)
        return False

    def _is_state_due(self, step: int) -> bool:
        if self._starts.changes is None or step == self._saved_step:
            return False
        if self._failed_saves is not None:
            return self._failed_saves.is_over
        settings, run = self._starts.recipe.settings, self._run
        if isinstance(role := self._starts.role, roles.Offered) and step < settings.steps:
            is_wanted = role.pending.wants_state and self._schedule.allows_publication
            if role.pending.is_ready or (is_wanted and run.needs_own_states):
                return True
        return run.needs_own_states and self._schedule.is_due(is_kept=settings.keeps(step))

    def save(
        self, step: int, parts: Callable[[], Mapping[str, object]]
    ) -> RestartCheckpoint | None:
        """Write a restart checkpoint with the script's state, and make it the resume point."""
        started_s = time.monotonic()
        self._saved_step = step
        with self._run.excluding_time(), without_breakpoints():
            try:
                checkpoint = self._save(step, parts)
            except Exception as error:
                if belongs_to_script(error):
                    raise
                self._note_failed_save(step, error, time.monotonic() - started_s)
                return None
            finally:
                self._schedule.add(started_s)
        self._failed_saves = None
        return checkpoint

    def _note_failed_save(self, step: int, error: Exception, cost_s: float) -> None:
        if self._failed_saves is None:
            self._failed_saves = Backoff()
            text = (
                f"the state after step {step:,} cannot be saved, so that a restart would repeat "
                f"the steps since the last saved state: {describe(error)}"
            )
            self._starts.fail(ScriptFailure(text, FailureKind.TEMPORARY))
        self._failed_saves.add(cost_s)

    def save_start(self, step: int, parts: Mapping[str, object]) -> RestartCheckpoint | None:
        """Write a restart checkpoint before the first step, whose state the set-up repeats."""
        pending = roles.pending_of(self._starts.role)
        if pending is None or not self._run.needs_own_states:
            return None
        # Without this checkpoint, a restart begins as a new run would.
        with self._starts.surviving(), suppress(OSError, GreedwError):
            checkpoint = RestartCheckpoint(Path(self._run.own_restart_path(step)))
            checkpoint.write(parts)
            self._run.record_own_state(step, str(checkpoint.path), pending, is_published=True)
            return checkpoint
        return None

    def _save(self, step: int, parts: Callable[[], Mapping[str, object]]) -> RestartCheckpoint:
        starts, run = self._starts, self._run
        assert starts.changes is not None, "a state is due"
        # An unverified script may train other parameters by now.
        recipe = starts.recipe if self._verify_training(step) else replace(starts.recipe)
        pending = roles.pending_of(starts.role)
        is_ready = pending is not None and pending.is_ready
        is_published = pending is not None and pending.wants_state and not is_ready
        path = Path(run.own_restart_path(step))
        with restoring_samples(recipe):  # a new recipe observes a step
            checkpoint = save_own_state(recipe, path, parts(), starts.changes, run.trained_before)
        self._schedule.note_written(checkpoint)
        run.record_own_state(step, str(path), pending, is_published=is_published)
        if is_published:
            self._schedule.published_s = time.monotonic()
        if is_ready and isinstance(starts.role, roles.Offered):
            saved = HandOverState(step, str(path / OWN_STATE), state_mark(recipe))
            starts.handle(roles.JobReady(saved))
        return checkpoint

    def _verify_training(self, step: int) -> bool:
        """Return whether the recipe still holds, and withdraw a job that cannot start any more."""
        role = self._starts.role
        if not isinstance(role, roles.Offered | roles.HandingOver):
            return isinstance(role, roles.Observing)
        recipe = self._starts.recipe
        change = role.guard.check(step)
        if step == recipe.settings.steps or recipe.is_ending():
            self._starts.handle(roles.GaveUp())
        elif change:
            self.note_change(step, change)
        return change is None

    # -- jobs -------------------------------------------------------------------------------------

    def _check_pending(self, pending: PendingJob, step: int) -> None:
        if failure := pending.failure:
            self._starts.fail(failure)
        elif pending.lacks_files:
            self._starts.watch()
            self._starts.start_further(step, self._average_rules(), self._kept_period)
        elif pending.has_started:
            print_note(
                "the other machines have lost contact with the script, and have continued from an "
                "earlier state. Their job is stopped, and the script's own steps count"
            )
            self._note_stable_training(step)
            self._starts.watch()

    def _consider_further_job(self, watch: OwnStepWatch, step: int) -> None:
        recipe, run = self._starts.recipe, self._run
        if self._failed_saves is not None or not self._starts.backoff.is_over:
            return
        if (started_s := time.monotonic()) < self._next_watch_s:
            return
        with run.excluding_time():
            has_baseline = watch.has_baseline
            change = watch.find_change()
        if (start_s := run.start_seconds()) and has_baseline:
            self._next_watch_s = started_s + _WATCH_FACTOR * (time.monotonic() - started_s)
        if change:
            self.note_change(step, Divergence(change))
            return
        steps = min(max(step - self._changed_step, self._interval), recipe.settings.steps - step)
        step_s = self._timer.step_s if has_baseline else 0.0
        kept_s = self._kept_period * step_s or math.inf
        if (
            not step_s
            or steps * step_s < _START_FACTOR * start_s
            or sum(one.numel() * 4 for one in recipe.optimized) > _KEPT_BYTES_PER_S * kept_s
        ):
            return
        self._schedule.published_s = -math.inf
        self._starts.start_further(step, self._average_rules(), self._kept_period)

    def _share_device(self) -> None:
        """Give another run's process its turn on the device."""
        if time.monotonic() >= self._next_turn_s and DEVICE_TURN.is_wanted():
            with self._run.excluding_time(), DEVICE_TURN.released():
                self._timer.interrupt()
            self._next_turn_s = time.monotonic() + _TURN_INTERVAL_S

    def _report_steps(self) -> float:
        """Report the newest steps to the run, and return their time; 0 if it is unknown."""
        step_s = self._timer.step_s if self._timer.is_measured else 0.0
        delay_s = self._timer.delay_s
        self._run.note_own_steps(self._unreported, step_s, delay_s - self._reported_delay_s)
        self._unreported, self._reported_delay_s = 0, delay_s
        return step_s
