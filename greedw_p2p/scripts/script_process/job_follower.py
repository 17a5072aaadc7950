"""The state of the user's process while a job computes the script's steps.

After a *kept step* (``ScriptSettings.keeps``), the weights and the optimizer state are loaded from
the job's snapshot of exactly that step. After any other step they are outdated. If the script
*diverges* from the job, ``catch_up`` loads the newest checkpoint of a step that the guards have
passed, and computes the remaining steps in this process.

That needs the step of a change, and the earlier values for the remaining steps. Large data is
therefore compared completely before a kept state is loaded, and again before the next step, and the
script catches up before it writes to a file that steps read. If the step or the values are unknown,
no process can reach the weights of ``python``, and the run is *aborted*.
"""

import os
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final, NoReturn

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.seeding import seed_of
from greedw_p2p.compute.pytorch.tensor_watch import is_watched
from greedw_p2p.compute.pytorch.tensors import Optimizer, flatten_arguments, torch
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.checks.failed_checks import Unknown
from greedw_p2p.scripts.guards.outcome_check import CHECK_INTERVAL, OutcomeCheck
from greedw_p2p.scripts.guards.outdated_state import GRADIENTS, OutdatedState, with_aliases
from greedw_p2p.scripts.guards.schedule_guard import ScheduleGuard
from greedw_p2p.scripts.guards.step_guards import InputGuard, remaining_change
from greedw_p2p.scripts.inputs.earlier_files import reading_earlier_files
from greedw_p2p.scripts.inputs.input_records import InputChange, Path, undone
from greedw_p2p.scripts.inputs.step_files import describe_files
from greedw_p2p.scripts.loaders.loader_layers import base_of
from greedw_p2p.scripts.machine.thread_state import ThreadDefaults
from greedw_p2p.scripts.objects.contents import digest_of
from greedw_p2p.scripts.objects.side_effects import assigned, seeded
from greedw_p2p.scripts.recipes.checked_outcome import compute_outcome
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.step_probe import calibrate_loss_scale
from greedw_p2p.scripts.recipes.step_values import lacks_outcome
from greedw_p2p.scripts.recipes.weight_averages import tensors_of, update_now
from greedw_p2p.scripts.restart.start_state import place_moments
from greedw_p2p.scripts.script_code.origins import module_of
from greedw_p2p.scripts.script_code.own_code import is_own_module
from greedw_p2p.scripts.script_process.divergence import (
    CHANGED_HOOKS,
    NOT_FASTER,
    OTHER_SCHEDULE,
    Divergence,
    compare_schedule,
)
from greedw_p2p.scripts.script_process.kept_states import KeptState
from greedw_p2p.scripts.script_process.outdated_weights import OutdatedWeights, Rollback
from greedw_p2p.scripts.script_process.script_errors import suppressing_failures
from greedw_p2p.scripts.script_process.script_job import ScriptJob
from greedw_p2p.scripts.script_process.shared_objects import SharedObjects

_PROBE_INTERVAL_FACTOR: Final = 100
"""The probes between kept steps take at most a hundredth of the time."""

_COMPARING_S_MIN: Final = 20.0
"""A script leaves its job if comparing its data has taken this long, and half of the job's time."""

_SLOW_COMPARISONS: Final = Divergence.unverified(
    "comparing its data at each kept step takes half of the time. To train on the cluster, "
    "evaluate and save less often"
)

_CHANGE_REMEDY: Final = (
    "Run it again, and make that change at a kept step: at an epoch's end, or with --keep-every "
    "STEPS. An array can also be replaced by a new one at any step"
)


def lasting_divergence(optimizer: Optimizer, inputs: InputGuard) -> Divergence | None:
    """Return why no job could compute the script's next step, if a cheap check shows that."""
    if _has_own_hooks(optimizer):
        return Divergence("registered a hook on its optimizer", is_lasting=True)
    if inputs.obstacle:
        return Divergence.unverified(inputs.obstacle)
    if name := inputs.changed_environment_variable():
        return Divergence(f"changed the environment variable {name}", is_lasting=True)
    return None


class JobFollower:
    """Follows one job. ``begin`` or ``prepare_hand_over`` precedes all other calls."""

    job: ScriptJob

    def __init__(
        self,
        recipe: Recipe,
        settings: ScriptSettings,
        on_use: Callable[[Divergence], None],
        abort: Callable[[ProgramError], NoReturn],
        *,
        needs_job: bool = False,
    ) -> None:
        """``on_use`` is called before an outdated value is used, and must bring it up to date."""
        self._recipe: Final = recipe
        self._on_use: Final = on_use
        self._abort: Final = abort
        self._needs_job: Final = needs_job
        self._thread_settings: Final = ThreadDefaults()
        self.first_step: Final = max(recipe.settings.first_step, settings.first_step)
        self._probed_step = self.first_step
        self._verified_step = self.first_step
        """The newest step whose optimizer step has passed the guards."""

        self._next_probe_s = 0.0
        self._compared_step = self.first_step
        """The newest step after which all data has been unchanged."""

        self._started_s: Final = time.monotonic()
        self._comparing_s = 0.0
        self._interception: Final = ExitStack()
        self._checked_step: int | None = None
        """The step before which the hand-over has made all checks that need the device."""

        self._outcomes: Final = OutcomeCheck(
            partial(compute_outcome, recipe), settings, needs_job=needs_job
        )
        self.weights: Final = OutdatedWeights(recipe, self.first_step)
        self._outdated: Final = OutdatedState(recipe.optimizer, self._use, self.forget_gradients)
        self._is_locked = False
        self._updated: set[int] = set()
        self.handled_averages: set[int] = set()
        """The averages whose newest update is made or recorded, so the script must omit it."""

        self._damage: Sequence[str] = ()
        """The inputs that a worker thread has changed for good."""

        self._needs_rollback = False
        self._rollback: Rollback | None = None
        """The state from which the gradients of the loaded step can be computed."""

    def begin(self, job: ScriptJob, ignored: set[Path]) -> None:
        """Follow a submitted job. A restarted script first gets the state of its step."""
        self.job = job
        if self.step != job.settings.first_step:
            self.weights.load(KeptState(self._recipe, job, self.step), is_restart=True)
        DEVICE_TURN.take()
        unread = job.unread_variables
        inputs = InputGuard(self._recipe, self.step, ignored, unread, needs_job=self._needs_job)
        self._record(inputs)

    def prepare_hand_over(self, inputs: InputGuard) -> None:
        """Continue with the guard of a pending job, which has just checked this step."""
        self._outcomes.prepare(self.step, inputs.outcome_at(self.step))
        self._record(inputs)
        self._checked_step = self.step

    def share_objects(self) -> SharedObjects:
        """Return the objects for a worker thread. This follows ``prepare_hand_over``."""
        objects = SharedObjects(self._recipe, self._inputs, self._outdated.suspended)
        self._damage = objects.damage
        return objects

    def _record(self, inputs: InputGuard) -> None:
        self._inputs = inputs
        self._schedule = ScheduleGuard(self._recipe.optimization)
        self._digests = self._state_digests()
        self._state = with_aliases(self._recipe.state_tensors())

    @property
    def inputs(self) -> InputGuard:
        """The guard of the step's inputs."""
        return self._inputs

    @property
    def step(self) -> int:
        """The number of optimizer steps that the script has taken."""
        return self.weights.step

    @property
    def needs_probe(self) -> bool:
        """Whether the next check of a first batch computes with this process's weights."""
        return not self.is_outdated and self.step != self._checked_step

    @property
    def is_outdated(self) -> bool:
        """Whether the weights in this process are those of an earlier step."""
        return self.weights.loaded_step != self.step

    def accept_set_up(self) -> None:
        """Accept the changes to the loss that a restarted script makes before its first batch."""
        DEVICE_TURN.take()
        self._inputs.accept_state(self.step, ())

    # -- checks -----------------------------------------------------------------------------------

    def check(self, *, is_quick: bool = False, is_paused: bool = False) -> Divergence | None:
        """Check what the script has done since the last check.

        Unless ``is_quick``, everything is compared after a kept step. A script that ``is_paused``
        between two steps may still restore the training modes, and update its averages.
        """
        if divergence := lasting_divergence(self._recipe.optimizer, self._inputs):
            return divergence
        if self._schedule.obstacle:
            return Divergence.unverified(self._schedule.obstacle)
        if self._outdated.replaced_moments() is not None:
            return Divergence("replaced the optimizer's state")
        is_kept = not (self.is_outdated or self._is_locked or is_quick)
        if self._comparing_s > max(_COMPARING_S_MIN, (time.monotonic() - self._started_s) / 2):
            return _SLOW_COMPARISONS
        text = self._schedule.check() or ("" if is_paused else self._check_averages())
        if not text and self._schedule.has_other_hooks():
            return CHANGED_HOOKS
        if not text and is_kept and (name := self._changed_state()):
            text = f"changed {name}"
        # A probe between the batches of a step would cost a further turn on the device.
        is_thorough = (
            is_kept and self.needs_probe and not any(map(is_watched, self._recipe.trained))
        )
        text = text or self._check_inputs(is_thorough=is_thorough, is_paused=is_paused)
        if not text and is_kept and not is_paused:
            with self._outdated.ignoring_gradients():
                self._outcomes.prepare(self.step)
        return Divergence(text) if text else None

    def compare_outcome(self) -> Divergence | None:
        """Make the check by outcome if it is due, once the job has computed the next step."""
        if not self._outcomes.is_pending(self.step):
            return None
        values = self.job.values_of(self.step + 1)
        if self.job.has_worker_thread and lacks_outcome(values):
            return NOT_FASTER  # no other machine has had samples, so none could be compared
        with self._unlocked(), self._outdated.ignoring_gradients():
            text = self._outcomes.difference(self.step, values)
        if isinstance(text, Unknown):
            return Divergence.unverified(text.reason)
        if text and self._outcomes.verified_step < self.step:
            self._abort(
                ProgramError(
                    "the other machines have computed another training than the script since a "
                    f"step between {self._outcomes.verified_step:,} and {self.step:,}: {text}",
                    hint="Discard what the script has saved since then. Remove the state that "
                    "differs between the machines",
                )
            )
        return Divergence.unverified(text) if text else None

    def _check_inputs(self, *, is_thorough: bool, is_paused: bool = False) -> str:
        def judged(changes: list[InputChange], *, probes: bool = False) -> str:
            changes = [one for one in changes if not (is_paused and one.key == "training")]
            if not (changes or probes):
                return ""
            DEVICE_TURN.take()
            with self._unlocked(), self._outdated.ignoring_gradients():
                return self._inputs.check(changes, probes=probes)

        if text := self._inputs.changed_files() or judged(self._inputs.changes(is_thorough=False)):
            return text
        started_s = time.monotonic()
        is_due = self.step >= self._probed_step + CHECK_INTERVAL and started_s >= self._next_probe_s
        probes = (is_thorough or is_due) and not is_paused
        if not (is_thorough or probes):
            return ""
        changes = self._inputs.changes()
        self._comparing_s += time.monotonic() - started_s
        text = judged(changes, probes=probes)
        first = self._compared_step if changes else self._probed_step
        if text and first < self.step and (changes or not self._inputs.has_failed_probe):
            self._abort_after_late_finding(text, first)
        self._compared_step = self.step
        if probes:
            elapsed_s, self._probed_step = time.monotonic() - started_s, self.step
            self._next_probe_s = started_s + _PROBE_INTERVAL_FACTOR * elapsed_s
        return text

    def compare_remaining_data(self) -> None:
        """Compare all data, if the script leaves its job or its training between two kept steps."""
        if self._compared_step < self.step and (text := self._inputs.unnoticed_change()):
            self._abort_after_late_finding(text, self._compared_step)
        self._compared_step = self.step

    def _abort_after_late_finding(self, text: str, first: int) -> NoReturn:
        self._abort(
            ProgramError(
                f"between the steps {first:,} and {self.step:,} the script has {text}, while the "
                "other machines have kept the earlier values. The step of that change is unknown, "
                "so the training cannot be corrected",
                hint=_CHANGE_REMEDY,
            )
        )

    def _abort_without_copy(self, text: str) -> NoReturn:
        self._abort(
            ProgramError(
                f"after step {self.step:,} the script or another process has {text}. The steps "
                f"after {self.weights.loaded_step:,} must be computed again for their weights, but "
                "greedw has no copy of the earlier values",
                hint=_CHANGE_REMEDY,
            )
        )

    def begin_update(self) -> None:
        """Lock the state, because the script is in the last batch of a step."""
        if not self._is_locked:
            self._outdated.lock(self._state)
        self._is_locked = True

    def note_backward(self) -> None:
        """Note that the script would have gradients now."""
        self._outdated.watch_gradients(self._recipe.trained)
        self._rollback = None

    def forget_gradients(self) -> None:
        """Stop watching the gradients."""
        self._outdated.watch_gradients(())
        self._rollback = None

    def count_step(self) -> None:
        """Record an optimizer step for ``catch_up``. ``end_step`` follows."""
        self.weights.count_step()
        self._updated = set()
        self.handled_averages = set()
        self._outdated.are_gradients_applied = True
        if self.step == self.first_step + 1:
            writes = self._recipe.search.files.intercepting_writes(self._before_write)
            self._interception.enter_context(writes)

    def _before_write(self, path: str) -> None:
        """Catch up while a file has its earlier content. With current weights, a check follows."""
        if self.is_outdated:
            self._on_use(Divergence(f"changed {describe_files([path])}"))

    def end_step(self) -> Divergence | None:
        """Check the counted step, and load its state if it is kept; raises GreedwError."""
        self.begin_update()
        self._schedule.accept_other_settings()
        if text := self._schedule.check():
            return Divergence(text)
        if divergence := compare_schedule(self._schedule, self.job, self.step):
            return divergence
        self._schedule.advance(self.step)
        self._verified_step = self.step
        if not self.job.settings.keeps(self.step):
            return None
        state = KeptState(self._recipe, self.job, self.step)
        if not self.is_outdated:  # a signal handler has left the job, and computed this step
            return None
        self.unlock()  # only after that wait, during which a signal handler may use the weights
        text = self._check_inputs(is_thorough=True)
        return self._load_kept(state) or (Divergence(text) if text else None)

    def note_update(self, number: int, model: object) -> None:
        """Record an update of an average. If the members have made it, it counts as handled."""
        self.handled_averages.discard(number)
        if number not in self.weights.averages:  # the step uses it, so it is an input
            return
        rule, (average, source) = self.weights.rules.get(number), self.weights.averages[number]
        is_planned = rule is not None and self._recipe.is_average_due(rule, self.step)
        is_planned &= model is source and number not in self._updated
        self._updated.add(number)
        if not is_planned:
            if self._is_locked:
                self._on_use(Divergence("updated a weight average"))
            self.weights.rules.pop(number, None)
            return
        if not self.is_outdated:  # the next check compares the average after this update
            update_now(average, source)
            self.handled_averages.add(number)
            self._digests |= self._average_digests()
        else:
            self.weights.updates.append((self.step, number))
            self.handled_averages.add(number)
            self._outdated.lock(("a weight average", one) for one in tensors_of(average))

    def _check_averages(self) -> str:
        """Stop relying on an average whose planned update the script has omitted."""
        is_first = self.step == self.first_step
        for number, rule in list(self.weights.rules.items()) if not is_first else ():
            if number not in self._updated and self._recipe.is_average_due(rule, self.step):
                del self.weights.rules[number]
                if any(number == updated for _, updated in self.weights.updates):
                    return "omitted an update of a weight average"
        return ""

    def _use(self, name: str) -> None:
        self._needs_rollback = name == GRADIENTS and self._rollback is not None
        is_lasting = name == GRADIENTS or self.step == self.weights.loaded_step
        self._on_use(Divergence(f"used {name}", is_lasting, needs_weights=True))

    def _state_digests(self) -> dict[str, int]:
        moments = flatten_arguments(list(self._recipe.optimizer.state.values()))
        groups: dict[str, list[Any]] = {
            name: [tensor] for name, tensor in self._recipe.state_tensors()
        }
        groups["the optimizer's state"] = [*moments]
        return _digests_of(groups) | self._average_digests()

    def _average_digests(self) -> dict[str, int]:
        averages = ((number, self.weights.averages[number][0]) for number in self.weights.rules)
        return _digests_of({f"weight average {n + 1}": tensors_of(one) for n, one in averages})

    def _changed_state(self) -> str:
        digests = self._state_digests()
        if not (changed := [n for n, one in digests.items() if one != self._digests.get(n)]):
            return ""
        tensors = dict(self._recipe.state_tensors())
        DEVICE_TURN.take()
        with self._outdated.ignoring_gradients():
            if not self._inputs.are_overwritten([tensors.get(name) for name in changed]):
                return changed[0]
        self._digests = self._state_digests()
        return ""

    def unlock(self) -> None:
        """Allow any use of the state."""
        self._outdated.unlock()
        self._is_locked = False

    def lock(self) -> None:
        """Watch the state again after ``unlock``."""
        self.begin_update()
        for number in {number for _, number in self.weights.updates}:
            tensors = tensors_of(self.weights.averages[number][0])
            self._outdated.lock(("a weight average", one) for one in tensors)

    @contextmanager
    def _unlocked(self) -> Generator[None]:
        was_locked = self._is_locked
        self.unlock()
        try:
            yield
        finally:
            if was_locked:
                self.lock()

    # -- the job's states -------------------------------------------------------------------------

    def _load_kept(self, state: KeptState) -> Divergence | None:
        if state.steps_done == self.step:
            if not self._schedule.agrees_with(state):
                return OTHER_SCHEDULE
        # A member's schedulers, unlike the agreed weights, may have advanced into the next round.
        # Skipped rounds leave the weights as they are, so the job may reuse an earlier snapshot.
        elif not self.job.allows_local_sgd or any(
            map(self.job.loss_of, range(state.steps_done + 1, self.step + 1))
        ):
            raise CheckpointError(
                f"the state of step {self.step:,} has {state.steps_done:,} optimizer steps"
            )
        if name := state.lost_tensor():
            return Divergence(f"written to {name} in its loss", is_lasting=True)
        with self.weights.loading() as before:
            loaded = self.weights.load(state, skipped=self._inputs.own_tensors)
        if self._outdated.has_gradients:
            self._rollback = before._replace(updates=[])
        self._schedule.accept_other_settings()
        if self.step < self._recipe.settings.steps:  # no check follows the last step
            with self._outdated.ignoring_gradients():
                self._inputs.accept_state(self.step, loaded)
            self._digests = self._state_digests()
        DEVICE_TURN.note_kept_step()
        return None

    # -- catching up ------------------------------------------------------------------------------

    def catch_up(
        self,
        pending: Sequence[Callable[[], object]] = (),
        announce: Callable[[], None] = lambda: None,
    ) -> None:
        """Bring the weights up to date, and then compute the ``pending`` batches of the next step.

        The script's inputs have the members' values meanwhile. ``announce`` is called when
        ``loaded_step`` is the step after which the computation starts.
        """
        self._thread_settings.run(partial(self._catch_up, pending, announce))

    def _catch_up(
        self, pending: Sequence[Callable[[], object]], announce: Callable[[], None]
    ) -> None:
        if self._damage:
            raise CheckpointError(f"a step on this machine has changed {self._damage[0]}")
        recipe, optimizer = self._recipe, self._recipe.optimizer
        keeps_gradients = self._outdated.has_gradients and not pending
        rollback = self._rollback if self._needs_rollback else None
        self.forget_gradients()
        self._interception.close()
        DEVICE_TURN.take_alone()
        with ExitStack() as stack:
            stack.enter_context(torch.inference_mode(False))  # noqa: FBT003
            if (moments := self._outdated.replaced_moments()) is not None:
                stack.callback(setattr, optimizer, "state", optimizer.state)
                optimizer.state = moments
            self.unlock()
            if rollback is None:
                place_moments(optimizer)
            else:
                stack.callback(self.weights.roll_back, self.weights.save_rollback())
                self.weights.roll_back(rollback)
            if not (self.is_outdated or pending):
                announce()
                self._calibrate_loss_scale()
                return
            stack.enter_context(torch.enable_grad())
            stack.enter_context(torch.autocast(recipe.trained[0].device.type, enabled=False))
            stack.enter_context(recipe.arithmetic.applied())
            stack.enter_context(seeded(seed_of(recipe.orders.seed, self.step)))
            self.compare_remaining_data()
            changes = self.changed_inputs()
            stack.enter_context(undone(changes))
            for parameter, is_trainable in self._schedule.trainable:
                stack.callback(parameter.requires_grad_, parameter.requires_grad)
                parameter.requires_grad_(is_trainable)
            stack.callback(setattr, optimizer, "param_groups", optimizer.param_groups)
            # After a rollback, the averages are ahead of the weights and must stay so.
            if rollback is None or not self.weights.rules:
                self._load_newest_checkpoint(self.step - keeps_gradients)
            if self.is_outdated:
                stack.enter_context(self._earlier_data(changes))
            announce()
            self._calibrate_loss_scale()
            with assigned(recipe.loss_scale, scale=recipe.loss_scale.initial):
                self.weights.compute_steps()
            torch.clear_autocast_cache()
            if not keeps_gradients:
                recipe.zero_grad()
            for compute in pending:
                compute()
        self.weights.loaded_step = self.step

    @contextmanager
    def _earlier_data(self, changes: Sequence[InputChange]) -> Generator[None]:
        """Return a context with the members' files, and require that ``changes`` are undone."""
        if text := remaining_change(changes):
            self._abort_without_copy(text)
        files = self._recipe.search.files
        files.poll()
        # A worker process may be started without the redirection.
        contents = {} if base_of(self._recipe.loader).num_workers else files.earlier_contents()
        copied = set(map(os.path.realpath, contents))
        if lacking := [path for path in files.changed if os.path.realpath(path) not in copied]:
            self._abort_without_copy(f"changed {describe_files(lacking)}")
        with reading_earlier_files(contents) as unredirected:
            yield
        if unredirected:
            self._abort_without_copy(f"changed {describe_files(unredirected)}")

    def _calibrate_loss_scale(self) -> None:
        with suppressing_failures():  # a step that overflows lowers the scale too
            calibrate_loss_scale(self._recipe, self.step)

    def changed_inputs(self) -> list[InputChange]:
        """Return the inputs to undo."""
        return self._inputs.changes()

    def has_next_kept_state(self) -> bool:
        """Return whether the script can reach its next kept step without further disk space."""
        settings = self.job.settings
        later = range(self.step + 1, settings.steps + 1)
        with suppressing_failures():
            return next(filter(settings.keeps, later), None) in self.job.stored_steps()
        return False

    def checkpoint_steps(self) -> list[int]:
        """Return the steps with a local state that ``catch_up`` may start from, newest first."""
        with suppressing_failures():
            steps = reversed(self.job.stored_steps())
            return [
                step for step in steps if self.weights.loaded_step < step <= self._verified_step
            ]
        return []

    def _load_newest_checkpoint(self, last: int) -> None:
        for step in (one for one in self.checkpoint_steps() if one <= last):
            with suppressing_failures():  # an earlier state gives the same weights
                state = KeptState(self._recipe, self.job, step, waits=False)
                if self._is_usable(state, step):
                    self.weights.load_checkpoint(state, step, self._inputs.own_tensors)
                    return

    def _is_usable(self, state: KeptState, step: int) -> bool:
        """Make the checks of a kept state. The members' schedulers are at the following step."""
        if state.steps_done != step or state.lost_tensor():
            return False
        if step == self.step:
            return self._schedule.agrees_with(state)
        return self.weights.has_used_settings(step + 1, state.optimizer["param_groups"])


def _digests_of(groups: dict[str, list[Any]]) -> dict[str, int]:
    """Return the digest of each group of values, unless it has been offloaded."""

    def is_offloaded(values: list[Any]) -> bool:
        # A use brings a parameter or a moment back. Buffers and step counters never leave.
        kind = (
            torch.nn.Parameter
            if values and isinstance(values[0], torch.nn.Parameter)
            else torch.Tensor
        )
        movable = [one for one in values if isinstance(one, kind) and not one.is_cpu]
        return bool(movable) and all(map(is_watched, movable))

    return {name: digest_of(values) for name, values in groups.items() if not is_offloaded(values)}


def _has_own_hooks(optimizer: Optimizer) -> bool:
    """Return whether code of the script would run in steps without gradients."""
    tables = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks  # noqa: SLF001
    return any(is_own_module(module_of(hook)) for table in tables for hook in table.values())
