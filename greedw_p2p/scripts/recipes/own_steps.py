"""Training steps that a process computes itself, from a recipe."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any

from greedw_p2p.compute.programs.batches import copy_batch
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import is_pair
from greedw_p2p.compute.pytorch.state.gradient_sums import SCALE_MIN
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.description.program_settings import Precision
from greedw_p2p.scripts.loaders.reading import read_batches
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Recipe


class StepBatches:
    """Reads the batches of consecutive steps."""

    def __init__(self, recipe: Recipe, order_of: Callable[[int, int], Iterator[list[int]]]) -> None:
        """``order_of`` yields the samples of an epoch's batches from a position on."""
        self._recipe = recipe
        self._order_of = order_of
        self._batches: Iterator[Batch] = iter(())
        self._next_step = -1

    def of(self, step: int) -> Iterator[Batch]:
        """Return the batches of the step that follows ``step`` earlier ones."""
        settings = self._recipe.settings
        epoch, offset = divmod(step, settings.steps_per_epoch)
        if step != self._next_step or not offset:
            indices = self._order_of(epoch, offset * settings.accumulate)
            # The script's own loader would draw a seed only at the epoch's start.
            with torch.random.fork_rng(devices=[], enabled=bool(offset)):
                self._batches = read_batches(self._recipe.loader, indices)
        self._next_step = step + 1
        return islice(self._batches, settings.batches_in(step))


def compute_gradient(
    recipe: Recipe,
    step: int,
    batches: Iterable[Batch],
    *,
    observe: Callable[[Batch], None] = lambda _: None,
    computing: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> float:
    """Accumulate and clip the gradient of a step, and return its loss."""
    settings, total, weight = recipe.settings, 0.0, 0.0
    first = step % settings.steps_per_epoch * settings.accumulate
    divisor = 1 / recipe.batch_factor(settings.batches_in(step))
    items = None
    if recipe.needs_step_items():
        batches = list(batches)
        items = recipe.count_items(batches)
    for index, loaded in enumerate(batches, first):
        position = BatchPosition(step, index, settings.batches_in(step), items)
        batch = recipe.prepare(loaded, position)
        observe(batch)
        with computing():
            found: Any = recipe.loss(batch, position)
        if found is None:
            continue
        if is_pair(found):  # keep the gradient equal to the weighted mean so far
            factor = (weight or 1.0) / ((weight := weight + found[1]) or 1.0)
            _scale_gradients(recipe.optimized, factor)
            loss, total = found[0] / (weight or 1.0), total * factor
        else:
            loss = found / divisor
        recipe.scaled(loss).backward()
        total += float(loss.detach())
    recipe.clip()
    return total


def compute_finite_gradient(recipe: Recipe, step: int, batches: Iterable[Batch]) -> None:
    """Compute a gradient as a member does, which repeats a step that overflows in float16."""
    if recipe.settings.precision is not Precision.FLOAT16:
        compute_gradient(recipe, step, batches)
        return
    stored = list(batches)
    written = {name: one.clone() for name, one in recipe.state_tensors() if not one.requires_grad}
    while recipe.loss_scale.scale >= SCALE_MIN:
        compute_gradient(recipe, step, map(copy_batch, stored))
        if all(one.grad is None or one.grad.sum().isfinite() for one in recipe.trained):
            return
        recipe.loss_scale.scale /= 2
        recipe.zero_grad()
        for name, tensor in recipe.state_tensors():
            if name in written:
                tensor.detach().copy_(written[name])
    recipe.loss_scale.scale = recipe.loss_scale.initial
    print_warning(f"step {step + 1:,} is skipped, because its gradient is not finite")


def _scale_gradients(optimized: Sequence[Tensor], factor: float) -> None:
    for parameter in optimized if factor != 1 else ():
        if parameter.grad is not None:
            parameter.grad *= factor
