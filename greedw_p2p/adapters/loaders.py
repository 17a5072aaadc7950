"""The data loaders that members can reproduce, and how a member reads their samples."""

from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from typing import Any, Final

from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.type_guards import attributes_of
from greedw_p2p.pytorch.tensors import torch

Loader = Any

_LOADER_OPTIONS: Final = (
    "collate_fn", "multiprocessing_context", "num_workers", "pin_memory", "prefetch_factor",
    "timeout", "worker_init_fn",
)  # fmt: skip


def check_loader(loader: Loader) -> None:
    """Check that any machine can read any batch of a loader.

    Raises:
        ProgramError: the loader streams its samples, or changes its batches while it is iterated.
    """
    data, name = torch.utils.data, type(loader).__name__
    if not isinstance(loader, data.DataLoader):
        raise ProgramError(
            f"the training data is a {name}, not a DataLoader",
            hint="use one DataLoader; ConcatDataset combines several data sets",
        )
    if isinstance(loader.dataset, data.IterableDataset):
        raise ProgramError(
            "streaming data sets are not supported, because any machine may have to read any "
            "sample",
            hint="use a map-style data set, with len() and indexing. For load_dataset, omit "
            "streaming=True",
        )
    if loader.batch_sampler is None:
        raise ProgramError(
            "a DataLoader with batch_size=None is not supported",
            hint="return single samples from the data set, and give the loader a batch size",
        )
    if not loader.__iter__.__module__.startswith(("torch.", "accelerate.")):
        raise ProgramError(
            f"{name} is not supported, because it overrides __iter__",
            hint="move that code into the data set or into collate_fn",
        )


def dataset_of(loader: Loader) -> Any:  # noqa: ANN401
    """Return the data set from which greedw reads a loader's samples."""
    return loader.dataset


def collate_of(loader: Loader) -> Callable[[list[Any]], Batch]:
    """Return the function that turns samples into the batch that a loader yields."""
    return loader.collate_fn


def read_batches(loader: Loader, batches: Sequence[Sequence[int]]) -> Iterator[Batch]:
    """Read the batches with these sample indices, with a loader's settings."""
    options = {name: getattr(loader, name) for name in _LOADER_OPTIONS}
    yield from torch.utils.data.DataLoader(loader.dataset, batch_sampler=batches, **options)


def disable_loader_workers() -> None:
    """Keep a script's loaders from starting processes, which would stay idle during the job."""
    initialize = torch.utils.data.DataLoader.__init__

    @wraps(initialize)
    def without_workers(loader: Any, *args: object, **kwargs: object) -> None:  # noqa: ANN401
        initialize(loader, *args, **kwargs)
        attributes_of(loader).update(num_workers=0, persistent_workers=False, timeout=0)
        loader.prefetch_factor = loader.multiprocessing_context = None

    torch.utils.data.DataLoader.__init__ = without_workers
