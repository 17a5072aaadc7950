"""The size of a step: the number of values in its batches' tensors, to which padding adds."""

import time
from statistics import fmean
from typing import Final

from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.rounds import batch_sizes
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.sample_undo import restoring_samples

_READ_STEPS: Final = 100
_READING_S_MAX: Final = 1.0
"""Limits of a sample of steps. Steps of 16 texts differ by 27 %, so its mean is within 3 %."""


def size_of(batch: Batch) -> int:
    """Return the size of a batch; 0 if it is unknown."""
    size = attempt(batch_sizes.size_of, batch)
    return 0 if isinstance(size, Unknown) else size


def read_mean_size(recipe: Recipe, steps: range) -> float:
    """Return the mean size of evenly spaced steps of a range; 0 if they cannot be read."""
    size = attempt(_read_mean_size, recipe, steps)
    return 0.0 if isinstance(size, Unknown) else size


def _read_mean_size(recipe: Recipe, steps: range) -> float:
    settings, sizes = recipe.settings, list[int]()
    with restoring_samples(recipe):
        deadline_s = time.monotonic() + _READING_S_MAX
        for step in steps[:: -(-len(steps) // _READ_STEPS)]:
            epoch, offset = divmod(step, settings.steps_per_epoch)
            first = offset * settings.accumulate
            positions = range(first, first + settings.batches_in(step))
            batches = (recipe.orders.batch(epoch, position) for position in positions)
            samples = ([recipe.dataset[number] for number in batch] for batch in batches)
            sizes.append(sum(size_of(recipe.collate(one)) for one in samples))
            if time.monotonic() > deadline_s:
                break
    return fmean(sizes)
