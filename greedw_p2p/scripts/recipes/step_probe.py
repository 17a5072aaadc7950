"""A seeded step on two samples, whose result shows whether the script has changed its training."""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.pytorch.model.fixed_draws import DrawWatch
from greedw_p2p.compute.pytorch.summaries import projection
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.checks.noise import (
    NOISE_FACTOR,
    NOISE_SAMPLES,
    ROUNDING,
    is_same_loss,
    spread_of,
)
from greedw_p2p.scripts.inputs.input_records import InputChange
from greedw_p2p.scripts.inputs.placeholders import Place, hidden
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.objects.contents import SCALARS, digest_of, is_a
from greedw_p2p.scripts.recipes.checked_outcome import (
    CheckedOutcome,
    outcome_of,
    warn_of_unknown_norm,
)
from greedw_p2p.scripts.recipes.parameter_gradients import gradient_hooks
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.scheduler_state import SchedulerCounters

_SAMPLES_READ: Final = 16


class StepOutcome(NamedTuple):
    """A digest of some samples, a loss, the norm of its gradient, and the tensors that it writes.

    A value is NaN if it cannot be computed. An undefined norm is infinite.
    """

    samples: float
    loss: float
    gradient: float
    written: float
    error: str = ""
    used: Sequence[Place] = ()
    """The hidden variables that the step has needed."""

    checked: CheckedOutcome | None = None
    """The result of ``compute_outcome``, if the probe is known to have made the same pass."""


_COMPARED: Final = ("samples", "loss", "gradient", "written")


def probe_step(
    recipe: Recipe,
    step: int,
    observe: Callable[[], None] = lambda: None,
    *,
    is_scaled: bool = False,
    needs_job: bool = False,
    hides: Sequence[Place] = (),
    watches_draws: bool = False,
) -> StepOutcome:
    """Compute a probe after ``step`` steps. ``observe`` is called before its effects are undone."""
    samples = loss = gradient = written = math.nan
    step, error, used = min(step, recipe.settings.steps - 1), "", list[Place]()
    draws = DrawWatch(recipe.module)
    watching = draws.active if watches_draws else nullcontext

    def compute() -> None:
        nonlocal samples, loss, gradient, written
        with hidden(hides, used):
            samples = _samples_digest(recipe)
            with watching():
                value = recipe.small_loss(step, is_mean=True)
        loss, written = float(value.detach()), projection(recipe.writes.current_tensors())
        with watching():
            norm = recipe.gradient_norm(recipe.scaled(value) if is_scaled else value)
        gradient = math.inf if math.isnan(norm) else norm

    # If the script's next step fails too, it does so after the script has saved this one.
    with recipe.dry_run(), torch.inference_mode(False), torch.enable_grad():  # noqa: FBT003
        unknown = attempt(compute)
        observe()
    # A script may have asked for its job because it lacks the memory for a backward pass.
    if unknown and (math.isnan(loss) or not (needs_job and unknown.lacks_memory)):
        error = unknown.reason
    elif unknown:
        warn_of_unknown_norm()
    is_outcome = watches_draws and not draws.may_differ and math.isfinite(loss + gradient)
    checked = outcome_of(recipe, loss, gradient, draws) if is_outcome else None
    return StepOutcome(samples, loss, gradient, written, error, used, checked)


def calibrate_loss_scale(recipe: Recipe, step: int) -> None:
    """Choose ``recipe.loss_scale`` for the current weights, if the script scales its loss."""
    if recipe.settings.precision is Precision.FLOAT16:
        recipe.loss_scale.calibrate(lambda: probe_step(recipe, step, is_scaled=True).gradient)


class StepProbe:
    """Compares probes with a recorded one, at the same weights and the same step."""

    def __init__(self, recipe: Recipe, step: int, *, needs_job: bool) -> None:
        self._recipe, self._step = recipe, step
        self._probe: Final = partial(probe_step, recipe, needs_job=needs_job)
        self._groups, self._counters = self._settings(), SchedulerCounters(recipe.schedulers)
        self.recorded = StepOutcome(math.nan, math.nan, math.nan, math.nan)
        self.has_repeated_loss = False
        """Whether the first probe has given the loss of the recipe's observed step."""

        self._first_samples = math.nan
        self._unsteady: set[str] = set()
        self._spreads: Final[dict[str, float]] = dict.fromkeys(_COMPARED, 0.0)
        """The largest relative spread of each field so far. Rare roundings may not recur."""

    def calibrate(self, inputs: StepInputs) -> list[InputChange]:
        """Record the first probe, and return the inputs that it changes."""
        changes: list[InputChange] = []
        self.record(self._step, lambda: changes.extend(inputs.changes()))
        self._first_samples = self.recorded.samples
        writes = self._recipe.writes
        self.has_repeated_loss = is_same_loss(self.recorded.loss, writes.loss, ROUNDING)
        is_plain = not (writes.tensors or gradient_hooks(self._recipe.optimized))
        if not (self.has_repeated_loss and is_plain and self.has_first_samples()):
            # Such as samples from a generator without a seed.
            self._unsteady = self._differences(self.compute())
        return changes

    def has_first_samples(self) -> bool:
        """Return whether the samples are those of the first probe. This needs no pass."""
        if "samples" in self._unsteady:
            return True
        with self._recipe.dry_run():
            return _samples_digest(self._recipe) == self._first_samples

    def record(
        self, step: int, observe: Callable[[], None] = lambda: None, hides: Sequence[Place] = ()
    ) -> StepOutcome:
        """Record a probe at the current weights."""
        self._step = step
        self._groups, self._counters = self._settings(), SchedulerCounters(self._recipe.schedulers)
        self.recorded = self._probe(step, observe, hides=hides, watches_draws=True)
        return self.recorded

    def outcome_at(self, step: int) -> CheckedOutcome | None:
        """Return the result of ``compute_outcome`` at the recorded weights, if that is known."""
        is_steady = self.has_repeated_loss and not self._unsteady
        return self.recorded.checked if is_steady and step == self._step else None

    def compute(
        self, observe: Callable[[], None] = lambda: None, hides: Sequence[Place] = ()
    ) -> StepOutcome:
        """Compute a probe at the recorded step."""
        # The loss may read the schedule, which has its own guard.
        with self._counters.restored(), ExitStack() as stack:
            for group, recorded in zip(
                self._recipe.optimizer.param_groups, self._groups, strict=False
            ):
                stack.callback(group.update, dict(group))
                group.update({name: recorded[name] for name in recorded.keys() & group.keys()})
            return self._probe(self._step, observe, hides=hides)

    def _settings(self) -> list[dict[str, Any]]:
        groups = self._recipe.optimizer.param_groups
        return [{name: one for name, one in g.items() if is_a(one, SCALARS)} for g in groups]

    def differs(self, probe: StepOutcome) -> bool:
        """Return whether a probe has failed, or has another result than the recorded one."""
        return bool(probe.error or self._differences(probe))

    def _differences(self, probe: StepOutcome) -> set[str]:
        """Return the steady fields that differ by more than the spread of repeated probes."""
        fields, probes = set(_COMPARED) - self._unsteady, [probe]
        repetitions = 1 if self._recipe.device.type == "cpu" else NOISE_SAMPLES
        while (fields := {name for name in fields if self._is_different(name, probes)}) and len(
            probes
        ) < repetitions:
            probes.append(self.compute())
        return fields

    def _is_different(self, name: str, probes: list[StepOutcome]) -> bool:
        values: list[float] = [getattr(probe, name) for probe in probes]
        found, recorded = values[-1], getattr(self.recorded, name)
        if math.isnan(found + recorded):  # a missing gradient has an error or a warning
            return name == "loss" and math.isnan(found) != math.isnan(recorded)
        if name == "samples":
            return bool(found != recorded)
        if self._recipe.device.type != "cpu":
            self._spreads[name] = max(self._spreads[name], spread_of(values))
        tolerance = ROUNDING + NOISE_FACTOR * self._spreads[name]
        return not math.isclose(found, recorded, rel_tol=tolerance)


def _samples_digest(recipe: Recipe) -> float:
    count = len(recipe.dataset)
    # These differ from the samples that earlier checks may have put into a cache.
    numbers = {count * n // (2 * _SAMPLES_READ) for n in range(1, 2 * _SAMPLES_READ, 2)}
    return float(digest_of(list(map(recipe.sample_digest, sorted(numbers)))) >> 12)
