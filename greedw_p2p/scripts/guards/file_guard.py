"""Starts the watch on the files that a recipe's steps read (``step_files.py``)."""

import time
from collections.abc import Iterator
from typing import Final

from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.inputs.step_files import FileUses, observing_files
from greedw_p2p.scripts.inputs.step_inputs import StepInputs
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.sample_undo import dry_reading

_SAMPLES_MIN: Final = 4
_SAMPLES_MAX: Final = 64
_READING_S: Final = 0.1
"""The time after which no further sample is observed."""

_GOLDEN_RATIO: Final = 0.6180339887
"""Its multiples spread any number of samples evenly over a data set."""


def watch_files(recipe: Recipe) -> None:
    """Observe some samples, and take the current content of their files as the members'."""
    samples: list[FileUses] = []
    with dry_reading(recipe), observing_files() as uses:
        deadline_s = time.monotonic() + _READING_S
        for number in _spread_numbers(len(recipe.dataset)):
            attempt(_read, recipe, number)  # a damaged sample fails only the step that reaches it
            samples.append(set(uses))
            uses.clear()
            if len(samples) >= _SAMPLES_MIN and time.monotonic() > deadline_s:
                break
    recipe.search.files.start(samples)


def add_step_files(recipe: Recipe, inputs: StepInputs, uses: FileUses) -> None:
    """Also watch the files that a step has used, and those that its inputs name or hold open."""
    named: list[object] = []
    reached: list[object] = []
    for found in inputs.inputs:
        reached.append(found.value)
        parts = {key: one for key, one in (found.parts or {}).items() if key not in found.unread}
        if found.keys is not None:
            parts = {key: parts[key] for key in found.keys & parts.keys()}
        reached += parts.values()
        named += (parts[key] for key in recipe.search.direct_keys(found, parts) & parts.keys())
    recipe.search.files.add_step(uses, named, reached)


def _read(recipe: Recipe, number: int) -> None:
    len(recipe.dataset)  # it may list a directory
    recipe.collate([recipe.dataset[number]])


def _spread_numbers(count: int) -> Iterator[int]:
    spread = (int(count * (n * _GOLDEN_RATIO % 1)) for n in range(_SAMPLES_MAX - 1))
    return iter(dict.fromkeys((count - 1, *spread)))
