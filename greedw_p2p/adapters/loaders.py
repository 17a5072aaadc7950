"""The data loaders that members can reproduce, and how a member reads their samples."""

from functools import wraps
from typing import Any

from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.type_guards import attributes_of
from greedw_p2p.pytorch.tensors import torch

Loader = Any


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


def disable_loader_workers() -> None:
    """Keep a script's loaders from starting processes, which would stay idle during the job."""
    initialize = torch.utils.data.DataLoader.__init__

    @wraps(initialize)
    def without_workers(loader: Any, *args: object, **kwargs: object) -> None:  # noqa: ANN401
        initialize(loader, *args, **kwargs)
        attributes_of(loader).update(num_workers=0, persistent_workers=False, timeout=0)
        loader.prefetch_factor = loader.multiprocessing_context = None

    torch.utils.data.DataLoader.__init__ = without_workers
