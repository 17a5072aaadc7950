"""Finds out whether a loss uses the names and numbers in its batch, which no trace can follow.

The test replaces them by objects that fail on any use. Most such fields, like a file's name, are
never touched.
"""

import copy
import sys
from collections.abc import Collection
from typing import Any, Final, NoReturn

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batch_fields import FieldPath, fields_of, is_plain_list
from greedw_p2p.compute.programs.batches import mapping_like
from greedw_p2p.compute.programs.model_backend import Observer
from greedw_p2p.compute.programs.observations import LossCall
from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import attributes_of, is_list_or_tuple, is_mapping
from greedw_p2p.compute.programs.value_uses import ValueUse, use_of


class _Hidden:
    """Stands for a value. ``uses`` also has the uses whose exception the loss has caught."""

    def __init__(self, samples: int) -> None:
        self._samples: Final = samples
        self.uses = 0

    def __len__(self) -> int:
        return self._samples

    def _fail(self, *_: object) -> NoReturn:
        self.uses += 1
        raise TypeError("the value is hidden")

    __bool__ = __eq__ = __hash__ = _fail

    def __repr__(self) -> str:
        return "" if use_of(sys._getframe(1)) is ValueUse.REPORTED else self._fail()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def plain_fields(batch: Batch) -> set[FieldPath]:
    """Return the fields that are not PyTorch's tensors."""
    fields = fields_of(batch).items()
    return {path for path, one in fields if _is_plain(one)}


def sample_fields(batch: Batch) -> set[FieldPath]:
    """Return the plain fields that may have a value for each sample, and not one for the batch."""
    fields = fields_of(batch)

    def is_single(path: FieldPath) -> bool:
        is_listed = any(isinstance(key, int) for key in path[:-1])
        return isinstance(fields[path], str | int | float) and not is_listed

    return {path for path in plain_fields(batch) if not is_single(path)}


def uses_fields(
    observer: Observer, batch: Batch, samples: int, paths: Collection[FieldPath]
) -> bool:
    """Return whether the loss may use some plain fields of a batch."""
    if not paths:
        return False
    hidden = _Hidden(samples)
    try:
        observer(_hiding(batch, (), paths, hidden), samples, LossCall(0, is_forward_only=True))
    except ProgramError:
        return True
    return hidden.uses > 0


def _is_plain(value: object) -> bool:
    return value is not None and not hasattr(type(value), "numel")


def _hiding(value: Any, path: FieldPath, paths: Collection[FieldPath], hidden: _Hidden) -> Any:  # noqa: ANN401
    if path in paths:
        return [hidden] * len(value) if is_plain_list(value) else hidden
    if is_mapping(value):
        parts = {key: _hiding(one, (*path, key), paths, hidden) for key, one in value.items()}
        return mapping_like(value, parts)
    if is_list_or_tuple(value) and not is_plain_list(value):
        items = [_hiding(one, (*path, key), paths, hidden) for key, one in enumerate(value)]
        return getattr(type(value), "_make", type(value))(items)
    if not any(one[: len(path)] == path for one in paths):
        return value
    changed = copy.copy(value)
    for name, one in list(attributes_of(changed).items()):
        attributes_of(changed)[name] = _hiding(one, (*path, name), paths, hidden)
    return changed
