"""Compares a recipe's first gradient with the one that the script's framework computes.

An adapter uses only a framework's public hooks, but it must still know how the framework scales,
accumulates and clips. A release that changes these rules, or a hook that changes the gradient, is
therefore refused before the job starts.

The two gradients have other rounding errors, which reach several percent for a pretrained model in
bfloat16. That noise is measured by computing greedw's gradient again with a factor on the loss. The
gradients are compared on the host, because two of them may not fit on the device.
"""

import math
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import copy_batch
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import is_pair
from greedw_p2p.compute.pytorch.model.loss_terms import count_uses
from greedw_p2p.compute.pytorch.summaries import projection
from greedw_p2p.compute.pytorch.tensors import Optimizer, Tensor, torch
from greedw_p2p.scripts.checks.failed_checks import CheckError
from greedw_p2p.scripts.checks.noise import NOISE_FACTOR
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.recipes.step_probe import calibrate_loss_scale

_TOLERANCE: Final = 2e-3
"""The relative error of the gradient that is accepted in addition to the noise."""

_NOISE_MAX: Final = 0.2
"""The most that noise adds to the tolerance, so that a wrong factor is still found."""

_ROUNDING_FACTORS: Final = (0.73, 1.19)
"""Factors on the loss that change all rounding errors of the backward pass."""

_ENLARGEMENT: Final = 2.0**16
"""Factor on both gradients, so that any clipping by the script takes effect."""


class _Gradient(NamedTuple):
    """A step's clipped gradient on the host, and its norm before the clipping."""

    parts: list[Tensor | None]
    norm: float
    has_custom_backward: bool = False

    def error_of(self, other: "_Gradient") -> float:
        """Return the larger relative error of the parts and of the norm."""
        pairs = zip(self.parts, other.parts, strict=True)
        distance = math.hypot(*(_norm([_difference(*pair)]) for pair in pairs))
        errors = distance / (_norm(self.parts) or 1), abs(other.norm - self.norm) / (self.norm or 1)
        return max(errors) if math.isfinite(sum(errors)) else math.inf


def check_first_step(
    recipe: Recipe,
    compute: Callable[[Optimizer], list[Batch]],
    observe: Callable[[Batch, Tensor], None],
) -> None:
    """Check the recipe, and leave the model as it was.

    Args:
        recipe: the recipe of a script that is suspended before its first batch.
        compute: lets the framework compute the gradient of a step, and returns its batches.
        observe: gets each batch whose loss is a single value, with that loss and its graph.

    Raises:
        CheckError: the gradients differ.
        ProgramError: the step has written to a parameter.
    """
    calibrate_loss_scale(recipe, 0)
    weights, norms = projection(recipe.trained), dict[int, float]()

    def record_norm(parameter: Tensor) -> None:  # clipping would hide a wrong scale
        norms[id(parameter)] = _norm([parameter.grad])

    with _enlarged_gradients(recipe.trained), recipe.undoing(), ExitStack() as hooks:
        for parameter in recipe.trained:
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(record_norm))
        batches = compute(recipe.optimizer)
    expected = _Gradient(_pop_gradients(recipe), math.hypot(*norms.values()))
    if projection(recipe.trained) != weights:
        raise ProgramError(
            "the script changes a trained parameter outside the optimizer's step",
            hint="initialize the model before the training call",
        )
    own = _own_gradient(recipe, batches, 1.0, observe)
    if not math.isfinite(expected.norm):
        raise CheckError(
            "the script's first gradient is not finite", hint="look for a NaN in its data"
        )
    error, tolerance = expected.error_of(own), _TOLERANCE
    for factor in _ROUNDING_FACTORS:
        if error > tolerance:
            noise = own.error_of(_own_gradient(recipe, batches, factor))
            tolerance = max(tolerance, _TOLERANCE + min(NOISE_FACTOR * noise, _NOISE_MAX))
    if error > tolerance:
        raise CheckError(
            f"greedw's first gradient differs from the script's own by {100 * error:.3g} %, and "
            f"rounding explains at most {100 * tolerance:.2g} %",
            hint="remove the hook or callback that changes gradients",
        )
    if own.has_custom_backward:
        _check_proportional(recipe)


@contextmanager
def _enlarged_gradients(trained: Sequence[Tensor]) -> Generator[None]:
    with ExitStack() as hooks:
        for parameter in trained:
            if parameter.dtype is not torch.float16:
                hooks.enter_context(parameter.register_hook(lambda one: one * _ENLARGEMENT))  # pyright: ignore[reportUnknownArgumentType, reportUnknownLambdaType, reportUnknownMemberType]
        yield


def _own_gradient(
    recipe: Recipe,
    batches: Sequence[Batch],
    factor: float,
    observe: Callable[[Batch, Tensor], None] = lambda _batch, _loss: None,
) -> _Gradient:
    """Compute the gradient of a step. ``factor`` affects only its rounding."""
    weights, divisor = list[float](), 0.0
    has_custom_backward = False
    items = recipe.count_items(batches) if recipe.needs_step_items() else None
    with _enlarged_gradients(recipe.trained), recipe.undoing():
        for index, batch in enumerate(batches):
            recipe.seed(index)
            loss: Any = recipe.loss(copy_batch(batch), BatchPosition(0, index, len(batches), items))
            if isinstance(loss, torch.Tensor):
                observe(batch, loss)
            loss = recipe.substitute_loss() if loss is None else loss
            has_custom_backward |= _has_custom_backward(loss)
            if is_pair(loss):  # a sum over tokens could overflow in half precision
                weights.append(float(loss[1]))
                divisor = divisor or (weights[-1] or 1) * len(batches)
                recipe.scaled(loss[0] * (factor / divisor)).backward()
            else:
                recipe.scaled(loss * (factor * recipe.batch_factor(len(batches)))).backward()
    for parameter in recipe.trained:
        if parameter.grad is not None:
            parameter.grad *= (divisor / (sum(weights) or 1) if divisor else 1) / factor
    norm = _norm([parameter.grad for parameter in recipe.trained])
    recipe.clip()
    return _Gradient(_pop_gradients(recipe), norm, has_custom_backward)


def _has_custom_backward(loss: Loss) -> bool:
    value = loss[0] if isinstance(loss, tuple) else loss
    custom = torch.autograd.function.BackwardCFunction
    return any(isinstance(node, custom) for node in count_uses(value))


def _check_proportional(recipe: Recipe) -> None:
    """Raise CheckError if a part of the gradient ignores the factor by which a job weights it."""
    with recipe.dry_run():
        norm = recipe.gradient_norm(0 * recipe.small_loss(0))
    if norm != 0:
        raise CheckError(
            "the backward pass adds a gradient that is not proportional to the loss",
            hint="add auxiliary terms to the loss, and not in a torch.autograd.Function",
        )


def _pop_gradients(recipe: Recipe) -> list[Tensor | None]:
    gradients = [None if one.grad is None else one.grad.cpu() for one in recipe.trained]
    for parameter in recipe.module.parameters():
        parameter.grad = None
    return gradients


def _difference(one: Tensor | None, other: Tensor | None) -> Tensor | None:
    return other if one is None else one if other is None else one - other


def _norm(tensors: Sequence[Tensor | None]) -> float:
    dense = (t.to_dense() if t.is_sparse else t for t in tensors if t is not None)
    return math.hypot(*(float(tensor.float().norm()) for tensor in dense))
