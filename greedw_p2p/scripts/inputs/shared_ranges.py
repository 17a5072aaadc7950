"""Finds the data of which a fork has no snapshot, because the script's later writes reach it.

An array does not always know the owner of its memory, as after ``torch.from_numpy``. Its address is
therefore compared with the shared mappings of the process.
"""

import gc
from bisect import bisect
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import numpy as np
import psutil

from greedw_p2p.compute.programs.type_guards import DICTS
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.objects.contents import (
    CONTAINERS,
    SCALARS,
    is_a,
    is_dense,
    is_frame,
    is_mapped,
    parts_of,
)
from greedw_p2p.scripts.script_code.origins import package_of

_DEPTH_MAX: Final = 5
_SAMPLED_ITEMS: Final = 8


class SharedRanges:
    """The addresses of this process's shared memory and shared file mappings, at one time."""

    def __init__(self) -> None:
        """Raises OSError."""
        try:
            maps: Any = psutil.Process().memory_maps(grouped=False)
        except psutil.Error as error:
            raise OSError(f"the memory mappings cannot be read: {error}") from error
        shared = (one.addr.split("-") for one in maps if "s" in one.perms)
        self._bounds: Final = sorted(int(bound, 16) for pair in shared for bound in pair)

    def includes(self, data: object) -> bool:
        """Return whether the digest of an array, a tensor or a data frame reads shared memory."""
        return any(bisect(self._bounds, one) % 2 for one in _addresses_of(data))

    def is_private(self, value: Any, depth: int = 0) -> bool:  # noqa: ANN401
        """Return whether a fork gets its own copy of a value, judging by a few of its items."""
        if is_a(value, SCALARS) or depth == _DEPTH_MAX:
            return True
        if is_a(value, torch.Tensor):
            return _is_pageable(value) and not self.includes(value)
        items: Any
        if is_frame(value):
            return all(self.is_private(one, depth + 1) for one in _arrays_of(value))
        if is_a(value, np.ndarray) and value.dtype.hasobject:
            items = value.flat
        elif is_a(value, np.ndarray) or package_of(value) == "pyarrow":
            return not self.includes(value)
        else:
            items = value if is_a(value, CONTAINERS) else parts_of(value)
        count = _SAMPLED_ITEMS if len(items) <= _SAMPLED_ITEMS else 3
        first = islice(items.values() if is_a(items, DICTS) else items, count)
        return all(self.is_private(one, depth + 1) for one in first)


def _is_pageable(tensor: Tensor) -> bool:
    if not (is_dense(tensor) and tensor.is_cpu):
        return False
    return not (torch.cuda.is_initialized() and tensor.is_pinned())


def _addresses_of(data: Any) -> list[int]:  # noqa: ANN401
    if is_a(data, torch.Tensor):
        return [data.data_ptr()] if is_dense(data) else []
    if is_a(data, np.ndarray):
        return [] if is_mapped(data) else [data.ctypes.data]
    if is_frame(data):
        return [address for one in _arrays_of(data) for address in _addresses_of(one)]
    chunks: Any = getattr(data, "chunks", ())  # of an Arrow column
    return [one.address for chunk in chunks for one in chunk.buffers() if one is not None]


def _arrays_of(frame: object) -> Iterator[object]:
    """Yield the arrays behind a frame. Its public methods may return copies of them."""
    seen = set[int]()
    pending: list[Any] = [frame]
    while pending:
        if id(one := pending.pop()) in seen:
            continue
        seen.add(id(one))
        if is_a(one, np.ndarray):
            yield np.asarray(one)  # a frame's digest also reads a ``numpy.memmap``
        elif package_of(one) == "pyarrow":
            yield one
        elif is_a(one, CONTAINERS) or is_frame(one) or package_of(one) == "pandas":
            pending += gc.get_referents(one)
