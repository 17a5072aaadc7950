"""Starts the jobs of one training call, along the paths of ``script_role.py``."""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Final, NoReturn

import msgspec

from greedw_p2p.compute.program_errors import NeedsRanksError, ProgramError, format_names
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.host import print_note, print_warning
from greedw_p2p.compute.pytorch.tensors import is_lazy
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.errors import Cause, GreedwError
from greedw_p2p.scripts.guards.file_guard import watch_files
from greedw_p2p.scripts.guards.sample_digests import SampleDigests
from greedw_p2p.scripts.guards.schedule_guard import ScheduleGuard
from greedw_p2p.scripts.guards.step_guards import InputGuard, OwnStepWatch
from greedw_p2p.scripts.inputs.step_files import describe_files
from greedw_p2p.scripts.machine.debugging import without_breakpoints
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary, with_kept_steps
from greedw_p2p.scripts.recipes.sample_undo import restoring_samples
from greedw_p2p.scripts.recipes.weight_averages import AverageRule
from greedw_p2p.scripts.restart.script_changes import ScriptChanges
from greedw_p2p.scripts.restart.script_generators import GENERATORS, own_generator_states
from greedw_p2p.scripts.restart.worker_copies import WORKER_VALUES
from greedw_p2p.scripts.script_process import script_role as roles
from greedw_p2p.scripts.script_process.alone_reasons import AloneReasons
from greedw_p2p.scripts.script_process.divergence import Divergence
from greedw_p2p.scripts.script_process.examination import FirstStep, check_steps, record_set_up
from greedw_p2p.scripts.script_process.failures import (
    JOB_MAY_STAY,
    Backoff,
    FailureKind,
    ScriptFailure,
    describe,
    kind_of,
    warning_on_failure,
)
from greedw_p2p.scripts.script_process.job_follower import JobFollower
from greedw_p2p.scripts.script_process.loss_reports import refusing_reports
from greedw_p2p.scripts.script_process.order_guard import OrderGuard
from greedw_p2p.scripts.script_process.pending_guard import (
    CHANGED_SAMPLES,
    UNREPEATABLE_SAMPLES,
    PendingGuard,
)
from greedw_p2p.scripts.script_process.script_errors import belongs_to_script, suppressing_failures
from greedw_p2p.scripts.script_process.script_job import PendingJob, ScriptJob, ScriptRun
from greedw_p2p.scripts.script_process.shared_objects import exchange_obstacle


class JobStarts:
    """Owns the script's role, and performs the work between its transitions."""

    def __init__(
        self,
        recipe: Recipe,
        run: ScriptRun,
        on_use: Callable[[Divergence], None],
        abort: Callable[[ProgramError], NoReturn],
    ) -> None:
        """``on_use`` and ``abort`` are the arguments of each ``JobFollower``."""
        self._abort: Final = abort
        self._run: Final = run
        self._on_use: Final = on_use
        self._role: roles.Role = roles.Starting()
        self._has_followed = False
        self.order: Final = OrderGuard(recipe.orders, recipe.settings)
        self.reasons: Final = AloneReasons(
            run.explain_alone, run.suggest_other_machine, recipe.values.variable_remedy
        )
        self.backoff: Final = Backoff()
        """Delays a further job after a failure."""

        self.recipe = recipe
        """The recipe of the newest job."""

        self.changes: ScriptChanges | None = None
        """None until the script's set-up has been recorded."""

        self._first_samples: SampleDigests | None = None
        """The samples at that time, which the set-up of every later job reproduces."""

        run.changed_frozen = self._changed_frozen

    def _changed_frozen(self) -> set[int]:
        return set() if self.changes is None else self.changes.changed_unused_parameters()

    @property
    def role(self) -> roles.Role:
        """The current role."""
        return self._role

    def handle(self, event: roles.Event) -> None:
        """Change the role."""
        self._role, withdrawn = roles.transition(self._role, event)
        if withdrawn is not None:
            self._withdraw(withdrawn)

    def watch(self) -> None:
        """Wait for a further job, if there can be one."""
        if self.changes is None or not self._run.allows_jobs:
            self.handle(roles.GaveUp())
        else:
            self.handle(roles.TrainingChanged(OwnStepWatch(self.recipe, self.changes.ignored)))

    # -- failures ---------------------------------------------------------------------------------

    def fail(self, failure: ScriptFailure, *, is_printed: bool = False) -> None:
        """Leave the next steps to the script, which has the current weights, and say why."""
        run = self._run
        if isinstance(self.role, roles.Submitting | roles.Queued):
            self._stop_job(self.recipe.settings.first_step)
        if self.changes is None or not (run.survives_failures or run.prefers_own_steps):
            failure = failure._replace(kind=FailureKind.LASTING)
        if failure.kind is FailureKind.LASTING:
            self.handle(roles.GaveUp())
        else:
            self.watch()
        if failure.kind is FailureKind.OUTAGE:
            run.note_outage()
        self.backoff.add(failure.cost_s)
        if isinstance(self.role, roles.Alone):  # the message must not promise a further job
            failure = failure._replace(kind=FailureKind.LASTING)
        self.reasons.note_failure(failure, is_printed=is_printed)
        DEVICE_TURN.take()

    @contextmanager
    def surviving(self) -> Generator[None]:
        """Return a context whose failure leaves the script with its own steps."""
        try:
            yield
        except Exception as error:
            # A script that follows a job may lack the current weights.
            if belongs_to_script(error) or isinstance(self.role, roles.Following):
                raise
            self.fail(ScriptFailure.of(error))

    @contextmanager
    def _checking(self) -> Generator[None]:
        """Return a context for the checks without which no job may ever start."""
        try:
            yield
        except Exception as error:
            if belongs_to_script(error):
                raise
            self.fail(ScriptFailure.of(error)._replace(kind=FailureKind.LASTING))

    def _withdraw(self, pending: PendingJob) -> None:
        with warning_on_failure(JOB_MAY_STAY):
            self._run.withdraw(pending)

    def _stop_job(self, step: int) -> None:
        with warning_on_failure(JOB_MAY_STAY), self._run.leaving_job(step):
            pass

    def _refusing_reports(self) -> AbstractContextManager[None]:
        """Return a context for the first checks. A user who asks for a job accepts its logs."""
        return refusing_reports(self.recipe) if self._run.prefers_own_steps else nullcontext()

    # -- the training call ------------------------------------------------------------------------

    def start(self, *, has_trained: bool) -> None:
        """Offer or submit the first job; raises GreedwError if the script must not train alone."""
        try:
            self._start(has_trained=has_trained)
        except Exception as error:
            if not self._may_begin_alone(error):
                raise
            self._begin_alone(ScriptFailure.of(error))

    def _may_begin_alone(self, error: Exception) -> bool:
        if belongs_to_script(error) or isinstance(error, NeedsRanksError):
            return False
        if isinstance(error, GreedwError) and not self._run.prefers_own_steps:
            # Only a job applies the user's options, so its refusal stays an error.
            is_passing = kind_of(error) is FailureKind.OUTAGE or error.cause is Cause.NO_ROOM
            return is_passing and self._run.survives_failures
        return self._run.survives_failures

    def _begin_alone(self, failure: ScriptFailure) -> None:
        """Make up for the records and the checks that a restart and a further job need."""
        with self._checking():
            self._run.begin_alone(self.recipe, RecipeSummary.unexamined(self.recipe))
            with restoring_samples(self.recipe), self._refusing_reports():
                if self.changes is None:
                    self.changes = record_set_up(self.recipe)
                    check_steps(self.recipe)
                self._first_samples = SampleDigests(self.recipe)
            self.fail(failure)

    def _start(self, *, has_trained: bool) -> None:
        recipe, run = self.recipe, self._run
        watch_files(recipe)
        # A member may have drawn other random numbers before its lazy modules draw theirs.
        has_lazy = any(map(is_lazy, recipe.optimized))
        needs_state = has_trained or has_lazy or recipe.settings.first_step > 0
        if not run.prefers_own_steps or recipe.settings.first_step == recipe.settings.steps:
            self.follow(self._submit(*self._examine_now(needs_state=needs_state)))
            return
        pending = run.reserve(recipe)
        with ExitStack() as unless_used:
            unless_used.callback(self._withdraw, pending)
            if not pending.claim_device():
                unless_used.close()
                self._queue(*self._examine_now(needs_state=needs_state), waits=pending.pays_to_wait)
            # Checks after the first step would replace the casts that an autocast has cached.
            elif (waits := pending.pays_to_wait) or recipe.arithmetic.is_in_autocast:
                self._offer(pending, *self._examine_now(needs_state=needs_state), waits=waits)
            else:
                self._observe(pending, needs_state=needs_state)
            unless_used.pop_all()

    def restart(self, find_job: Callable[[], ScriptJob | None], *, has_state: bool) -> None:
        """Continue a run. ``find_job`` loads its resume point; raises GreedwError."""
        # The earlier process may have saved no state, because it could not make this record.
        with (
            nullcontext() if has_state else self._checking(),
            restoring_samples(self.recipe),
            nullcontext() if has_state else self._refusing_reports(),
        ):
            self.changes = record_set_up(self.recipe)
        job = find_job()
        if isinstance(self.role, roles.Alone):
            return
        watch_files(self.recipe)
        self.recipe.orders.watch.starting_workers = self._restarting_workers
        with suppressing_failures():  # that only delays a job
            self.changes.workers.begin_epoch(self.recipe.settings.first_step)
        if job is not None:
            follower = self._follower_of(job)  # without the job's state, the script must not train
            with self.surviving():
                self._note_start(follower)
            return
        # The earlier process may have failed these checks.
        with self._checking(), restoring_samples(self.recipe):
            check_steps(self.recipe)
            self.watch()

    @contextmanager
    def _restarting_workers(self) -> Generator[None]:
        """Return a context in which the data has the values of the earlier process's workers."""
        assert self.changes is not None, "the set-up has been recorded"
        with ExitStack() as stack:
            if names := self.changes.workers.assign_saved(stack):
                raise ProgramError(
                    "after the restart, the loader's workers would get a change of "
                    f"{format_names(names)} that the earlier workers have lacked",
                    hint="start a new run, and change the data between two epochs, with "
                    "persistent_workers=False",
                )
            yield

    def _observe(self, pending: PendingJob, *, needs_state: bool) -> None:
        recipe, run = self.recipe, self._run
        summary = RecipeSummary.unexamined(recipe, ignores_checks=run.ignores_checks)
        if needs_state:  # only the examination shows which tensors belong to that state
            run.postpone(pending, recipe, summary)
        else:
            run.offer(pending, recipe, summary, b"")
        first = FirstStep(recipe, None if needs_state else summary, run.excluding_time)
        self.handle(roles.FirstStepBegan(pending, first))

    def _examine_now(self, *, needs_state: bool) -> tuple[RecipeSummary, bytes]:
        with restoring_samples(self.recipe), self._refusing_reports():
            changes = record_set_up(self.recipe)
            check_steps(self.recipe)
            self.changes = changes
            encoded = changes.encode(self.recipe) if needs_state else b""
            return RecipeSummary.of(self.recipe, ignores_checks=self._run.ignores_checks), encoded

    def _queue(self, summary: RecipeSummary, encoded: bytes, *, waits: bool) -> None:
        job = self._submit(summary, encoded)
        self.handle(roles.JobQueued(job))
        pending = None if waits else self._run.replace_queued(self.recipe)
        if pending is None:
            self.follow(job)
        else:
            self._offer(pending, summary, encoded)

    # -- later steps ------------------------------------------------------------------------------

    def examine(self, role: roles.Observing, step: int) -> None:
        """Examine the script after its first step, and complete or replace the offer."""
        examination = None
        with (
            self._checking(),
            self._run.excluding_time(),
            without_breakpoints(),
            self._refusing_reports(),
        ):
            examination = role.first.examine()
        self.changes = role.first.changes
        if self.changes is None and self._run.needs_own_states:
            print_note("the script's states cannot be saved, so a restart repeats its training")
        if examination is None:  # pyright: ignore[reportUnnecessaryComparison] - a check has failed
            return
        self._require_intact_data(examination.guard.inputs)
        self._first_samples = examination.guard.samples
        if lasting := next((one for one in role.first.divergences if one.is_lasting), None):
            self.handle(roles.GaveUp())
            self.reasons.note_change(step, lasting)
            return
        summary = examination.summary
        with self._run.excluding_time():
            if summary is not None and self._run.complete_offer(role.pending, summary):
                self._note_offer(role.pending, examination.guard, step)
                return
        if role.first.summary is not None or role.first.divergences:
            self.watch()
        if not role.first.divergences:
            self.start_further(step, self.recipe.average_rules)

    def start_further(self, step: int, rules: list[AverageRule], kept_period: int = 0) -> None:
        """Offer or submit a job that starts from the script's current state."""
        assert self.changes is not None, "the script has been examined"
        if not self._is_loader_current(self.changes, step):
            return
        run, settings = self._run, with_kept_steps(self.recipe.settings, kept_period)
        settings = msgspec.structs.replace(settings, first_step=step)
        self.recipe = replace(self.recipe, settings=settings, average_rules=rules)
        with run.starting_job(), without_breakpoints(), self.surviving():
            if obstacle := self._unrepeatable_change(self.changes):
                self.handle(roles.GaveUp())
                self.reasons.note_change(step, obstacle)
                return
            watch_files(self.recipe)
            with restoring_samples(self.recipe):
                encoded = self.changes.encode(self.recipe)
                summary = RecipeSummary.of(self.recipe, ignores_checks=run.ignores_checks)
            if run.prefers_own_steps:
                pending = roles.pending_of(self.role) or run.reserve(self.recipe)
                self._offer(pending, summary, encoded)
            else:
                self.follow(self._submit(summary, encoded))

    def _unrepeatable_change(self, changes: ScriptChanges) -> Divergence | None:
        """Return a change that a further job would lack."""
        files = self.recipe.search.files
        files.poll()
        if not files.changed:
            return CHANGED_SAMPLES if self._has_hidden_sample_change(changes) else None
        if unsent := [path for path in files.changed if not self._run.can_resend(path)]:
            return Divergence(f"changed {describe_files(unsent)}", is_lasting=True)
        with restoring_samples(self.recipe):
            self._first_samples = SampleDigests(self.recipe)
        return None

    def _require_intact_data(self, inputs: InputGuard) -> None:
        if (error := inputs.damage) is not None:
            self._abort(error)

    def _has_hidden_sample_change(self, changes: ScriptChanges) -> bool:
        if (first := self._first_samples) is None:
            return False
        # The first recipe may not know all generators.
        with self.recipe.current_generators().with_unseeded().restoring():
            return first.have_changed() and not changes.may_explain(first.have_changed)

    def _is_loader_current(self, changes: ScriptChanges, step: int) -> bool:
        """Return whether the loader's workers have the script's changes. Otherwise, say so."""
        with self._run.excluding_time(), self.surviving():
            if not (name := changes.workers.lacking_change(step)):
                return True
            if not isinstance(self.role, roles.Watching):
                self.watch()
            text = (
                f"it has changed {name}, but its loader's workers still deliver the old data. To "
                "avoid this delay, change the data between two epochs"
            )
            self.reasons.note_failure(ScriptFailure(text, FailureKind.TEMPORARY))
        return False

    def check_workers(self, step: int) -> Divergence | None:
        """Compare the loader's workers with a job that is to compute the next step."""
        if self.changes is None or not self.changes.workers.may_lack_changes:
            return None
        try:
            name = self.changes.workers.lacking_change(step)
        except ProgramError as error:
            return Divergence.unverified(describe(error))
        return Divergence(f"changed {name} since its loader's workers started") if name else None

    def begin_epoch(self, step: int, epoch: int) -> None:
        """Check the start of an epoch, before the loader opens it."""
        self.order.begin_epoch(step, epoch, self._on_use)
        if self.changes is not None:
            # A script that stays alone needs this only for its restarts.
            with suppressing_failures() if isinstance(self.role, roles.Alone) else nullcontext():
                self.changes.workers.begin_epoch(step)

    def restart_parts(self, step: int) -> dict[str, object]:
        """Return a restart checkpoint's parts that continue the loader after a step."""
        parts = self.order.restart_parts()
        parts[GENERATORS] = own_generator_states(self.recipe.search)
        is_following = isinstance(self.role, roles.Following)
        if self.changes and (values := self.changes.workers.state(step, has_job=is_following)):
            parts[WORKER_VALUES] = values
        return parts

    def hand_over(self, role: roles.HandingOver, step: int) -> Divergence | None:
        """Start the pending job, or return the change that prevents that; raises GreedwError."""
        if change := role.guard.check_hand_over(step, role.saved):
            return change
        if change := self.check_workers(step):
            return change
        if change := self.order.prepare_hand_over(step, role.saved and role.saved.path):
            return change
        # All of the script's passes precede the worker's turn on a GPU.
        settings = msgspec.structs.replace(role.pending.settings, first_step=step)
        follower = JobFollower(self.recipe, settings, self._on_use, self._abort)
        follower.prepare_hand_over(role.guard.inputs)
        self._consider_thread(role.pending, role.guard)
        saved = role.saved
        state = saved and saved.step, saved and saved.path
        follower.job = self._run.hand_over(role.pending, *state, follower.share_objects)
        self._note_start(follower)
        return None

    def follow(self, job: ScriptJob) -> None:
        """Follow a submitted job, whose first step may be earlier than the recipe's."""
        self._note_start(self._follower_of(job))

    def _follower_of(self, job: ScriptJob) -> JobFollower:
        assert self.changes is not None, "the script has been examined"
        needs_job = not self._run.prefers_own_steps
        follower = JobFollower(
            self.recipe, job.settings, self._on_use, self._abort, needs_job=needs_job
        )
        follower.begin(job, self.changes.ignored)
        self._require_intact_data(follower.inputs)
        return follower

    def _submit(self, summary: RecipeSummary, encoded: bytes) -> ScriptJob:
        self.handle(roles.SubmissionBegan())
        return self._run.submit(self.recipe, summary, encoded)

    def _offer(
        self, pending: PendingJob, summary: RecipeSummary, encoded: bytes, *, waits: bool = False
    ) -> None:
        assert self.changes is not None, "the script has been examined"
        recipe, step = self.recipe, self.recipe.settings.first_step
        with ExitStack() as unless_offered:
            unless_offered.callback(self._withdraw, pending)
            self._run.offer(pending, recipe, summary, encoded, waits=waits)
            with restoring_samples(recipe, recipe.generators):
                inputs = InputGuard(recipe, step, self.changes.ignored)
                guard = PendingGuard(recipe, inputs, ScheduleGuard(recipe.optimization))
            self._require_intact_data(inputs)
            self._note_offer(pending, guard, step)
            unless_offered.pop_all()
        if waits and isinstance(self.role, roles.Offered) and pending.wait_at_start():
            self.handle(roles.JobReady(None))

    def _note_offer(self, pending: PendingJob, guard: PendingGuard, step: int) -> None:
        if isinstance(self.role, roles.Starting | roles.Queued):
            self._first_samples = guard.samples
        self.handle(roles.JobOffered(pending, guard))
        obstacle = guard.obstacle()
        if not (obstacle or guard.samples.are_repeatable or self._run.ignores_checks):
            obstacle = UNREPEATABLE_SAMPLES
        if obstacle:
            self.handle(roles.GaveUp())
            self.reasons.note_change(step, obstacle)
        else:
            self._consider_thread(pending, guard)

    def _consider_thread(self, pending: PendingJob, guard: PendingGuard) -> None:
        pending.consider_thread(self.recipe, exchange_obstacle(self.recipe, guard.inputs))

    def _note_start(self, follower: JobFollower) -> None:
        with ExitStack() as unless_followed:
            unless_followed.callback(self._stop_job, follower.first_step)
            self.order.follow(follower.first_step)
            self.handle(roles.JobStarted(follower))
            unless_followed.pop_all()
        self.reasons.note_job()
        if follower.job.settings.precision is Precision.FLOAT16 and not self._has_followed:
            print_warning(
                "a step whose float16 gradient overflows is repeated with a smaller loss scale, "
                "whereas python would skip it"
            )
        self._has_followed = True
