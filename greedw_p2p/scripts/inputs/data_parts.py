"""Divides arrays, data frames and long containers into parts that are hashed one at a time.

The *work* of a value estimates the time of its digest, in bytes of an array that take as long.
"""

import dataclasses
import math
from collections import UserDict
from itertools import islice
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.programs.type_guards import DICTS
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.objects.contents import (
    BUFFERS,
    CONTAINERS,
    SCALARS,
    is_a,
    is_dense,
    is_frame,
    is_mapped,
    items_of,
    parts_of,
)
from greedw_p2p.scripts.script_code.own_code import is_own_module

_PART_WORK: Final = 2**23
"""About two milliseconds."""

_ITEM_WORK: Final = 2**7
_OBJECT_WORK: Final = 2**14
_FRAME_WORK: Final = 2**22
_ESTIMATED_DEPTH_MAX: Final = 5

_PARTS_MAX: Final = 2**14
_UNINDEXED_PARTS_MAX: Final = 64
"""Reaching a part of a dict or a set takes an iteration over all earlier items."""


def bytes_of(value: Any) -> int:  # noqa: ANN401
    """Return the approximate size of a shallow copy."""
    if is_a(value, torch.Tensor):
        return int(value.numel() * value.element_size())
    if is_a(value, np.ndarray):
        return int(value.nbytes)
    if is_a(value, BUFFERS):
        return memoryview(value).nbytes
    if is_frame(value):
        return 8 * int(value.size)
    return len(value) * (64 if is_a(value, DICTS) else 8)


def is_sample_object(value: object) -> bool:
    """Return whether an item of a container is an object whose attributes are data."""
    kind = type(value)
    is_of_script = is_own_module(kind.__module__) and not callable(value)
    return is_of_script or issubclass(kind, torch.utils.data.Dataset)


def work_of(value: Any, depth: int = 0) -> int:  # noqa: ANN401, PLR0911
    """Estimate the work of a value from a few of its items."""
    if is_a(value, SCALARS):
        is_native = value.__class__ in {bool, int, float, type(None)}
        is_text = is_a(value, str | bytes)
        return _ITEM_WORK + (len(value) if is_text else 0 if is_native else _OBJECT_WORK // 2)
    if is_frame(value):
        dtypes = value.dtypes if value.ndim == 2 else [value.dtype]
        text_columns = sum(dtype.kind == "O" for dtype in dtypes)
        return _FRAME_WORK + 8 * bytes_of(value) + 8 * _ITEM_WORK * text_columns * len(value)
    if is_mapped(value) or depth == _ESTIMATED_DEPTH_MAX:
        return _OBJECT_WORK
    if is_a(value, np.ndarray) and value.dtype.hasobject:
        return _work_of_items(value.flat, value.size, depth)
    if is_a(value, BUFFERS):
        return _OBJECT_WORK + bytes_of(value)
    if is_a(value, (torch.Tensor, np.ndarray)):
        return _OBJECT_WORK + (bytes_of(value) if is_a(value, np.ndarray) or is_dense(value) else 0)
    if is_a(value, CONTAINERS):
        return _work_of_items(value.values() if is_a(value, DICTS) else value, len(value), depth)
    has_parts = is_sample_object(value) or dataclasses.is_dataclass(value) or is_a(value, UserDict)
    return _OBJECT_WORK + (work_of(parts_of(value), depth + 1) if has_parts else 0)


def _work_of_items(items: Any, count: int, depth: int) -> int:  # noqa: ANN401
    first = [work_of(one, depth + 1) for one in islice(items, 8 if count <= 8 else 3)]
    return 8 * _ITEM_WORK + count * sum(first) // max(len(first), 1)


def count_parts(value: Any, work: int) -> int:  # noqa: ANN401
    """Return the number of parts of a value with this much work."""
    if work <= _PART_WORK:
        return 1
    is_unindexed = is_a(value, CONTAINERS) and not is_a(value, list | tuple)
    limit = _UNINDEXED_PARTS_MAX if is_unindexed else _PARTS_MAX
    return max(min(math.ceil(work / _PART_WORK), limit, len(_sequence_of(value))), 1)


def part_of(value: Any, number: int, count: int) -> Any:  # noqa: ANN401
    """Return one part. Consecutive numbers lie far apart, so that a few parts sample the whole."""
    if count == 1:
        return value
    stride = next(n for n in range(round(0.618 * count), count + 2) if math.gcd(n, count) == 1)
    position = number * stride % count
    items = _sequence_of(value)
    start = len(items) * position // count
    stop = len(items) * (position + 1) // count
    if is_frame(items):
        return items.iloc[start:stop]
    if not is_a(items, CONTAINERS):
        return items[start:stop]
    if is_a(items, list | tuple):  # a subclass may load or transform its items
        base: Any = list if is_a(items, list) else tuple
        return base.__getitem__(items, slice(start, stop))
    return list(islice(items_of(items), start, stop))


def has_overlap(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is a large view that repeats its elements, as sliding windows do."""
    if type(value) is np.ndarray:
        is_plain = all(one >= 0 and not one % max(value.itemsize, 1) for one in value.strides)
    else:
        is_plain = is_dense(value) and not value.is_nested
    return is_plain and bytes_of(value) > _PART_WORK and bytes_of(span_of(value)) < bytes_of(value)


def span_of(view: Any) -> Any:  # noqa: ANN401
    """Return the elements in memory from a view's first one to its last."""
    is_tensor = is_a(view, torch.Tensor)
    strides = view.stride() if is_tensor else [one // view.itemsize for one in view.strides]
    count = 1 + sum((size - 1) * one for size, one in zip(view.shape, strides, strict=True))
    if is_tensor:
        return view.detach().as_strided((count,), (1,))
    return np.lib.stride_tricks.as_strided(view, (count,), (view.itemsize,), writeable=False)


def _sequence_of(value: Any) -> Any:  # noqa: ANN401
    """Return a view of an array whose first axis is long, or any other value as it is."""
    if is_a(value, torch.Tensor):
        value = value.detach()
        is_contiguous = value.is_contiguous()
    elif is_a(value, np.ndarray):
        value = np.asarray(value)
        is_contiguous = value.flags.c_contiguous
    else:
        return value
    return value.reshape(-1) if is_contiguous else value.swapaxes(0, int(np.argmax(value.shape)))
