"""Joins the small tensors of a data set, because one digest for each takes several times longer."""

from collections.abc import Iterator, Sequence
from itertools import chain, compress, repeat
from operator import attrgetter, eq, is_, methodcaller, not_
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import Tensor, torch

_JOINED_BYTES_MAX: Final = 2**23


def without_tensors(items: list[Any], tensors: list[Tensor]) -> list[Any]:
    """Move the tensors of a list, or of its dicts or tuples, to ``tensors``, and describe the rest.

    These forms are common, and native loops find their tensors several times faster than a pickler.
    """
    kinds = set(map(type, items))
    if kinds not in ({dict}, {tuple}, {list}, {torch.Tensor}):
        return items
    rows: list[Any] = [items] if kinds == {torch.Tensor} else items
    if kinds == {dict}:
        rows = list(map(dict[Any, Any].values, items))
    if torch.Tensor not in map(type, rows[0]):
        return items
    values = list(chain.from_iterable(rows))
    are_tensors = list(map(is_, map(type, values), repeat(torch.Tensor)))
    tensors += compress(values, are_tensors)
    keys = list(chain.from_iterable(items)) if kinds == {dict} else None
    others = list(compress(values, map(not_, are_tensors)))
    return [keys, list(map(len, rows)), are_tensors, others]


def joined(tensors: Sequence[Tensor]) -> tuple[int, Sequence[Tensor]]:
    """Return a hash of the shapes and types, and as few tensors with the values as is cheap."""
    try:
        if sum(map(attrgetter("nbytes"), tensors)) > _JOINED_BYTES_MAX:
            return 0, tensors
        is_on_cpu = all(map(attrgetter("is_cpu"), tensors))
        kind_of: Any = attrgetter("dtype") if is_on_cpu else attrgetter("dtype", "device")
        kinds: tuple[Any, ...] = tuple(map(kind_of, tensors))
        shapes = tuple(map(hash, map(attrgetter("shape"), tensors)))
        return hash((kinds, shapes)), list(_join_by_kind(tensors, kinds))
    except torch.cuda.OutOfMemoryError:  # the other form would look like a change
        raise
    except RuntimeError:  # a tensor is sparse or nested
        return 0, tensors


def _join_by_kind(tensors: Sequence[Tensor], kinds: Sequence[Any]) -> Iterator[Tensor]:
    for kind in dict.fromkeys(kinds):
        some = list(compress(tensors, map(eq, kinds, repeat(kind))))
        if some[0].is_cpu and not any(map(attrgetter("ndim"), some)):  # a view costs more
            yield some[0].new_tensor(list(map(methodcaller("item"), some)))
            continue
        # Unlike the plain call, one with ``out`` ignores the script's autocast context.
        values = some[0].new_empty(0)
        with torch.no_grad():
            torch.cat(list(map(methodcaller("flatten"), some)), out=values)
        yield values
