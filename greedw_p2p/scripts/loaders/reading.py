"""The data loaders that members can reproduce, and how a member reads their samples."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError, StreamingError
from greedw_p2p.compute.programs.generators import ProgramGenerators, discarding_new_generators
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.loaders.loader_layers import Loader, LoaderLayer, base_of, layers_of
from greedw_p2p.scripts.loaders.loader_workers import (
    iterate_without_processes,
    worker_collate,
    worker_dataset,
)
from greedw_p2p.scripts.loaders.plain_values import is_generator
from greedw_p2p.scripts.loaders.recorded_rows import RecordingDataset
from greedw_p2p.scripts.script_code.own_code import is_own_module

_LOADER_OPTIONS: Final = (
    "collate_fn", "multiprocessing_context", "num_workers", "pin_memory", "prefetch_factor",
    "timeout", "worker_init_fn",
)  # fmt: skip

_VERIFIED_BATCHES: Final = 3


def check_loader(loader: Loader) -> None:
    """Check that any machine can read any batch of a loader.

    Raises:
        ProgramError: the loader streams its samples, or its batches depend on each other.
    """
    data, name, base = torch.utils.data, type(loader).__name__, base_of(loader)
    if not isinstance(base, data.DataLoader):
        raise ProgramError(
            f"the training data is a {name}, not a DataLoader",
            hint="use one DataLoader; ConcatDataset combines several data sets",
        )
    if isinstance(base.dataset, data.IterableDataset):
        raise StreamingError(
            "streaming data sets are not supported, because any machine may have to read any "
            "sample",
            hint="use a map-style data set, with len() and indexing. For load_dataset, omit "
            "streaming=True",
        )
    if base.batch_sampler is None:
        raise ProgramError(
            "a DataLoader with batch_size=None is not supported",
            hint="return single samples from the data set, and give the loader a batch size",
        )
    layers = layers_of(loader)
    for number, layer in enumerate(layers):
        generators = ProgramGenerators()
        generators.search([loader, *global_generators()])
        generators.add_unseeded([base.dataset, base.collate_fn, *attributes_of(loader).values()])
        read = partial(_first_batches, base, layer, layers[:number], generators)
        with (
            discarding_new_generators([base.dataset, base.collate_fn]),
            generators.with_unseeded().restoring(),
        ):
            layer.verify(read, generators)


def _first_batches(
    base: Loader, outer: LoaderLayer, layers: Sequence[LoaderLayer], generators: ProgramGenerators
) -> list[Batch]:
    data = RecordingDataset(base.dataset, worker_dataset(base), generators)
    collate = worker_collate(base)
    try:
        return [
            _apply(layers, collate([data[number] for number in numbers]))
            for numbers in outer.first_indices(_VERIFIED_BATCHES)
        ]
    finally:
        data.restore()


def global_generators() -> list[object]:
    """Return the generators among the globals of the script's modules, which a sample may use."""
    modules = dict(sys.modules)
    names = sorted(filter(is_own_module, modules))
    values = (value for name in names for value in list(attributes_of(modules[name]).values()))
    return list(filter(is_generator, values))


def dataset_of(loader: Loader) -> Any:  # noqa: ANN401
    """Return the data set from which greedw reads a loader's samples."""
    return worker_dataset(base_of(loader))


def collate_of(loader: Loader) -> Callable[[list[Any]], Batch]:
    """Return the function that turns samples into the batch that a loader yields."""
    collate, layers = worker_collate(base_of(loader)), layers_of(loader)
    return (lambda samples: _apply(layers, collate(samples))) if layers else collate


def read_batches(loader: Loader, batches: Iterable[list[int]]) -> Iterator[Batch]:
    """Read the batches with these sample indices, with a loader's settings."""
    base, layers = base_of(loader), layers_of(loader)
    options = {name: getattr(base, name) for name in _LOADER_OPTIONS}
    reader = torch.utils.data.DataLoader(base.dataset, batch_sampler=batches, **options)
    return map(partial(_apply, layers), reader)


def _apply(layers: Sequence[LoaderLayer], batch: Batch) -> Batch:
    for layer in layers:
        batch = layer.apply(batch)
    return batch


def disable_loader_workers() -> None:
    """Keep a script's loaders from starting processes, which would stay idle during the job."""
    patches.replace(torch.utils.data.DataLoader, "_get_iterator", iterate_without_processes)
