"""Operations on a program's batches: arrays nested in tuples, lists, dicts and dataclasses."""

import copy
import dataclasses
import sys
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, cast

import numpy as np

from greedw_p2p.compute.program_errors import UnsupportedError
from greedw_p2p.compute.programs.type_guards import attributes_of, is_list_or_tuple, is_mapping
from greedw_p2p.description.program_settings import BatchSlicing

_OBJECT_DEPTH_MAX: Final = 3


class SlicingError(UnsupportedError):
    """Rows of a batch cannot be computed apart from the others."""


class BatchSlice(NamedTuple):
    """A micro-batch that consists of some ``rows`` of a collated batch of ``samples`` samples."""

    batch: Any
    samples: int
    rows: range
    slicing: BatchSlicing


class WeightedBatches(NamedTuple):
    """A micro-batch whose loss is a weighted sum of the losses of some batches."""

    terms: list[tuple[Any, float]]


def rows_of(batch: Any, samples: int, rows: range) -> Any:  # noqa: ANN401
    """Return some rows of a collated batch.

    Raises:
        SlicingError: a field does not have one row per sample.
    """
    kind: Any = type(batch)  # pyright: ignore[reportUnknownVariableType]
    if is_mapping(batch):
        return mapping_like(batch, {key: rows_of(one, samples, rows) for key, one in batch.items()})
    if is_list_or_tuple(batch):
        if len(batch) == samples and all(isinstance(one, str | int | float) for one in batch):
            return batch[rows.start : rows.stop]
        return getattr(kind, "_make", kind)([rows_of(one, samples, rows) for one in batch])
    shape = getattr(batch, "shape", None)
    if shape == () or isinstance(batch, str | int | float | None):
        return batch
    if not shape or shape[0] != samples:
        raise SlicingError(f"a {kind.__name__} in the batch does not have one row per sample")
    return batch[rows.start : rows.stop]


def concatenate(batches: Sequence[Any], samples: Sequence[int]) -> Any:  # noqa: ANN401
    """Return a batch with the rows of some collated batches, which have these numbers of samples.

    Raises:
        SlicingError: the batches differ in anything but the values and the number of their rows.
    """
    first, pairs = batches[0], list(zip(batches, samples, strict=True))
    kind: Any = type(first)  # pyright: ignore[reportUnknownVariableType]
    if any(type(one) is not kind for one in batches):
        raise SlicingError("a field of the batches has several types")
    if is_mapping(first) and all(one.keys() == first.keys() for one in batches):
        fields = {key: concatenate([one[key] for one in batches], samples) for key in first}
        return mapping_like(first, fields)
    if is_list_or_tuple(first):
        items, make = [item for one in batches for item in one], getattr(kind, "_make", kind)
        is_plain = all(isinstance(item, str | int | float) for item in items)
        if is_plain and kind in {list, tuple} and all(len(one) == count for one, count in pairs):
            return make(items)
        if all(len(one) == len(first) for one in batches):
            return make([concatenate(parts, samples) for parts in zip(*batches, strict=True)])
    if isinstance(first, str | int | float | None) and all(one == first for one in batches):
        return first
    if not (_is_dense(first) and all(_has_rows_like(first, *pair) for pair in pairs)):
        raise SlicingError(f"a {kind.__name__} in the batches does not have rows of one shape")
    return (np if kind is np.ndarray else sys.modules["torch"]).concatenate(batches)


def _is_dense(value: Any) -> bool:  # noqa: ANN401
    is_tensor = hasattr(type(value), "is_nested") and not value.is_nested  # pyright: ignore[reportUnknownArgumentType]
    return str(value.layout) == "torch.strided" if is_tensor else type(value) is np.ndarray


def _has_rows_like(first: Any, array: Any, samples: int) -> bool:  # noqa: ANN401
    return bool(array.shape == (samples, *first.shape[1:]) and array.dtype == first.dtype)


def leaves_of_batch(batch: Any, depth: int = _OBJECT_DEPTH_MAX) -> Iterator[Any]:  # noqa: ANN401
    """Yield the arrays and other values in a batch, also those in the attributes of objects."""
    if is_mapping(batch) or is_list_or_tuple(batch):
        for part in batch.values() if is_mapping(batch) else batch:
            yield from leaves_of_batch(part, depth)
    elif depth and attributes_of(batch) and not hasattr(type(batch), "__array__"):  # pyright: ignore[reportUnknownArgumentType]
        yield from leaves_of_batch(dict(attributes_of(batch)), depth - 1)
    else:
        yield batch


def stack_samples(samples: Sequence[Any]) -> Any:  # noqa: ANN401
    """Stack samples into an array, or into one array per field of a tuple or dict."""
    first = samples[0]
    if is_mapping(first):
        return {key: stack_samples([sample[key] for sample in samples]) for key in first}
    if is_list_or_tuple(first):
        return tuple(map(stack_samples, zip(*samples, strict=True)))
    return np.stack(samples)


def copy_batch(batch: Any) -> Any:  # noqa: ANN401
    """Copy a batch's containers and tensors. Tensors that require grad are shared."""

    def clone(value: Any) -> Any:  # noqa: ANN401
        return value if getattr(value, "requires_grad", False) else value.clone()

    return _convert_parts(batch, "clone", clone)


def to_device(batch: Any, device: Any) -> Any:  # noqa: ANN401
    """Return a batch with its tensors on a PyTorch device; for the CPU, the batch itself."""

    def move(value: Any) -> Any:  # noqa: ANN401
        moved = value.to(device)
        return value if moved is None else moved  # None: moved in place

    return batch if str(device) == "cpu" else _convert_parts(batch, "to", move)


def _convert_parts(batch: object, method: str, convert: Callable[[Any], Any]) -> Any:  # noqa: ANN401
    """Rebuild a batch in containers of the same types, converting the parts that have a method."""
    rebuilt: dict[int, object] = {}  # objects may form cycles, such as a tree with parent links

    def visit(value: Any) -> Any:  # noqa: ANN401
        kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
        # Ask the class, because the name may be a field, and __getattr__ may raise KeyError.
        if callable(getattr(kind, method, None)):
            return convert(value)
        if is_mapping(value):
            return mapping_like(value, {key: visit(part) for key, part in value.items()})
        if is_list_or_tuple(value):
            return getattr(kind, "_make", kind)([visit(part) for part in value])
        is_dataclass: bool = dataclasses.is_dataclass(kind)
        if not is_dataclass and not isinstance(value, SimpleNamespace):
            return value
        if id(value) not in rebuilt:
            result = rebuilt[id(value)] = kind.__new__(kind)
            fields = [field.name for field in dataclasses.fields(kind)] if is_dataclass else []
            for name in dict.fromkeys((*fields, *attributes_of(value))):
                if hasattr(value, name):  # a field with init=False may be unset
                    object.__setattr__(result, name, visit(getattr(value, name)))  # also if frozen
        return rebuilt[id(value)]

    try:
        return visit(batch)
    finally:
        rebuilt.clear()  # ``visit`` refers to itself, and would keep the tensors until a collection


def mapping_like(original: Mapping[Any, Any], items: dict[Any, Any]) -> Any:  # noqa: ANN401
    """Return the items in a mapping of the original's type, or in a dict if that is impossible."""
    if isinstance(original, dict | UserDict):
        result = copy.copy(cast("Any", original))
        for key, value in items.items():
            result[key] = value
        if attributes_of(original) is original:  # the idiom self.__dict__ = self
            result.__dict__ = result
        return result
    try:
        return cast("Any", type(original))(items)
    except TypeError:
        return items
