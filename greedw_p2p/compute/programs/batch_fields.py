"""The fields of a collated batch, and their relation to those of its samples.

A *single* is a sample that is collated alone.
"""

import math
import zlib
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from greedw_p2p.compute.programs.program import Batch
from greedw_p2p.compute.programs.type_guards import attributes_of, is_list_or_tuple, is_mapping

FieldPath: TypeAlias = tuple[Hashable, ...]
Fields: TypeAlias = Mapping[FieldPath, Any]

_OBJECT_DEPTH_MAX: Final = 3


def fields_of(batch: Batch, path: FieldPath = (), depth: int = _OBJECT_DEPTH_MAX) -> Fields:
    """Return a batch's arrays and other values. A list of names or numbers is one field."""
    parts: Any
    if is_mapping(batch):
        parts = batch.items()
    elif is_list_or_tuple(batch) and not is_plain_list(batch):
        parts = enumerate(batch)
    elif depth and not is_array(batch) and attributes_of(batch):
        parts, depth = attributes_of(batch).items(), depth - 1
    else:
        return {path: batch}
    found: dict[FieldPath, Any] = {}
    for key, part in parts:
        found |= fields_of(part, (*path, key), depth)
    return found


def is_array(value: object) -> bool:
    """Return whether a value is a tensor or a numpy array with a regular shape."""
    kind = type(value)
    is_regular = hasattr(kind, "shape") and hasattr(kind, "ndim")
    return is_regular and not getattr(value, "is_nested", False)


def is_plain_list(value: object) -> bool:
    """Return whether a value is a list of names or numbers."""
    return is_list_or_tuple(value) and all(isinstance(v, str | int | float | None) for v in value)


def kind_of(fields: Fields) -> int:
    """Return a checksum of the fields' names and types."""
    kinds = [(path, str(one.dtype) if is_array(one) else "") for path, one in fields.items()]
    return zlib.crc32(repr(kinds).encode())


def lengths_of(fields: Fields) -> tuple[int, ...]:
    """Return all dimensions of all arrays."""
    return tuple(size for one in fields.values() if is_array(one) for size in one.shape)


def row_shapes_of(fields: Fields, rows: int) -> int:
    """Return a checksum of the padded shapes of the arrays that have one row per sample."""
    arrays = (one for one in fields.values() if is_array(one) and one.ndim > 1)
    shapes = [tuple(one.shape[1:]) for one in arrays if one.shape[0] == rows]
    return zlib.crc32(repr(shapes).encode())


def is_padded(fields: Fields, singles: Sequence[Fields]) -> bool:
    """Return whether collating has padded or cropped the samples, and not only joined them."""

    def count(some: Fields) -> int:
        arrays = (one for one in some.values() if is_array(one) and one.ndim > 1)
        return sum(math.prod(one.shape) for one in arrays)

    return count(fields) != sum(map(count, singles))


def has_rows(fields: Fields, singles: Sequence[Fields]) -> bool:
    """Return whether each row of a batch is its sample, with nothing added but padding."""
    if any(single.keys() != fields.keys() for single in singles):
        return False
    try:
        return all(
            _joins(one, [single[path] for single in singles]) for path, one in fields.items()
        )
    except (RuntimeError, TypeError, ValueError):  # such as a sparse tensor
        return False


def _joins(field: Any, parts: Sequence[Any]) -> bool:  # noqa: ANN401
    if is_plain_list(field):
        return len(field) == len(parts) and list(field) == [v for part in parts for v in part]
    if not is_array(field) or not field.ndim:
        return all(part == field for part in parts)
    if not all(is_array(one) and one.ndim == field.ndim and len(one) == 1 for one in parts):
        return False
    longest = map(max, zip(*(part.shape[1:] for part in parts), strict=True))
    if tuple(field.shape) != (len(parts), *longest):
        return False
    return all(_is_padded_row(field, row, part) for row, part in enumerate(parts))


def _is_padded_row(field: Any, row: int, single: Any) -> bool:  # noqa: ANN401
    sizes = single.shape[1:]
    if (field[(row, *(slice(size) for size in sizes))] == single).all():
        return True
    ends = (slice(whole - size, None) for whole, size in zip(field.shape[1:], sizes, strict=True))
    return bool((field[(row, *ends)] == single).all())
