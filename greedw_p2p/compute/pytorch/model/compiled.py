"""Controls ``torch.compile`` in a worker. Nothing here imports the compiler."""

from contextlib import AbstractContextManager, nullcontext
from typing import Final

from greedw_p2p.compute.pytorch.tensors import private_torch, torch

_LIMITS: Final = ("cache_size_limit", "accumulated_cache_size_limit")
"""The names that all supported releases accept for the limits of a function's graphs."""

_PASS_SIZES_MAX: Final = 32
"""More than ``ShareTracker`` uses for a model that compiles each size."""


def uncompiled() -> AbstractContextManager[object]:
    """Return a context that disables ``torch.compile``, which would recompile per batch size."""
    is_used = _is_imported() and hasattr(torch.compiler, "set_stance")
    context: AbstractContextManager[object] = (
        torch.compiler.set_stance("force_eager") if is_used else nullcontext()
    )
    return context


def compiled_graphs() -> int:
    """Return the number of graphs that this process has compiled."""
    if not _is_imported():
        return 0
    return int(private_torch._dynamo.utils.counters["stats"]["unique_graphs"])  # noqa: SLF001


def compiling_parts() -> AbstractContextManager[object]:
    """Return a context in which each of the program's graphs may exist for each size of a pass."""
    if not compiled_graphs():
        return nullcontext()
    config = private_torch._dynamo.config  # noqa: SLF001
    limits = {name: _PASS_SIZES_MAX * getattr(config, name) for name in _LIMITS}
    context: AbstractContextManager[object] = config.patch(limits)
    return context


def _is_imported() -> bool:
    return "_dynamo" in vars(torch)
