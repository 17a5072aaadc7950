"""Training steps that a process computes itself, from a recipe."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

from greedw_p2p.adapters.loaders import read_batches
from greedw_p2p.adapters.recipe import BatchPosition, Recipe
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.type_guards import is_pair
from greedw_p2p.pytorch.tensors import torch


class StepBatches:
    """Reads the batches of consecutive steps. ``order_of`` returns an epoch's sample indices."""

    def __init__(self, recipe: Recipe, order_of: Callable[[int], list[list[int]]]) -> None:
        self._recipe, self._order_of = recipe, order_of
        self._batches: Iterator[Batch] = iter(())
        self._next_step = -1

    def of(self, step: int) -> Iterator[Batch]:
        """Return the batches of the step that follows ``step`` earlier ones."""
        settings = self._recipe.settings
        epoch, offset = divmod(step, settings.steps_per_epoch)
        if step != self._next_step or not offset:
            indices = self._order_of(epoch)[offset * settings.accumulate :]
            self._batches = read_batches(self._recipe.loader, indices)
            if offset:  # the script's own loader would draw a seed only at the epoch's start
                with torch.random.fork_rng(devices=[]):
                    self._batches = chain(list(islice(self._batches, 1)), self._batches)
        self._next_step = step + 1
        return islice(self._batches, settings.batches_in(step))


def compute_gradient(
    recipe: Recipe,
    step: int,
    batches: Iterable[Batch],
    *,
    observe: Callable[[Batch], None] = lambda _: None,
) -> float:
    """Accumulate and clip the gradient of a step, and return its loss."""
    settings, total, weight = recipe.settings, 0.0, 0.0
    first = step % settings.steps_per_epoch * settings.accumulate
    divisor = 1 / recipe.batch_factor(settings.batches_in(step))
    for index, loaded in enumerate(batches, first):
        batch = recipe.prepare(loaded, position := BatchPosition(step, index))
        observe(batch)
        found: Any = recipe.loss(batch, position)
        if found is None:
            continue
        if is_pair(found):  # keep the gradient equal to the weighted mean so far
            factor = weight / ((weight := weight + found[1]) or 1.0)
            _scale_gradients(recipe, factor)
            loss, total = found[0] / (weight or 1.0), total * factor
        else:
            loss = found / divisor
        recipe.scaled(loss).backward()
        total += float(loss.detach())
    recipe.clip()
    return total


def _scale_gradients(recipe: Recipe, factor: float) -> None:
    for parameter in recipe.optimized if factor != 1 else ():
        if parameter.grad is not None:
            parameter.grad *= factor
