"""Compares a recipe's first gradient with the one that the script's framework computes.

An adapter uses only a framework's public hooks, but it must still know how the framework scales,
accumulates and clips. A release that changes these rules, or a hook that changes the gradient, is
therefore refused before the job starts.
"""

import math
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from greedw_p2p.adapters.recipe import BatchPosition, Optimizer, Recipe
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.batches import copy_batch
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.type_guards import is_pair
from greedw_p2p.pytorch.tensors import Tensor, projection, torch

_TOLERANCE: Final = 0.02
"""Relative error of the gradient. In bfloat16, another order of scaling causes up to 1 %."""

_ENLARGEMENT: Final = 2.0**16
"""Factor on both gradients, so that any clipping by the script takes effect."""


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
        ProgramError: the gradients differ, or the step has written to a parameter.
    """
    weights, norms = projection(recipe.trained), dict[int, float]()

    def record_norm(parameter: Tensor) -> None:  # clipping would hide a wrong scale
        norms[id(parameter)] = _norm([parameter.grad])

    with _enlarged_gradients(recipe), recipe.undoing(), ExitStack() as hooks:
        for parameter in recipe.trained:
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(record_norm))
        batches = compute(recipe.optimizer)
    expected, expected_norm = _pop_gradients(recipe), math.hypot(*norms.values())
    if projection(recipe.trained) != weights:
        raise ProgramError(
            "the script changes a trained parameter outside the optimizer's step",
            hint="initialize the model before the training call; or use greedw train, which "
            "supports a loss that writes to parameters",
        )
    with _enlarged_gradients(recipe), recipe.undoing():
        _backward(recipe, batches, observe)
    norm = _norm([parameter.grad for parameter in recipe.trained])
    recipe.clip()
    pairs = zip(_pop_gradients(recipe), expected, strict=True)
    distance = math.hypot(*(_norm([_difference(*pair)]) for pair in pairs))
    if not math.isfinite(expected_norm):
        raise ProgramError("the script's first gradient is not finite")
    errors = distance / (_norm(expected) or 1), abs(norm - expected_norm) / (expected_norm or 1)
    if not all(error <= _TOLERANCE for error in errors):
        raise ProgramError(
            f"greedw's first gradient differs from the script's own by {100 * max(errors):.3g} %",
            hint="remove the hook or callback that changes gradients. If there is none, this "
            "release of the framework is not supported: see docs/scripts.md",
        )


@contextmanager
def _enlarged_gradients(recipe: Recipe) -> Generator[None]:
    with ExitStack() as hooks:
        for parameter in recipe.trained:
            if parameter.dtype is not torch.float16:
                hooks.enter_context(parameter.register_hook(lambda one: one * _ENLARGEMENT))  # pyright: ignore[reportUnknownLambdaType]
        yield


def _backward(
    recipe: Recipe, batches: Sequence[Batch], observe: Callable[[Batch, Tensor], None]
) -> None:
    """Accumulate the gradient of a step."""
    weights: list[float] = []
    for index, batch in enumerate(batches):
        recipe.seed(index)
        loss: Any = recipe.loss(copy_batch(batch), BatchPosition(0, index))
        if isinstance(loss, torch.Tensor):
            observe(batch, loss)
        loss = recipe.substitute_loss() if loss is None else loss
        if is_pair(loss):  # a sum over tokens could overflow in half precision
            weights.append(float(loss[1]))
            (loss[0] / (weights[0] or 1)).backward()
        else:
            (loss * recipe.batch_factor(len(batches))).backward()
    for parameter in recipe.trained if sum(weights) else ():
        if parameter.grad is not None:
            parameter.grad *= (weights[0] or 1) / sum(weights)


def _pop_gradients(recipe: Recipe) -> list[Tensor | None]:
    gradients = [parameter.grad for parameter in recipe.trained]
    for parameter in recipe.module.parameters():
        parameter.grad = None
    return gradients


def _difference(one: Tensor | None, other: Tensor | None) -> Tensor | None:
    return other if one is None else one if other is None else one - other


def _norm(tensors: Sequence[Tensor | None]) -> float:
    dense = (t.to_dense() if t.is_sparse else t for t in tensors if t is not None)
    return math.hypot(*(float(tensor.float().norm()) for tensor in dense))
