"""The numbers that an epoch's start hooks may change, for a restart within that epoch.

The hooks run again then, and would apply a change such as ``self.alpha *= 0.9`` a second time.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.scripts.loaders.loader_layers import base_of
from greedw_p2p.scripts.recipes.recipe import Recipe

_NUMBERS: Final = frozenset({bool, int, float})


def epoch_numbers(recipe: Recipe) -> dict[str, dict[str, Any]]:
    """Return the numbers of the model, the optimizer and the data."""
    numbers = {
        path: {name: one for name, one in table.items() if _is_setting(name, one)}
        for path, table in _tables(recipe)
    }
    return {path: table for path, table in numbers.items() if table}


def restore_epoch_numbers(recipe: Recipe, numbers: Mapping[str, Mapping[str, Any]]) -> None:
    """Load the result of ``epoch_numbers``."""
    for path, table in _tables(recipe):
        saved = numbers.get(path, {})
        table.update({name: one for name, one in saved.items() if name in table})


def _is_setting(name: object, value: object) -> bool:
    is_public = isinstance(name, str) and not name.startswith("_")
    return is_public and name != "training" and type(value) in _NUMBERS


def _tables(recipe: Recipe) -> Iterator[tuple[str, dict[str, Any]]]:
    for name, module in recipe.model.named_modules():
        yield f"model.{name}", attributes_of(module)
    for number, group in enumerate(recipe.optimizer.param_groups):
        yield f"group.{number}", group
    loader = base_of(recipe.loader)
    yield "dataset", attributes_of(loader.dataset)
    yield "collate", attributes_of(loader.collate_fn)
