"""Contexts that undo the effects of greedw's own reads of the script's data."""

from collections.abc import Generator
from contextlib import contextmanager

from greedw_p2p.compute.programs.generators import ProgramGenerators, discarding_new_generators
from greedw_p2p.scripts.loaders.loader_layers import base_of
from greedw_p2p.scripts.loaders.recorded_rows import RecordingDataset
from greedw_p2p.scripts.objects.side_effects import assigned, seeded
from greedw_p2p.scripts.recipes.recipe import Recipe


@contextmanager
def dry_reading(recipe: Recipe) -> Generator[None]:
    """Return a seeded context for reading and collating samples, even before the first batch.

    The script must not have run since the recipe's first search for generators.
    """
    loader = base_of(recipe.loader)
    with (
        seeded(0),
        discarding_new_generators([loader.dataset, loader.collate_fn]),
        restoring_samples(recipe, recipe.generators),
    ):
        yield


@contextmanager
def restoring_samples(
    recipe: Recipe, generators: ProgramGenerators | None = None
) -> Generator[None]:
    """Return a context that undoes repeated reads, in the samples and in the script's generators.

    These are searched again, unless the caller knows them.
    """
    if generators is None:
        generators = recipe.current_generators()
    # The generators are searched without the wrapper, so that they have a worker's order.
    dataset = RecordingDataset(base_of(recipe.loader).dataset, recipe.dataset, recipe.generators)
    with generators.with_unseeded().restoring(), assigned(recipe, dataset=dataset):
        try:
            yield
        finally:
            dataset.restore()
