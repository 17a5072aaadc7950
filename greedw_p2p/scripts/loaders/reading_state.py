"""Undoes the checks' reads of a data set whose samples depend on its earlier reads.

Such a data set caches random values, or counts its reads. Restoring only a part of a cache would
corrupt it, so its attributes are restored only after a trial has shown that a read then repeats.
"""

import weakref
from collections.abc import Callable, Hashable
from typing import Any, Final, NamedTuple

import numpy as np

from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.type_guards import DICTS, attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.objects.contents import (
    CONTAINERS,
    copy_content,
    is_a,
    is_dense,
)
from greedw_p2p.scripts.objects.side_effects import restore_content
from greedw_p2p.scripts.script_code.own_code import is_own_module

_DEPTH_MAX: Final = 6
_SEARCHED_ITEMS_MAX: Final = 16
"""The items of a longer container are samples, which ``recorded_rows.py`` restores."""

_ARRAY_BYTES_MAX: Final = 2**21

_VERDICTS: Final[dict[int, bool]] = {}
"""By the id of a data set. Only the first trial is sure to find samples outside its cache."""


class SeededRead(NamedTuple):
    """The digest of a sample, and the generators' states after its read; None if that fails."""

    sample: Hashable
    generators: Hashable


class DatasetAttributes:
    """Shallow copies of the attributes, containers and small arrays of a data set."""

    def __init__(self, dataset: object) -> None:
        self._copies: Final[dict[int, tuple[Any, Any]]] = {}
        self._add(dataset, _DEPTH_MAX)

    def _add(self, value: Any, depth: int) -> None:  # noqa: ANN401
        kind: type = value.__class__
        is_object = is_a(value, torch.utils.data.Dataset) or is_own_module(kind.__module__)
        if is_object and not is_a(value, CONTAINERS):
            value = attributes_of(value)
        if not depth or id(value) in self._copies:
            return
        if is_private_array(value) and value.nbytes <= _ARRAY_BYTES_MAX:
            self._copies[id(value)] = value, copy_content(value)
        elif is_a(value, CONTAINERS):
            self._copies[id(value)] = value, copy_content(value)
            if is_object or len(value) <= _SEARCHED_ITEMS_MAX:
                for item in list(value.values() if is_a(value, DICTS) else value):
                    self._add(item, depth - 1)

    def restore(self) -> None:
        """Undo all changes since the copy."""
        for value, content in self._copies.values():
            restore_content(value, content)


def may_need_restoring(dataset: object) -> bool:
    """Return whether a data set's attributes must be restored, or have had no trial yet."""
    return _VERDICTS.get(id(dataset), bool(type(dataset).__weakrefoffset__))


def needs_restoring(dataset: object) -> bool:
    """Return the result of a data set's trial."""
    return _VERDICTS.get(id(dataset), False)


def try_once(
    dataset: object, before: DatasetAttributes, count: int, read: Callable[[int], SeededRead]
) -> None:
    """Find out whether the samples depend on earlier reads, and whether that can be undone."""
    if id(dataset) not in _VERDICTS:
        _VERDICTS[id(dataset)] = _try_restoring(dataset, before, count, read)
        weakref.finalize(dataset, _VERDICTS.pop, id(dataset), None)


def _try_restoring(
    dataset: object, before: DatasetAttributes, count: int, read: Callable[[int], SeededRead]
) -> bool:
    indices = count - 1, count // 2  # the framework may have read one of them already
    first = list(map(read, indices))
    if (second := list(map(read, indices))) == first:
        return False
    after = DatasetAttributes(dataset)
    before.restore()
    if list(map(read, indices)) == first:
        before.restore()
        return True
    after.restore()
    pairs = zip(first, second, strict=True)
    if any(again.generators not in {one.generators, None} for one, again in pairs):
        print_warning(
            "the data set draws other random numbers when a sample is read again, and greedw "
            "cannot undo the reads of its checks. The draws therefore differ from those of python. "
            "To avoid that, keep a cache of random values in an attribute of the data set"
        )
    return False


def is_private_array(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is an array that no other process can write meanwhile."""
    if is_dense(value):
        is_shared = value.is_cpu and value.is_shared()
        return not (is_shared or value.requires_grad or value.is_inference() or value.is_nested)
    return value.__class__ is np.ndarray and bool(value.flags.writeable)
