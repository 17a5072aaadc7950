"""The steps that a script computes itself, and the jobs that may take them over.

Rules:

1. While a job is pending, the script saves its state when the members are due to get one, and when
   the job is ready. It does so where a restart could continue, and only after the guards agree.
2. The job takes over at the start of the next step, if that state is still the script's.
3. A change of the training withdraws the job. Once the training has stayed the same for long
   enough, the members load a further job with the script's changes.
4. Nothing here costs the run: a failure leaves the script with its own steps.
"""

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from greedw_p2p.adapters.context.debugging import without_breakpoints
from greedw_p2p.adapters.guards.step_guards import InputGuard, OwnStepWatch
from greedw_p2p.adapters.recipes.recipe import Recipe
from greedw_p2p.adapters.recipes.recipe_summary import with_kept_steps
from greedw_p2p.adapters.recipes.weight_averages import AverageRule
from greedw_p2p.adapters.restart.checkpoint import RestartCheckpoint
from greedw_p2p.adapters.restart.own_states import SavingSchedule, write_own_state
from greedw_p2p.adapters.restart.script_changes import ScriptChanges
from greedw_p2p.adapters.user_process.job_follower import Divergence
from greedw_p2p.adapters.user_process.pending_guard import PendingGuard, state_mark
from greedw_p2p.adapters.user_process.script_job import PendingJob, ScriptJob, ScriptRun
from greedw_p2p.adapters.user_process.step_timer import StepTimer
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.errors import Exit, GreedwError
from greedw_p2p.programs.device_turn import DEVICE_TURN
from greedw_p2p.programs.host import print_note, print_warning

_START_FACTOR: Final = 2
"""A further job must be expected to take over this many times the work that its start costs."""

_KEPT_BYTES_PER_S: Final = 10**7
"""The most weights that a further job keeps per second of the script's own steps."""

_WATCH_FACTOR: Final = 100
"""The search for changes takes at most a hundredth of the time."""

_TURN_INTERVAL_S: Final = 30.0
"""Interval at which another run's process may have the device, as each turn moves the state."""

_REPORT_INTERVAL_S: Final = 0.25


class StartedJob(NamedTuple):
    """A job to follow, with the arguments of ``JobFollower``."""

    recipe: Recipe
    job: ScriptJob
    taken_over: tuple[int, InputGuard] | None = None


class _SavedState(NamedTuple):
    step: int
    path: Path
    mark: object


class OwnLoop:
    """One training call's own steps. ``step`` is always the number of steps taken."""

    def __init__(
        self,
        recipe: Recipe,
        run: ScriptRun,
        changes: ScriptChanges,
        average_rules: Callable[[], list[AverageRule]],
    ) -> None:
        """``average_rules`` returns the rules for a further job."""
        self._recipe, self._run, self._changes = recipe, run, changes
        self._average_rules, self.orders = average_rules, recipe.orders
        self._timer = StepTimer(run.own_time_s, run.core_wait_s)
        self._schedule = SavingSchedule(recipe)
        self._pending: tuple[PendingJob, PendingGuard] | None = None
        self._watch: OwnStepWatch | None = None
        """Set while the script waits for its training to become stable."""

        self._changed_step, self._interval = recipe.settings.first_step, 0
        """The step of the script's newest change, and its distance from the one before."""

        self._saved_step, self._kept_period, self._unreported = recipe.settings.first_step, 0, 0
        self._for_hand_over: _SavedState | None = None
        self._next_watch_s = self._next_turn_s = self._next_report_s = 0.0
        self._can_save, self._reported_delay_s = True, 0.0

    @property
    def may_have_job(self) -> bool:
        """Whether a job may still take over."""
        return self._pending is not None or self._watch is not None

    def begin(self, pending: PendingJob) -> StartedJob | None:
        """Begin with a pending job, and return it if it takes over before the first step."""
        step = self._recipe.settings.first_step
        if not self._guard(pending, step):
            return None
        with pending.waiting_at_start():
            return self._hand_over(step, None) if pending.is_ready else None

    def watch(self, step: int) -> None:
        """Begin without a job, and treat the training as stable."""
        self._changed_step, self._interval = step, self._recipe.settings.steps
        if math.isfinite(self._run.start_seconds()):
            self._watch = OwnStepWatch(self._recipe, self._changes.ignored)

    def begin_step(self, step: int) -> StartedJob | None:
        """Note the start of a step, and return the job that computes it, if any."""
        saved, self._for_hand_over = self._for_hand_over, None
        start = None
        if self._pending is not None:
            self._check_pending(self._pending[0], step)
        elif self._watch is not None:
            start = self._consider_further_job(self._watch, step)
        if self._pending is not None and saved is not None and saved.step == step:
            start = self._hand_over(step, saved)
        if start is None:
            self._share_device()
            self._timer.begin()
        return start

    def end_step(self, step: int, *, is_skipped: bool) -> None:
        """Note the end of a step."""
        if self._pending is not None:
            self._pending[1].end_step(step, is_skipped=is_skipped)
        elif self._watch is not None:
            self._watch.end_step(step)
        is_shared = self._pending is not None and self._pending[0].is_loading_here
        self._timer.end(is_kept=self._recipe.settings.keeps(step), is_shared=is_shared)
        self._unreported += 1
        if time.monotonic() >= self._next_report_s:
            self._next_report_s = time.monotonic() + _REPORT_INTERVAL_S
            step_s = self._report_steps()
            if self._pending is not None:
                self._pending[0].note_progress(step, step_s)

    def finish(self) -> None:
        """Note the end of the training."""
        self._report_steps()

    def note_change(
        self, step: int, change: Divergence, *, is_ending: bool = False, has_left_job: bool = False
    ) -> None:
        """Withdraw a pending job, and wait for a stable training unless the change is lasting."""
        is_pending = self._pending is not None
        self._interval, self._changed_step = step - self._changed_step, step
        self._timer.interrupt()
        if change.needs_weights:
            self._kept_period = math.gcd(self._kept_period, step)
        self._withdraw()
        if change.is_lasting or is_ending or not math.isfinite(self._run.start_seconds()):
            self._watch = None
            if is_pending and not is_ending:
                print_warning(change.describe(step))
        elif is_pending or has_left_job:
            self._watch = OwnStepWatch(self._recipe, self._changes.ignored)

    # -- states -----------------------------------------------------------------------------------

    def is_state_due(self, step: int) -> bool:
        """Return whether ``save`` is to be called after this step."""
        if not self._can_save or step == self._saved_step:
            return False
        settings, run = self._recipe.settings, self._run
        if self._pending is not None and step < settings.steps:
            pending = self._pending[0]
            is_wanted = pending.wants_state and self._schedule.allows_publication
            if pending.is_ready or (is_wanted and run.needs_own_states):
                return True
        return run.needs_own_states and self._schedule.is_due(is_kept=settings.keeps(step))

    def save(
        self, step: int, parts: Callable[[], Mapping[str, object]]
    ) -> RestartCheckpoint | None:
        """Write a restart checkpoint with the script's state, and make it the resume point."""
        started_s, self._saved_step = time.monotonic(), step
        with self._run.excluding_time(), without_breakpoints():
            try:
                return self._save(step, parts)
            except GreedwError as error:
                self._can_save, self._watch = False, None
                self._withdraw()
                print_warning(
                    f"the state after step {step:,} cannot be saved, so the script stays on this "
                    f"machine, and a restart repeats the steps since its last saved state: {error}"
                )
                return None
            finally:
                self._schedule.add(started_s)

    def save_start(self, step: int, parts: Mapping[str, object]) -> RestartCheckpoint | None:
        """Write a restart checkpoint before the first step, whose state the set-up repeats."""
        if self._pending is None or not self._run.needs_own_states:
            return None
        checkpoint = RestartCheckpoint(Path(self._run.own_restart_path(step)))
        with suppress(OSError, GreedwError):  # a restart then begins as a new run would
            checkpoint.write(parts)
            self._run.record_own_state(step, str(checkpoint.path), is_published=True)
            return checkpoint
        return None

    def _save(self, step: int, parts: Callable[[], Mapping[str, object]]) -> RestartCheckpoint:
        recipe, run = self._recipe, self._run
        if self._pending is not None and (step == recipe.settings.steps or recipe.is_ending()):
            self._withdraw()
        if self._pending is not None and (change := self._pending[1].check(step)):
            self.note_change(step, change)
        pending = None if self._pending is None else self._pending[0]
        if pending is None:  # the script may train other parameters by now
            recipe = replace(recipe, orders=self.orders)
        changes = self._changes.encode(recipe) if pending is None else pending.changes
        is_ready = pending is not None and pending.is_ready
        is_published = pending is not None and pending.wants_state and not is_ready
        path = Path(run.own_restart_path(step))
        checkpoint = write_own_state(recipe, path, parts(), changes, run.trained_before)
        run.record_own_state(step, str(path), is_published=is_published)
        if is_published:
            self._schedule.published_s = time.monotonic()
        if is_ready:
            self._for_hand_over = _SavedState(step, path / OWN_STATE, state_mark(recipe))
        return checkpoint

    # -- jobs -------------------------------------------------------------------------------------

    def _guard(self, pending: PendingJob, step: int) -> bool:
        """Record the inputs of a new pending job, and return whether a job could use them."""
        guard = PendingGuard(self._recipe, self._changes.ignored)
        self._pending, self._watch = (pending, guard), None
        self._schedule.published_s = -math.inf
        if obstacle := guard.obstacle():
            self.note_change(step, obstacle)
        return obstacle is None

    def _withdraw(self) -> None:
        if self._pending is not None:
            self._pending = None
            self._run.withdraw()

    def _check_pending(self, pending: PendingJob, step: int) -> None:
        if failure := pending.failure:
            self._withdraw()
            print_warning(f"the script continues on this machine only, because {failure}")
        elif pending.has_started:
            print_note(
                "the members have lost contact with the script, and have continued from an earlier "
                "state. Their job is stopped, and the script's own steps count"
            )
            self._withdraw()
            self.watch(step)

    def _hand_over(self, step: int, saved: _SavedState | None) -> StartedJob | None:
        assert self._pending is not None, "a job is pending"
        pending, guard = self._pending
        with self._run.excluding_time():
            change = guard.check_optimizer()
            if saved is not None and saved.mark != state_mark(self._recipe):
                change = change or Divergence("changed its weights or its optimizer")
            if change is not None:
                self.note_change(step, change)
                return None
            self._report_steps()
            try:
                job = pending.hand_over(saved and saved.step, str(saved.path) if saved else "")
            except GreedwError as error:
                is_refused = getattr(error, "exit_code", 0) == Exit.INCOMPATIBLE
                print_warning(f"the job cannot take over, so the script continues: {error}")
                self.note_change(step, Divergence("lost its job"), is_ending=is_refused)
                return None
        self._pending = None
        return self._started(StartedJob(self._recipe, job, (step, guard.inputs)))

    def _started(self, start: StartedJob) -> StartedJob:
        self._recipe, self._watch = start.recipe, None
        self._timer.interrupt()
        return start

    def _consider_further_job(self, watch: OwnStepWatch, step: int) -> StartedJob | None:
        recipe, settings, run = self._recipe, self._recipe.settings, self._run
        if (started_s := time.monotonic()) < self._next_watch_s:
            return None
        with run.excluding_time():
            has_baseline, has_changed = watch.has_baseline, watch.has_changed()
        if (start_s := run.start_seconds()) and has_baseline:
            self._next_watch_s = started_s + _WATCH_FACTOR * (time.monotonic() - started_s)
        if has_changed:
            self.note_change(step, Divergence("changed its training again"))
            return None
        steps = min(max(step - self._changed_step, self._interval), settings.steps - step)
        step_s = self._timer.step_s if has_baseline else 0.0
        kept_s = self._kept_period * step_s or math.inf
        if (
            not step_s
            or steps * step_s < _START_FACTOR * start_s
            or sum(one.numel() * 4 for one in recipe.optimized) > _KEPT_BYTES_PER_S * kept_s
        ):
            return None
        settings = with_kept_steps(settings, self._kept_period)
        further = replace(
            recipe,
            settings=msgspec.structs.replace(settings, first_step=step),
            orders=self.orders,
            average_rules=self._average_rules(),
        )
        try:
            with run.excluding_time():
                changes = self._changes.encode(further)
                if not run.prefers_own_steps:
                    return self._started(StartedJob(further, run.submit(further, changes)))
                pending, self._recipe = run.offer(further, changes), further
                self._saved_step = step
                self._guard(pending, step)
        except GreedwError as error:
            print_warning(f"no further job can start, so the script stays on this machine: {error}")
            self._watch = None
        return None

    def _share_device(self) -> None:
        """Give a waiting process its turn on the device."""
        is_own_worker = self._pending is not None and self._pending[0].is_loading_here
        if (is_own_worker or time.monotonic() >= self._next_turn_s) and DEVICE_TURN.is_wanted():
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
