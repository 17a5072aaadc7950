"""A loss and a gradient norm that unlike devices can compare.

Each GPU model draws other random numbers from a seed. Dropout is therefore disabled, and the host
makes all other draws.
"""

import math
from functools import cache
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.pytorch.model.fixed_draws import DrawRecording, FixedDraws, host_draws
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.checks.noise import NOISE_FACTOR
from greedw_p2p.scripts.recipes.recipe import Recipe

_CPU_TOLERANCE, _GPU_TOLERANCE, _HALF_TOLERANCE = 1e-3, 5e-3, 2e-2
"""The relative difference of the loss between machines that needs no explanation. A GPU may
multiply float32 with a mantissa of 10 bits."""

NORM_FACTOR: Final = 10
"""The gradient's norm may differ this many times as much as the loss."""


_OVERFLOW_SCALE: Final = 2.0**-8
"""The factor on a loss whose backward pass has overflowed in half precision."""


class CheckedOutcome(NamedTuple):
    """A loss and its gradient's norm, which are NaN if they cannot be computed."""

    loss: float
    norm: float
    tolerance: float


def compute_outcome(recipe: Recipe, step: int, *, rerounds: bool = False) -> CheckedOutcome:
    """Compute the checked samples without dropout. ``rerounds`` changes their rounding errors."""
    outcome = _scaled_outcome(recipe, step, 1.0, rerounds=rerounds)
    may_overflow = outcome.tolerance == _HALF_TOLERANCE and math.isfinite(outcome.loss)
    if may_overflow and not math.isfinite(outcome.norm):
        return _scaled_outcome(recipe, step, _OVERFLOW_SCALE, rerounds=rerounds)
    return outcome


def _scaled_outcome(recipe: Recipe, step: int, scale: float, *, rerounds: bool) -> CheckedOutcome:
    draws = FixedDraws(recipe.module, DrawRecording(), None, rerounds=rerounds)
    loss = norm = math.nan

    def compute() -> None:
        nonlocal loss, norm
        with host_draws(), draws.active():
            value: Any = recipe.small_loss(min(step, recipe.settings.steps - 1), is_mean=True)
            loss = float(value.detach())
            norm = recipe.gradient_norm(value if scale == 1 else value * scale) / scale

    with recipe.dry_run(), torch.inference_mode(False), torch.enable_grad():  # noqa: FBT003
        attempt(compute)  # a step's row can carry an unknown value only as NaN
    return outcome_of(recipe, loss, norm, draws)


def outcome_of(recipe: Recipe, loss: float, norm: float, draws: FixedDraws) -> CheckedOutcome:
    """Return the outcome of a pass, with a tolerance for the dtypes that ``draws`` has seen."""
    tolerance = _CPU_TOLERANCE if recipe.device.type == "cpu" else _GPU_TOLERANCE
    return CheckedOutcome(loss, norm, _HALF_TOLERANCE if draws.has_half_precision else tolerance)


def first_outcome_difference(
    recipe: Recipe,
    own: CheckedOutcome,
    expected: CheckedOutcome,
    rerounded: CheckedOutcome | None = None,
) -> str:
    """Describe how a recipe's outcome of step 0 differs beyond rounding, or else return "".

    ``rerounded`` is needed if the recipe may have changed since it has computed its ``own``.
    """
    tolerance = max(own.tolerance, expected.tolerance)
    for field, (name, factor) in enumerate((("loss", 1), ("gradient norm", NORM_FACTOR))):
        found, wanted = own[field], expected[field]
        if field and not math.isfinite(wanted):  # the job's first check by outcome reports that
            continue
        if (excess := abs(found - wanted) - factor * tolerance * abs(wanted)) <= 0:
            continue
        if math.isnan(found):
            return f"the {name} of the same samples is nan or fails, as with too little memory"
        rerounded = rerounded or compute_outcome(recipe, 0, rerounds=True)
        if not excess <= NOISE_FACTOR * abs(rerounded[field] - found) < math.inf:
            return f"the {name} of the same samples is {found:.5g} instead of {wanted:.5g}"
    return ""


@cache
def warn_of_unknown_norm() -> None:
    """Warn a script that continues with its job, because it may be unable to train alone."""
    print_warning(
        "greedw cannot compare the gradients with the other machines', because the backward pass "
        "of two samples lacks memory or is not finite. It compares only the losses, and keeps the "
        "job that the run's options ask for"
    )
