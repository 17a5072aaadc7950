"""The script's own loop in the user's process: greedw distributes only what it has verified.

While the script follows a job, it computes no gradients, and takes each step's loss from the job.
Guards check each step (``job_follower.py``). If the script diverges, the job is stopped, and the
script's own code computes the further steps from the exact state. Once its training has stayed the
same for long enough, a further job takes it over, with the script's changes.
"""

import inspect
import math
import re
import shutil
import time
import traceback
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from greedw_p2p.adapters.gradient_access import USES_GRADIENTS
from greedw_p2p.adapters.guards import OwnStepWatch
from greedw_p2p.adapters.job_follower import Divergence, JobFollower
from greedw_p2p.adapters.loader_layers import base_of
from greedw_p2p.adapters.own_variables import WRITES_VARIABLE
from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.adapters.recipe_summary import with_kept_steps
from greedw_p2p.adapters.restart import RestartCheckpoint
from greedw_p2p.adapters.script_changes import ScriptChanges
from greedw_p2p.adapters.script_job import ScriptJob, ScriptRun
from greedw_p2p.adapters.weight_averages import INTERCEPTORS, AverageRule
from greedw_p2p.description.program_settings import ZERO_LOSS, Precision
from greedw_p2p.errors import CheckpointError, GreedwError
from greedw_p2p.programs.device_turn import DEVICE_TURN
from greedw_p2p.programs.host import print_warning
from greedw_p2p.reduction.faults import NOT_FINITE

_ZERO_LOSS_MAX: Final = ZERO_LOSS * 2**20
"""Upper bound on the sum of ``ZERO_LOSS`` over the samples of a step."""

_OWN_FAILURES: Final = (
    (NOT_FINITE, "reached a loss or a gradient that is not finite", True),
    (USES_GRADIENTS, "used the gradients inside its step", True),
    (f"{WRITES_VARIABLE}(.*?);", r"changed \1 inside its step", False),
    (r"loss\(\) writes to (.*?), although", r"changed \1 inside its step", True),
    (r"loss\(\) unfreezes (.*?), which", r"unfrozen \1 inside its step", False),
)
"""The patterns of a job's failures after which the script continues, and their ``Divergence``."""

_START_FACTOR: Final = 2
"""A further job must be expected to take over this many times the work that its start costs."""

_KEPT_BYTES_PER_S: Final = 10**7
"""The most weights that a further job keeps per second of the script's own steps."""

_RECOMPUTED_S_MAX: Final = 30.0
"""A script that has left its training gets the job's later weights if its own step is further than
this from the last kept one."""


class RemoteTraining:
    """One training call. Adapters report its epochs and batches, and ask who computes them."""

    def __init__(
        self, recipe: Recipe, run: ScriptRun, job: ScriptJob | None, changes: ScriptChanges
    ) -> None:
        """Start at the recipe's first step, which may be later than the job's."""
        self._recipe, self._run, self._changes = recipe, run, changes
        self.step = recipe.settings.first_step
        """The number of optimizer steps that the script has taken."""

        self._has_exact_orders: Final = not self.step and not base_of(recipe.loader).num_workers
        self._orders = recipe.orders
        self._job: ScriptJob | None = None
        self._follower: JobFollower | None = None
        self._watch: OwnStepWatch | None = None
        """Set while the script computes steps that a further job may take over."""

        self._pending: list[Callable[[], object]] = []
        """Functions that compute the gradients of the current step's batches so far."""

        self._changed_step, self._interval = self.step, 0
        """The step of the script's newest change, and its distance from the one before."""

        self._kept_period, self._begun_step = 0, -1
        self._update_steps: Final[dict[int, list[int]]] = {}
        self._is_catching_up = self._is_finished = False
        self.is_skipped = False
        """Whether the script has skipped all batches of the step that ``loss`` last waited for."""

        if job is not None:
            self._follow(job)
            if job.settings.precision is Precision.FLOAT16:
                print_warning(
                    "a step whose float16 gradient overflows is repeated with a smaller loss "
                    "scale, whereas python would skip it"
                )
        self._hook: Final = recipe.optimizer.register_step_post_hook(self._after_step)
        self._averages: Final = {id(one): number for number, one, _ in recipe.weight_averages()}
        for key, number in self._averages.items():
            INTERCEPTORS[key] = partial(self._defers_update, number)

    @property
    def is_following(self) -> bool:
        """Whether a job computes the steps."""
        return self._follower is not None

    @property
    def is_outdated(self) -> bool:
        """Whether the weights in this process are those of an earlier step."""
        return self._follower is not None and self._follower.is_outdated

    @property
    def is_at_kept_step(self) -> bool:
        """Whether the weights in this process are current, and a restart could load them."""
        job = self._job
        return job is not None and not self.is_outdated and self.step != job.settings.first_step

    def accept_set_up(self) -> None:
        """Accept the changes to the loss that a restarted script makes before its first batch."""
        if self._follower is not None:
            self._follower.accept_set_up()

    # -- the adapter's reports --------------------------------------------------------------------

    def begin_epoch(self, epoch: int, *, is_exact: bool = False) -> None:
        """Check the sampler before it draws an epoch's order.

        With ``is_exact``, it is known to have drawn each earlier epoch once.
        """
        if self._follower is None and self._watch is None:
            return
        if self.step != epoch * self._recipe.settings.steps_per_epoch:
            if self.step != self._recipe.settings.first_step:
                self.diverge("ended an epoch early")
        elif epoch > self._orders.first_epoch:
            current = self._orders.at_epoch(epoch)
            if not self._orders.agrees_with(current, is_exact=is_exact or self._has_exact_orders):
                self._diverge(Divergence("changed the order of the samples"))
                self._orders = current

    def begin_step(self) -> None:
        """Let a further job take over, if it is due. ``begin_batch`` includes this."""
        is_new, self._begun_step = self._begun_step != self.step, self.step
        if is_new and self._watch is not None and self.step < self._recipe.settings.steps:
            self._consider_further_job(self._watch)

    def begin_batch(self, index: int | None = None) -> float | None:
        """Return the loss of the current step if the job computes it, and otherwise None.

        The loss is the total over the step's batches. ``index`` is the batch's position in its
        epoch; None stands for all batches of the step.

        Raises:
            GreedwError: the job has ended before this step.
        """
        settings = self._recipe.settings
        first = self.step % settings.steps_per_epoch * settings.accumulate
        batches = range(first, first + settings.batches_in(self.step))
        if self.step >= settings.steps:
            self.diverge(f"continued after its {settings.steps:,} planned steps")
        elif index is not None and index not in batches:
            self.diverge("skipped batches")
        elif self._follower is not None:
            if index in {None, first} and not self.is_outdated:
                DEVICE_TURN.take()
            self._diverge(self._follower.check(is_quick=index not in {None, first, batches[-1]}))
        elif index in {None, first}:
            self.begin_step()
        if self._follower is None or self._job is None:
            return None
        try:
            loss = self._job.loss_of(self.step + 1)
        except GreedwError as error:
            for pattern, text, is_lasting in _OWN_FAILURES:
                if found := re.search(pattern, str(error)):
                    self._diverge(Divergence(found.expand(text), is_lasting))
                    return None
            raise
        if divergence := self._follower.compare_outcome():
            self._diverge(divergence)
            return None
        if index in {None, batches[-1]}:
            self._follower.begin_update()
        self.is_skipped = not loss
        if abs(loss) > _ZERO_LOSS_MAX:
            return loss
        return math.nan if loss < 0 else 0.0  # a mean over no labels is NaN, as under python

    def values(self) -> Mapping[str, float]:
        """Return the other values of the step whose loss ``begin_batch`` has returned."""
        return {} if self._job is None else self._job.values_of(self.step + 1)

    def skip_backward(self, compute: Callable[[], object]) -> None:
        """Note the time of a batch's backward pass. ``compute`` adds its gradient, if needed."""
        if self._follower is None:
            compute()
        else:
            self._pending.append(compute)
            self._follower.note_backward()

    def diverge(self, text: str) -> None:
        """Let the script compute all further steps, because of something that it has done."""
        self._diverge(Divergence(text, is_lasting=True))

    # -- restarts ---------------------------------------------------------------------------------

    def record_resume_point(self) -> None:
        """Record that a restart needs only the job's state after the current step."""
        if self._resumable_job() is not None:
            self._run.record_resume_point(self.step, "")

    def save_restart(self, parts: Callable[[], Mapping[str, object]]) -> RestartCheckpoint | None:
        """Write a restart checkpoint of the current step, and make it the resume point."""
        if (job := self._resumable_job()) is None or not (path := job.restart_path(self.step)):
            return None
        checkpoint = RestartCheckpoint(Path(path))
        try:
            checkpoint.write(parts())
        except (OSError, CheckpointError) as error:
            shutil.rmtree(path, ignore_errors=True)
            print_warning(
                f"{path} cannot be written, so the job's earlier states stay on disk: {error}"
            )
            return None
        self._run.record_resume_point(self.step, path)
        return checkpoint

    def record_full_checkpoint(self, path: str) -> None:
        """Make the framework's checkpoint the resume point, if a restart needs a full one."""
        job = self._job
        if job is not None and not self.is_outdated and not job.restart_path(self.step):
            self._run.record_resume_point(self.step, path)

    def requested_checkpoint(self) -> str:
        """Return a path for a checkpoint if the script must save the current step, or else ""."""
        return "" if self._job is None else self._job.requested_checkpoint(self.step)

    def _resumable_job(self) -> ScriptJob | None:
        """Return the job if a restart from the current step would continue the same training."""
        if self._follower is None or self.is_outdated:
            return None
        settings = self._recipe.settings
        # The training may end here, so a change is reported only before the next step.
        is_checked = settings.first_step < self.step < settings.steps
        return None if is_checked and self._follower.check(is_paused=True) else self._job

    # -- the end ----------------------------------------------------------------------------------

    def allow_cleanup(self) -> None:
        """Let a framework move the outdated parameters while it handles an exception."""
        if self._follower is not None:
            self._follower.unlock()

    def finish(self) -> None:
        """End the training. Outdated weights are brought up to date if the script uses them."""
        self._is_finished = True
        self._hook.remove()
        for key in self._averages:
            INTERCEPTORS.pop(key, None)
        self._run.end_job()
        DEVICE_TURN.take()
        if self._follower is not None:
            self._follower.forget_gradients()
        if self._follower is not None and self.is_outdated:
            self._follower.lock()
        elif self._follower is not None:
            self._follower.catch_up()

    # -- changing between the job and the script's own steps ---------------------------------------

    def _follow(self, job: ScriptJob) -> None:
        self._follower = JobFollower(self._recipe, job, self._changes.ignored, self._diverge)
        self._job, self._watch = job, None

    def _after_step(self, *_: object) -> None:
        if self._is_catching_up or _is_inner_step(self._recipe.optimizer):
            return
        self.step += 1
        self._pending = []
        if self._follower is not None:
            self._diverge(self._follower.end_step())
        if self._watch is not None:
            self._watch.end_step(self.step)

    def _defers_update(self, number: int, model: object) -> bool:
        self._update_steps[number] = [*self._update_steps.get(number, [0])[-1:], self.step]
        return self._follower is not None and self._follower.defers_update(number, model)

    def _diverge(self, divergence: Divergence | None) -> None:
        if divergence is None:
            return
        self._interval, self._changed_step = self.step - self._changed_step, self.step
        if divergence.needs_weights:
            self._kept_period = math.gcd(self._kept_period, self.step)
        is_ending = self._is_finished or self._recipe.is_ending()
        may_return = not (divergence.is_lasting or is_ending) and math.isfinite(
            self._run.start_seconds()
        )
        if (follower := self._follower) is not None:
            self._follower = self._job = None
            with self._run.leaving_job():
                if is_ending:
                    self._prefer_later_state(follower)
                else:
                    self._announce(follower, divergence, may_return=may_return)
                self._catch_up(follower)
            self._watch = OwnStepWatch(self._recipe, self._changes.ignored)
        if not may_return:
            self._watch = None

    def _announce(self, follower: JobFollower, why: Divergence, *, may_return: bool) -> None:
        text = (
            f"after step {self.step:,} the script has {why.text}, which the members do not repeat. "
            "It continues on this machine"
        )
        if why.is_unverified:
            text = (
                f"greedw cannot verify the members' steps after step {self.step:,}, because "
                f"{why.text}. The script continues on this machine"
            )
        text += ", until a further job is worth its start" if may_return else ""
        if follower.is_outdated:
            text += (
                f". The steps after {follower.loaded_step:,} are computed again for their weights"
            )
        print_warning(text)

    def _prefer_later_state(self, follower: JobFollower) -> None:
        is_far = time.monotonic() - follower.loaded_s > _RECOMPUTED_S_MAX
        if is_far and (later := self._run.last_step()) >= self.step:
            if later > self.step:
                print_warning(
                    f"the script has ended its training after step {self.step:,}, and gets the "
                    f"weights of step {later:,}, which the job had reached"
                )
            follower.load_later_state(later)

    def _catch_up(self, follower: JobFollower) -> None:
        self._is_catching_up = True
        try:
            follower.catch_up(self._pending)
        finally:
            self._is_catching_up, self._pending = False, []

    def _consider_further_job(self, watch: OwnStepWatch) -> None:
        recipe, settings = self._recipe, self._recipe.settings
        if watch.has_changed():
            self._diverge(Divergence("changed its training again"))
            return
        steps = min(max(self.step - self._changed_step, self._interval), settings.steps - self.step)
        kept_s = self._kept_period * watch.step_s or math.inf
        if (
            not watch.step_s
            or steps * watch.step_s < _START_FACTOR * self._run.start_seconds()
            or sum(one.numel() * 4 for one in recipe.optimized) > _KEPT_BYTES_PER_S * kept_s
        ):
            return
        settings = with_kept_steps(settings, self._kept_period)
        further = replace(
            recipe,
            settings=msgspec.structs.replace(settings, first_step=self.step),
            orders=self._orders,
            average_rules=self._learned_rules(),
        )
        try:
            job = self._run.submit(further, self._changes.encode(further))
        except GreedwError as error:
            print_warning(f"no further job can start, so the script stays on this machine: {error}")
            self._watch = None
            return
        self._recipe = further
        self._follow(job)

    def _learned_rules(self) -> list[AverageRule]:
        """Return rules that continue the script's recent updates of its weight averages."""
        rules = [rule for rule in self._recipe.average_rules if not rule.period]
        for number, (before, last) in sorted(self._update_steps.items()):
            period = last - before
            is_regular = self.step - last <= period and number not in {r.number for r in rules}
            if is_regular and not all(map(self._recipe.settings.keeps, (last, last + period))):
                rules.append(AverageRule(number, period, last % period))
        return rules


def _is_inner_step(optimizer: object) -> bool:
    """Return whether a hook belongs to ``super().step()``, for which PyTorch runs hooks too."""
    wrappers = (
        frame
        for frame, _ in traceback.walk_stack(inspect.currentframe())
        if frame.f_code.co_qualname == "Optimizer.profile_hook_step.<locals>.wrapper"
    )
    return sum(frame.f_locals.get("self") is optimizer for frame in wrappers) > 1
