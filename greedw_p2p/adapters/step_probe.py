"""A seeded step on two samples, whose result shows whether the script has changed its training."""

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final, NamedTuple

from greedw_p2p.adapters.contents import ARRAYS, SCALARS, digest_of, is_a
from greedw_p2p.adapters.recipe import Recipe
from greedw_p2p.adapters.step_inputs import InputChange, StepInputs
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.pytorch.model.fixed_draws import uncompiled
from greedw_p2p.pytorch.tensors import Tensor, flatten_arguments, projection, torch

_SAMPLES_READ: Final = 16
_TOLERANCE: Final = 1e-4
NOISE_FACTOR: Final = 3
"""A difference counts only above this multiple of the measured noise."""

NOISE_SAMPLES: Final = 8
"""Repetitions that measure the noise of a GPU, whose kernels may add in any order."""


class StepOutcome(NamedTuple):
    """A digest of some samples, a loss, the norm of its gradient, and the tensors that it writes.

    A value is NaN if it cannot be computed.
    """

    samples: float
    loss: float
    gradient: float
    written: float


def probe_step(
    recipe: Recipe,
    step: int,
    observe: Callable[[], None] = lambda: None,
    *,
    is_scaled: bool = False,
) -> StepOutcome:
    """Compute a probe after ``step`` steps. ``observe`` is called before its effects are undone."""
    samples = loss = gradient = written = math.nan
    step = min(step, recipe.settings.steps - 1)
    # If the script's next step fails too, it does so after the script has saved this one.
    with recipe.dry_run(), uncompiled(), torch.inference_mode(False), torch.enable_grad():  # noqa: FBT003
        with suppress(Exception):
            samples = _samples_digest(recipe)
        with suppress(Exception):
            value = recipe.small_loss(step, is_mean=is_scaled)
            loss, written = float(value.detach()), projection(recipe.writes.current_tensors())
            gradient = _gradient_norm(recipe, recipe.scaled(value) if is_scaled else value)
        observe()
    return StepOutcome(samples, loss, gradient, written)


def calibrate_loss_scale(recipe: Recipe, step: int) -> None:
    """Choose ``recipe.loss_scale`` for the current weights, if the script scales its loss."""
    if recipe.settings.precision is Precision.FLOAT16:
        recipe.loss_scale.calibrate(lambda: probe_step(recipe, step, is_scaled=True).gradient)


class StepProbe:
    """Compares probes with a recorded one, at the same weights and the same step."""

    def __init__(self, recipe: Recipe, step: int) -> None:
        self._recipe, self._step = recipe, step
        self._recorded = StepOutcome(*[math.nan] * len(StepOutcome._fields))
        self._unsteady: set[int] = set()
        self._spreads: Final = [0.0] * len(self._recorded)
        """The largest relative spread of each field so far. Rare roundings may not recur."""

    def calibrate(self, inputs: StepInputs) -> list[InputChange]:
        """Record the first probe, and return the inputs that it changes."""
        changes: list[InputChange] = []
        self._recorded = probe_step(
            self._recipe, self._step, lambda: changes.extend(inputs.changes())
        )
        self._unsteady = self._differences()  # such as samples from a generator without a seed
        return changes

    def record(self, step: int) -> None:
        """Record a probe at the current weights."""
        self._step, self._recorded = step, probe_step(self._recipe, step)

    def differs(self) -> bool:
        """Return whether a probe gives another result now."""
        return bool(self._differences())

    def _differences(self) -> set[int]:
        """Return the steady fields that differ by more than the spread of repeated probes."""
        fields = set(range(len(self._recorded))) - self._unsteady
        probes: list[StepOutcome] = []
        while fields and len(probes) < (1 if self._recipe.device.type == "cpu" else NOISE_SAMPLES):
            probes.append(probe_step(self._recipe, self._step))
            fields = {n for n in fields if self._is_different(n, [probe[n] for probe in probes])}
        return fields

    def _is_different(self, field: int, values: list[float]) -> bool:
        name, found, recorded = StepOutcome._fields[field], values[-1], self._recorded[field]
        if math.isnan(found + recorded):  # a backward pass may lack memory only at times
            return name == "loss" and math.isnan(found) != math.isnan(recorded)
        if name == "samples":
            return found != recorded
        if self._recipe.device.type != "cpu":
            self._spreads[field] = max(self._spreads[field], spread_of(values))
        tolerance = _TOLERANCE + NOISE_FACTOR * self._spreads[field]
        return not math.isclose(found, recorded, rel_tol=tolerance)


def spread_of(values: list[float]) -> float:
    """Return the relative spread of repeated results, at least the rounding of half precision."""
    if not all(map(math.isfinite, values)) or not (size := max(map(abs, values))):
        return 0.0
    # Short mantissas, such as that of 1.0, are exact constants.
    bits = math.frexp(size)[0].as_integer_ratio()[0].bit_length()
    rounding = 2.0**-8 if 2 < bits <= 8 else 2.0**-11 if 8 < bits <= 11 else 0.0
    return max((max(values) - min(values)) / size, rounding)


def _samples_digest(recipe: Recipe) -> float:
    data, leaves = recipe.dataset, list[Any]()
    # These differ from the samples that earlier checks may have put into a cache.
    for number in sorted(
        {len(data) * n // (2 * _SAMPLES_READ) for n in range(1, 2 * _SAMPLES_READ, 2)}
    ):
        recipe.seed(number)
        with suppress(Exception):  # a damaged sample fails the step that reaches it
            leaves += flatten_arguments(recipe.collate([data[number]]))
    return float(digest_of([leaf for leaf in leaves if is_a(leaf, (*ARRAYS, *SCALARS))]) >> 12)


def _gradient_norm(recipe: Recipe, loss: Tensor) -> float:
    """Return the norm of a loss's gradient. Each part is freed at once, to save device memory."""
    norms: list[Tensor] = []

    def measure(parameter: Tensor) -> None:
        gradient, parameter.grad = parameter.grad, None
        values = gradient.coalesce().values() if gradient.is_sparse else gradient
        norms.append(
            torch.linalg.vector_norm(
                values, dtype=torch.float32 if values.element_size() < 8 else None
            )
        )

    with ExitStack() as stack:
        for parameter in recipe.module.parameters():
            if parameter.requires_grad:
                stack.callback(setattr, parameter, "grad", parameter.grad)
                parameter.grad = None
        for parameter in recipe.trained:
            if parameter.requires_grad:
                stack.enter_context(parameter.register_post_accumulate_grad_hook(measure))
        loss.backward()
    return math.hypot(*map(float, norms))
