"""The script's own loop in the user's process: greedw distributes only what it has verified.

The script begins with its own steps (``own_loop.py``), unless it has to wait for its job. While it
follows a job, it computes no gradients, and takes each step's loss from the job. Guards check each
step (``job_follower.py``). If the script diverges, or if this machine is fastest alone, the job is
stopped, and the script's own code computes the further steps from the exact state.
``script_role.py`` has these roles and their transitions.

A failure of the job, of the cluster or of the guards takes the same path, unless the run's options
ask for its error. If catching up fails too, the script is restarted from its resume point. An
error of its own then occurs again, in its own loop. A run whose weights cannot be corrected at all
is aborted.
"""

import math
import shutil
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Final, NoReturn, TypeVar

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.host import print_note, print_warning
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.description.program_settings import ZERO_LOSS
from greedw_p2p.errors import CheckpointError, GreedwError, cause_and_subject, with_hint
from greedw_p2p.scripts.inputs.input_records import undone
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.weight_averages import INTERCEPTORS, AverageRule, averages_of
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.restart.own_states import SavingTime, unused_parts
from greedw_p2p.scripts.restart.worker_copies import is_in_shared_memory
from greedw_p2p.scripts.script_code.origins import call_stack, package_name
from greedw_p2p.scripts.script_process import alone_reasons, failures
from greedw_p2p.scripts.script_process import script_role as roles
from greedw_p2p.scripts.script_process.divergence import NOT_FASTER, Divergence, divergence_of
from greedw_p2p.scripts.script_process.job_follower import JobFollower
from greedw_p2p.scripts.script_process.job_starts import JobStarts
from greedw_p2p.scripts.script_process.own_loop import OwnLoop
from greedw_p2p.scripts.script_process.script_errors import JobLeftError, belongs_to_script
from greedw_p2p.scripts.script_process.script_job import ScriptJob, ScriptRun

_ZERO_LOSS_MAX: Final = ZERO_LOSS * 2**20
"""Upper bound on the sum of ``ZERO_LOSS`` over the samples of a step."""

ResultT = TypeVar("ResultT")


def _exit_with(error: ProgramError) -> NoReturn:
    raise SystemExit(f"error: {with_hint(error, error.hint)}")


class RemoteTraining:
    """One training call. Adapters report its epochs and batches, and ask who computes them."""

    def __init__(
        self,
        recipe: Recipe,
        run: ScriptRun,
        force_restart: Callable[[Exception], None] = lambda _: None,
        abort: Callable[[ProgramError], NoReturn] = _exit_with,
    ) -> None:
        """Stand at the recipe's first step.

        ``force_restart`` ends this process, if it can, and ``abort`` ends the run.
        """
        self._force_restart: Final = force_restart
        self._run: Final = run
        self.step = self._first_step = recipe.settings.first_step
        """The number of optimizer steps that the script has taken."""

        self._starts: Final = JobStarts(recipe, run, self._diverge, abort)
        self._own: Final = OwnLoop(self._starts, run, self._learned_rules)
        self._pending: list[Callable[[], object]] = []
        """Functions that compute the gradients of the current step's batches so far."""

        self._left: JobFollower | None = None
        """The follower of a job that the script has left since its last step."""

        self._begun_step = -1
        self._result_step = 0
        self._update_steps: Final[dict[int, list[int]]] = {}
        self._hooks: Final = ExitStack()
        self._saving: Final = SavingTime()
        self._unsaved_step: int | None = None
        """The newest kept step whose restart checkpoint has failed, or was omitted to save time."""

        self._reported: Final = set[object]()
        self.is_skipped = False
        """Whether the script has skipped all batches of the step that ``loss`` last waited for."""

    def start(self, *, has_trained: bool = False) -> None:
        """Offer or submit a job; raises GreedwError, after which ``stay_alone`` may follow."""
        with self._run.starting_job():
            self._starts.start(has_trained=has_trained)
        self._own.hand_over_if_ready(self.step)
        self._watch_updates()

    def restart(self, find_job: Callable[[], ScriptJob | None], *, has_state: bool = True) -> None:
        """Continue a run. ``find_job`` loads its resume point; raises GreedwError."""
        self._starts.restart(find_job, has_state=has_state)
        self._watch_updates()

    def stay_alone(self) -> None:
        """Compute all steps without a job."""
        self._starts.handle(roles.GaveUp())
        self._watch_updates()

    def _watch_updates(self) -> None:
        optimizer = self._recipe.optimizer
        self._hooks.enter_context(optimizer.register_step_post_hook(self._after_step))
        if not optimizer.__module__.startswith("torch.optim."):  # those never write to their groups
            self._hooks.enter_context(optimizer.register_step_pre_hook(self._before_step))
        for number, average, _ in averages_of(self._recipe.optimized):
            INTERCEPTORS[id(average)] = partial(self._defers_update, number)
            self._hooks.callback(INTERCEPTORS.pop, id(average), None)

    @property
    def _recipe(self) -> Recipe:
        return self._starts.recipe

    @property
    def _follower(self) -> JobFollower | None:
        role = self._starts.role
        return role.follower if isinstance(role, roles.Following | roles.Ended) else None

    @property
    def _job(self) -> ScriptJob | None:
        return None if self._follower is None else self._follower.job

    @property
    def is_following(self) -> bool:
        """Whether a job computes the steps."""
        return self._follower is not None

    @property
    def needs_hooks(self) -> bool:
        """False if neither a job nor a saved state can follow. Only the steps are then counted."""
        return not (isinstance(self._starts.role, roles.Alone) and self._starts.changes is None)

    @property
    def is_outdated(self) -> bool:
        """Whether the weights in this process are those of an earlier step."""
        return self._follower is not None and self._follower.is_outdated

    @property
    def is_at_kept_step(self) -> bool:
        """Whether the weights in this process are current, and a restart could load them."""
        if (job := self._job) is None:
            return self._begun_step != self.step and self._own.is_state_due(self.step)
        return not self.is_outdated and self.step != job.settings.first_step

    def accept_set_up(self) -> None:
        """Accept the changes to the loss that a restarted script makes before its first batch."""
        self._follow(JobFollower.accept_set_up)

    # -- the adapter's reports --------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> None:
        """Check the sampler before it draws an epoch's order."""
        check = partial(self._starts.begin_epoch, self.step, epoch)
        if self._follower is None:
            with self._starts.surviving():
                check()
        else:
            self._follow(lambda _: check())

    def computing(self) -> AbstractContextManager[None]:
        """Return the context for a call of the loss in one of the script's own steps."""
        role = self._starts.role
        if isinstance(role, roles.Observing) and not role.first.is_observed:
            return role.first.observing()
        return nullcontext()

    def starting_workers(self) -> AbstractContextManager[None]:
        """Return the context in which loader workers start within an epoch.

        Under python, they would have started before the change for which the script leaves its job.
        """
        changes = [] if self._left is None else self._left.changed_inputs()
        return undone(one for one in changes if not is_in_shared_memory(one))

    def _begin_step(self) -> None:
        """Change between a job and the script's own steps."""
        is_new = self._begun_step != self.step
        self._begun_step = self.step
        if not is_new or self.step >= self._recipe.settings.steps:
            return
        last = None if self._job is None else self._job.return_step
        if last is not None and self.step >= last:
            self._diverge(NOT_FASTER)
        if self.step == self._first_step:
            self._diverge(self._follow(lambda _: self._starts.check_workers(self.step)))
        if self._follower is None:
            self._own.begin_step(self.step)

    def end_step(self, steps_done: int) -> None:
        """Count a step whose optimizer step the script's loss scaler has skipped, if it has."""
        if self._follower is None and steps_done == self.step + 1:
            self.step = steps_done
            self._own.end_step(self.step, is_skipped=True)

    def begin_batch(self, index: int | None = None, *, needs_norm: bool = False) -> float | None:
        """Return the loss of the current step if the job computes it, and otherwise None.

        The loss is the total over the step's batches. ``index`` is the batch's position in its
        epoch; None stands for all batches of the step.

        The gradient norm arrives after the loss. If the step ``needs_norm``, it waits for both now,
        while the script can still compute the step itself after a failure.

        Raises:
            GreedwError: a user has stopped the job, or the run does not survive its failure.
        """
        settings = self._recipe.settings
        first = self.step % settings.steps_per_epoch * settings.accumulate
        batches = range(first, first + settings.batches_in(self.step))
        if self.step >= settings.steps:
            self.diverge(f"continued after its {settings.steps:,} planned steps")
        elif index is not None and index not in batches:
            self.diverge("skipped batches")
        elif index in {None, first}:
            self._begin_step()
        self._diverge(self._follow(lambda _: self._starts.order.check_batch(self.step, index)))
        is_first = index in {None, first}
        is_last = index in {None, batches[-1]}
        self._diverge(self._follow(partial(_check_batch, is_first=is_first, is_last=is_last)))
        loss = self._follow(lambda follower: follower.job.loss_of(self.step + 1))
        if needs_norm and is_first:
            self._follow(lambda follower: follower.job.wait_for_norm(self.step + 1))
        self._diverge(self._follow(JobFollower.compare_outcome))
        if is_last:
            self._follow(JobFollower.begin_update)
        if loss is None or self._follower is None:
            return None
        self.is_skipped = not loss
        if abs(loss) > _ZERO_LOSS_MAX:
            return loss
        return math.nan if loss < 0 else 0.0  # a mean over no labels is NaN, as under python

    def note_batch(self, batch: Batch) -> None:
        """Note the content of a batch that the script has read, after ``begin_batch``."""
        self._own.note_batch(batch)

    def values(self) -> Mapping[str, float]:
        """Return the other values of the step whose loss ``begin_batch`` has returned."""
        values = self._follow(lambda follower: follower.job.values_of(self.step + 1))
        return {} if values is None else values

    def skip_backward(self, compute: Callable[[], object]) -> None:
        """Note the time of a batch's backward pass. ``compute`` adds its gradient, if needed."""
        if self._follower is None:
            compute()
        else:
            self._pending.append(compute)
            self._follow(JobFollower.note_backward)

    def diverge(self, text: str) -> None:
        """Let the script compute all further steps, because of something that it has done."""
        self._diverge(Divergence(text, is_lasting=True))

    def check_values(self, check: Callable[[Mapping[str, float]], Divergence | None]) -> None:
        """Let the script compute the current step if ``check`` rejects its ``values``."""
        values = self.values()
        if self.is_following:
            self._diverge(check(values))

    # -- restarts ---------------------------------------------------------------------------------

    def record_resume_point(self) -> None:
        """Record that a restart needs only the job's state after the current step."""
        if self.step != self._unsaved_step and self._resumable_job() is not None:
            self._record_resume_point("")

    def save_restart(self, parts: Callable[[], Mapping[str, object]]) -> RestartCheckpoint | None:
        """Write a restart checkpoint of the current step, and make it the resume point."""

        def all_parts() -> Mapping[str, object]:
            return {**parts(), **self._starts.restart_parts(self.step)}

        if self._follower is None and self.step == self._first_step and self._begun_step < 0:
            with self._starts.surviving():
                return self._own.save_start(self.step, all_parts())
            return None
        if self._follower is None:
            return self._own.save(self.step, all_parts) if self.is_at_kept_step else None
        if self._follow(self._may_omit_restart):
            self._unsaved_step = self.step
            return None
        if self._resumable_job() is None:
            return None
        return self._follow(lambda follower: self._write_restart(follower.job, all_parts))

    def _may_omit_restart(self, follower: JobFollower) -> bool:
        """Only a lagging script omits one: a job may wait for the space that it releases."""
        if follower.is_outdated or self._saving.allows_next or self._recipe.is_ending():
            return False
        return bool(follower.job.restart_path(self.step)) and follower.has_next_kept_state()

    def _write_restart(
        self, job: ScriptJob, parts: Callable[[], Mapping[str, object]]
    ) -> RestartCheckpoint | None:
        if not (path := job.restart_path(self.step)):
            return None
        checkpoint = RestartCheckpoint(Path(path))
        started_s = time.monotonic()
        try:
            checkpoint.write({**parts(), **unused_parts(self._recipe, self._starts.changes)})
        except (OSError, CheckpointError) as error:
            shutil.rmtree(path, ignore_errors=True)
            self._unsaved_step = self.step
            if self._is_new(type(error)):
                print_warning(
                    f"{path} cannot be written, so the job's earlier states stay on disk: {error}"
                )
            return None
        self._saving.add(started_s)
        self._run.record_resume_point(self.step, path)
        return checkpoint

    def _record_resume_point(self, path: str) -> None:
        self._follow(lambda _: self._run.record_resume_point(self.step, path))

    def record_full_checkpoint(self, path: str) -> None:
        """Make the framework's checkpoint the resume point, if a restart needs a full one."""
        job = self._job
        if job is not None and not self.is_outdated and not job.restart_path(self.step):
            self._record_resume_point(path)

    def requested_checkpoint(self) -> str:
        """Return a path for a checkpoint if the script must save the current step, or else ""."""
        return "" if self._job is None else self._job.requested_checkpoint(self.step)

    def _resumable_job(self) -> ScriptJob | None:
        """Return the job if a restart from the current step would continue the same training."""
        if self._follower is None or self.is_outdated:
            return None
        settings = self._recipe.settings
        # The training may end here, so a change is reported only before the next step.
        is_checked = self._follower.first_step < self.step < settings.steps
        if not is_checked:
            return self._job
        change = self._follow(lambda follower: follower.check(is_paused=True))
        return self._job if change is None else None

    # -- the end ----------------------------------------------------------------------------------

    def allow_cleanup(self) -> None:
        """Let a framework move the outdated parameters while it handles an exception."""
        if self._follower is not None:
            self._follower.unlock()

    def save_result(self) -> None:
        """Store the weights of the last step, unless a job has them. ``finish`` includes this."""
        if self._follower is None and self.step != self._result_step:
            self._result_step = self.step
            self._run.save_weights(self._recipe, self.step)

    def finish(self) -> None:
        """End the training. Outdated weights are brought up to date if the script uses them."""
        self._hooks.close()
        self._own.finish()
        try:
            self.save_result()
        finally:
            self._starts.handle(roles.TrainingEnded())
            with failures.warning_on_failure(failures.JOB_MAY_STAY):
                self._run.end_job(
                    None if self._follower else self.step, self._recipe.settings.steps
                )
        DEVICE_TURN.take_alone()
        self._follow(JobFollower.forget_gradients)
        if self.is_outdated:
            self._follow(JobFollower.compare_remaining_data)
            self._follow(JobFollower.lock)
        else:
            self._follow(JobFollower.catch_up)
            self._recipe.search.files.close()

    # -- changing between the job and the script's own steps ---------------------------------------

    def _is_step_of_script(self) -> bool:
        is_repeated = isinstance(self._starts.role, roles.CatchingUp)
        return not (is_repeated or _is_inner_step(self._recipe.optimizer))

    def _before_step(self, *_: object) -> None:
        if self._follower is not None and self._is_step_of_script():
            self._follower.weights.begin_step()

    def _after_step(self, *_: object) -> None:
        if not self._is_step_of_script():
            return
        self.step += 1
        self._left = None
        self._pending = []
        if self._follower is not None:
            self._own.end_followed_step(self.step)
            self._follower.count_step()
            self._diverge(self._follow(JobFollower.end_step))
        else:
            self._own.end_step(self.step, is_skipped=False)

    def _defers_update(self, number: int, model: object) -> bool:
        self._update_steps[number] = [*self._update_steps.get(number, [0])[-1:], self.step]
        if (follower := self._follower) is None:
            return False
        self._follow(lambda _: follower.note_update(number, model))
        return number in follower.handled_averages

    def _follow(self, action: Callable[[JobFollower], ResultT]) -> ResultT | None:
        """Do greedw's work for a followed job. Return None without a job, or after leaving it."""
        if (follower := self._follower) is None:
            return None
        try:
            return action(follower)
        except JobLeftError:
            DEVICE_TURN.take_alone()
            return None
        except Exception as error:
            # If the action has left the job, the error comes from the script's own steps.
            if not self.is_following or belongs_to_script(error):
                raise
            divergence = divergence_of(error) if isinstance(error, GreedwError) else None
            if divergence is None and not self._run.survives_failures:
                raise
            failure = error
        # Outside the handler, an exception of the script does not get this error as its context.
        traceback.clear_frames(failure.__traceback__)  # they may hold a state's tensors
        if divergence is None:
            self._continue_alone(follower, failure)
        else:
            self._diverge(divergence)
        return None

    def _continue_alone(self, follower: JobFollower, error: Exception) -> None:
        self._starts.handle(roles.JobLeft())
        with self._run.leaving_job(self.step):
            try:
                self._catch_up(follower, partial(self._announce_failure, follower, error))
            finally:
                self._pending = []
                self._own.note_failure(self.step, error)

    def _catch_up(self, follower: JobFollower, announce: Callable[[], None] | None) -> None:
        """``announce`` is None after the end of the training."""
        self._left = follower
        try:
            follower.catch_up(self._pending, announce or (lambda: None))
        except Exception as error:
            if belongs_to_script(error):
                raise
            late = None if announce else _late_failure(error)
            if self._run.survives_failures:
                self._force_restart(late or error)
            elif late is not None:  # no handler of the script may continue with these weights
                _exit_with(late)
            raise

    def _announce_failure(self, follower: JobFollower, error: Exception) -> None:
        reason = failures.describe(error)
        text = f"after step {self.step:,} the script continues on {script_machine()}"
        if self._pending and self._recipe.settings.accumulate > 1:
            text += " (the next step's first batches have reported the means of that step)"
        *_, (frame, line) = traceback.walk_tb(error.__traceback__)
        exit_code = getattr(error, "exit_code", None)
        if self._is_new((type(error), cause_and_subject(error), exit_code, frame.f_code, line)):
            print_warning(f"{text}, because {reason}{_recomputed_steps(follower)}")
        else:
            print_note(f"{text} again, after a similar failure")

    def _is_new(self, failure: object) -> bool:
        """Record a kind of failure, and return whether this is its first occurrence."""
        is_new = failure not in self._reported
        self._reported.add(failure)
        return is_new

    def _diverge(self, divergence: Divergence | None) -> None:
        if divergence is None:
            return
        self._recipe.search.names.add_late(divergence.read_names)
        is_ending = isinstance(self._starts.role, roles.Ended) or self._recipe.is_ending()
        if (follower := self._follower) is None:
            with self._starts.surviving():
                self._own.note_change(self.step, divergence, is_ending=is_ending)
            return
        self._starts.handle(roles.JobLeft())
        with self._run.leaving_job(self.step):
            try:
                if is_ending:
                    self._catch_up(follower, None)
                else:
                    self._catch_up(follower, partial(self._announce, follower, divergence))
            finally:
                self._pending = []
                with self._starts.surviving():
                    self._own.note_change(self.step, divergence, is_ending=is_ending)
        if divergence is NOT_FASTER:
            self._run.explain_alone(alone_reasons.NOT_FASTER)

    def _announce(self, follower: JobFollower, why: Divergence) -> None:
        if why is NOT_FASTER and not follower.is_outdated:
            print_note(
                f"after step {self.step:,} the script computes its own steps, because the "
                "cluster is not faster. It returns to the cluster if that changes"
            )
            return
        text = why.describe(self.step)
        if self._run.allows_jobs and not why.is_lasting:
            text += ", and returns to the cluster if enough steps remain"
        text += _recomputed_steps(follower)
        if why.needs_weights and not why.is_lasting:
            text += f". {alone_reasons.WEIGHTS_REMEDY}"
        print_warning(text)

    def _learned_rules(self) -> list[AverageRule]:
        """Return rules that continue the script's recent updates of its weight averages."""
        rules = [rule for rule in self._recipe.average_rules if not rule.period]
        unused = {number for number, _, _ in self._recipe.weight_averages()}
        for number in sorted(unused & self._update_steps.keys()):
            before, last = self._update_steps[number]
            period = last - before
            is_regular = self.step - last <= period and number not in {r.number for r in rules}
            if is_regular and not all(map(self._recipe.settings.keeps, (last, last + period))):
                rules.append(AverageRule(number, period, last % period))
        return rules


def _check_batch(follower: JobFollower, *, is_first: bool, is_last: bool) -> Divergence | None:
    if is_first and follower.needs_probe:
        DEVICE_TURN.take()
    return follower.check(is_quick=not (is_first or is_last))


def _recomputed_steps(follower: JobFollower) -> str:
    if not follower.is_outdated:
        return ""
    return (
        f". The steps after {follower.weights.loaded_step:,} are computed again for their weights"
    )


def _late_failure(error: Exception) -> ProgramError | None:
    """Explain a failure of the script's code in steps that are computed after its training."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    if package_name(frame) in GREEDW_MODULES:
        return None
    return ProgramError(
        f"its last steps must be computed again, and now fail with {error!r}",
        hint="to avoid this, keep the training's data open until the weights are saved",
    )


def _is_inner_step(optimizer: object) -> bool:
    """Return whether a hook belongs to ``super().step()``, for which PyTorch runs hooks too."""
    wrappers = (
        frame
        for frame in call_stack()
        if frame.f_code.co_qualname == "Optimizer.profile_hook_step.<locals>.wrapper"
    )
    return sum(frame.f_locals.get("self") is optimizer for frame in wrappers) > 1
