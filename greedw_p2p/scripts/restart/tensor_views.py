"""Separates views from large storages, because ``torch.save`` writes a view's whole storage.

A loop's batch is often a slice of a data set. Views of one storage still share their memory.
"""

import copy
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.objects.contents import ARRAYS, is_a, memory_of


def without_unused_storage(value: object, contents: Iterable[Any]) -> object:
    """Return an equal value with smaller storages, given everything that it contains."""
    arrays = {id(one): one for one in contents if is_a(one, ARRAYS)}
    # A container's class may refuse a copy, or a device lack the memory.
    smaller = attempt(_with_cut_views, value, arrays)
    return value if isinstance(smaller, Unknown) else smaller


def _with_cut_views(value: object, arrays: dict[int, Any]) -> object:
    by_storage = defaultdict[int, list[Tensor]](list)
    for one in arrays.values():
        if is_a(one, torch.Tensor) and (address := memory_of(one)):
            by_storage[address if one.numel() else id(one)].append(one)
    if copies := {n: one for views in by_storage.values() for n, one in _cut(views).items()}:
        memo = arrays | copies
        smaller = copy.deepcopy(value, memo)
        # An array that is missing from the contents would no longer share its memory.
        if not any(is_a(memo[key], ARRAYS) for key in memo.keys() - arrays.keys()):
            return smaller
    return value


def _cut(views: Sequence[Tensor]) -> dict[int, Tensor]:
    """Return the views on a copy of the range that they span, by id, if that saves half."""
    first = views[0]
    if not all(_is_plain(one) and one.dtype == first.dtype for one in views):
        return {}
    start = min(int(one.storage_offset()) for one in views)
    length = max(map(_end_of, views)) - start
    half = first.untyped_storage().nbytes() // (2 * first.element_size())
    if length > half or not first.numel():
        # A slice of columns spans its whole storage. Without other views, it needs no gaps.
        return {id(first): first.clone()} if len(views) == 1 and first.numel() <= half else {}
    span = first.as_strided((length,), (1,), start).clone()
    return {
        id(one): span.as_strided(one.shape, one.stride(), int(one.storage_offset()) - start)
        for one in views
    }


def _is_plain(view: Tensor) -> bool:
    has_flags = view.requires_grad or view.is_quantized or view.is_conj() or view.is_neg()
    return type(view) is torch.Tensor and not has_flags and not vars(view)


def _end_of(view: Tensor) -> int:
    last = sum((size - 1) * step for size, step in zip(view.shape, view.stride(), strict=True))
    return int(view.storage_offset()) + last + 1
