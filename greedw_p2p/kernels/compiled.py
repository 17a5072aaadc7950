"""Kernel compilation with a single set of numba flags."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar, cast

import numba

from greedw_p2p.kernels.cache import KernelCache
from greedw_p2p.kernels.cache_dirs import writable_directory

FunctionT = TypeVar("FunctionT", bound=Callable[..., object])

_dispatchers: Final[list[Any]] = []
"""The numba dispatcher of each kernel, kept only for cache statistics."""


@dataclass(frozen=True, slots=True)
class KernelCount:
    """Number of kernels that this process compiled, or loaded from the cache in ``cache_dir``.

    ``cache_dir`` is empty if no cache directory is writable.
    """

    compiled: int
    loaded: int
    cache_dir: str


def count_kernels() -> KernelCount:
    """Count the kernels compiled or loaded so far, once for each signature."""
    stats = [dispatcher.stats for dispatcher in _dispatchers]
    cache_directory = writable_directory()
    return KernelCount(
        compiled=sum(sum(one.cache_misses.values()) for one in stats),
        loaded=sum(sum(one.cache_hits.values()) for one in stats),
        cache_dir=str(cache_directory) if cache_directory else "",
    )


def compiled(function: FunctionT) -> FunctionT:
    """Return a compiled version of ``function`` with the same arguments and result.

    The function is compiled on its first call; later processes load the machine code from the
    cache.
    """
    # fastmath is off, so LLVM may not reorder sums, fuse a multiplication with an addition, or
    # multiply by a reciprocal. Hosts with different instruction sets therefore get bit-identical
    # results.
    decorate = numba.njit(nogil=True, fastmath=False, error_model="numpy")
    dispatcher = cast("Callable[[FunctionT], Any]", decorate)(function)
    dispatcher._cache = KernelCache(function)  # noqa: SLF001 - replaces numba's own cache
    _dispatchers.append(dispatcher)
    return cast("FunctionT", dispatcher)


def compiled_for(signature: str, function: FunctionT) -> FunctionT:
    """Compile ``function`` immediately, for ``signature`` only.

    Use this for a function that takes arrays of arbitrary strides. Otherwise numba compiles another
    specialization for each combination of contiguous arguments.
    """
    dispatcher = cast("Any", compiled(function))
    dispatcher.compile(signature)
    dispatcher.disable_compile()
    return cast("FunctionT", dispatcher)
