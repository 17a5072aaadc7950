"""Uniform access to the parts of a script's objects, and digests of their content.

Nothing here runs the script's code.
"""

import dataclasses
import mmap
import pickle
import sys
from array import ArrayType
from collections import UserDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from functools import lru_cache, partial
from operator import is_
from pathlib import PurePath
from types import (
    CellType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    SimpleNamespace,
)
from typing import Any, Final
from weakref import WeakKeyDictionary

import numpy as np
import xxhash

from greedw_p2p.compute.programs.type_guards import (
    DICTS,
    FROZEN_DICTS,
    attributes_of,
    mapping_behind,
)
from greedw_p2p.compute.pytorch.summaries import checksum
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.objects.small_tensors import joined, without_tensors

MISSING: Final = ...
"""The value of a part that does not exist."""

SCALARS: Final[Any] = (
    type(None),
    int,
    float,
    complex,
    str,
    bytes,
    Enum,
    PurePath,
    np.generic,
    range,
)
CONTAINERS: Final[Any] = (*DICTS, list, tuple, deque, set, frozenset)
IMMUTABLE_CONTAINERS: Final[Any] = (*FROZEN_DICTS, tuple, frozenset)
ARRAYS: Final[Any] = (torch.Tensor, np.ndarray)
BUFFERS: Final[Any] = (bytearray, ArrayType)

_PROXIED: Final = ("mapping",)
"""The key of the mapping behind a ``MappingProxyType``. Messages omit a key that is a tuple."""

_NUMPY_DTYPES: Final = frozenset({torch.float32, torch.int64})
"""The most common dtypes, whose small tensors are hashed with fewer calls."""

_PLAIN_DISPATCH: Final[object] = vars(torch.Tensor)["__torch_dispatch__"]

_HASHED_BYTES_MAX: Final = 2**32
"""A larger array that numpy has not allocated may map a file, so only evenly spaced rows are
hashed. Records divide it first."""

_COPIED_BYTES_MAX: Final = 2**24

SHARED_BYTES: Final = "shared bytes"
"""The key of the array with the memory of a ``multiprocessing.Value`` or ``Array``."""

_SHARED_ARRAYS: Final = WeakKeyDictionary[object, object]()


class Attributes:
    """The attributes of a container or an array as one object. The owner's parts are its items."""

    __slots__ = ("owner",)

    def __init__(self, owner: object) -> None:
        self.owner: Final = owner


def is_a(value: object, kinds: Any) -> bool:  # noqa: ANN401
    """Return ``isinstance``, without asking a proxy object for its class."""
    return issubclass(type(value), kinds)


def is_dense(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is a plain strided tensor in memory."""
    is_plain = type(value) in {torch.Tensor, torch.nn.Parameter} and value.layout == torch.strided
    return bool(is_plain and not value.is_meta and not value.is_quantized)


def is_frame(value: object) -> bool:
    """Return whether a value is a data frame or a series of pandas."""
    pandas = getattr(sys.modules.get("pandas.core.generic"), "NDFrame", None)
    return pandas is not None and is_a(value, pandas)


def is_shared_block(kind: type) -> bool:
    """Return whether a class holds the memory of a ``multiprocessing.Value`` or ``Array``."""
    return kind is getattr(sys.modules.get("multiprocessing.heap"), "BufferWrapper", None)


def items_of(container: Any) -> Iterable[Any]:  # noqa: ANN401
    """Return a container's items. Those of a dict are pairs."""
    base = next((one for one in DICTS if is_a(container, one)), None)
    # A subclass may override the method.
    items: Iterable[Any] = container if base is None else base.items(container)
    return items


def parts_of(value: Any) -> Mapping[Any, Any]:  # noqa: ANN401, PLR0911
    """Return the items of a container, or the attributes of any other object."""
    kind: Any = type(value)
    if kind is dict:
        return dict(value)
    if _has_only_attributes(kind):
        return dict(attributes_of(value))
    if is_a(value, DICTS):
        return dict(items_of(value))
    if is_a(value, set | frozenset):
        return dict.fromkeys(value)
    if is_a(value, CONTAINERS):
        return dict(enumerate(list[Any](value)))
    if is_a(value, type):
        return dict(value.__dict__)
    if kind is FunctionType:
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        return {"__defaults__": value.__defaults__, **value.__dict__, **dict(cells)}
    if kind is ContextVar:
        return {"value": _value_of(value)}
    if kind is MappingProxyType:
        return {_PROXIED: mapping_behind(value)}
    if is_shared_block(kind):
        return {SHARED_BYTES: _array_of(value)}
    return _attributes_and_slots(owner_of(value))


def _value_of(variable: ContextVar[object]) -> object:
    try:
        return variable.get()
    except LookupError:
        return None


def owner_of(value: Any) -> Any:  # noqa: ANN401
    """Return the owner of ``Attributes``, and any other value as it is."""
    return value.owner if type(value) is Attributes else value


def can_have_attributes(kind: type) -> bool:
    """Return whether a class's objects have a ``__dict__`` or slots."""
    return bool(kind.__dictoffset__ or _slots_of(kind))


def _attributes_and_slots(value: object) -> dict[str, Any]:
    kind: Any = type(value)
    parts = dict(attributes_of(value))
    for name in _FIELDS.get(kind) or _slots_of(kind):
        with suppress(AttributeError, ValueError):  # not assigned yet
            parts[name] = object.__getattribute__(value, name)
    return parts


def _array_of(block: Any) -> object:  # noqa: ANN401
    """Return the same view in each call, because parts are compared by identity first."""
    if block not in _SHARED_ARRAYS:
        _SHARED_ARRAYS[block] = np.asarray(block.create_memoryview())
    return _SHARED_ARRAYS[block]


def has_only_attributes(value: object) -> bool:
    """Return whether all parts of a value are in its ``__dict__``."""
    kind: Any = type(owner_of(value))
    return not _slots_of(kind) if type(value) is Attributes else _has_only_attributes(kind)


@lru_cache(1024)
def _has_only_attributes(kind: type) -> bool:
    is_special = kind in _FIELDS or issubclass(kind, (*CONTAINERS, *_SPECIAL_TYPES))
    return not (is_special or is_shared_block(kind) or _slots_of(kind))


_SPECIAL_TYPES: Final[Any] = (type, ContextVar, FunctionType, MappingProxyType)
_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    CellType: ("cell_contents",),
    MethodType: ("__self__", "__func__"),
    partial: ("func", "args", "keywords"),
}


@lru_cache(1024)
def _slots_of(kind: type) -> tuple[str, ...]:
    declaring = (
        base for base in kind.__mro__ if vars(base).get("__slots__") or base is defaultdict
    )
    members = (item for base in declaring for item in vars(base).items())
    return tuple(name for name, member in members if type(member) is MemberDescriptorType)


def set_part(owner: Any, key: Any, value: object) -> None:  # noqa: ANN401
    """Set an attribute or an item, or remove it if the value is ``MISSING``."""
    if is_a(owner, dict) and value is MISSING:
        owner.pop(key, None)
    elif is_a(owner, dict | list | deque):
        owner[key] = value
    elif is_a(owner, ContextVar):
        owner.set(value)
    elif is_a(owner, type):
        delattr(owner, key) if value is MISSING else setattr(owner, key, value)
    else:
        _set_attribute(owner_of(owner), key, value)


def _set_attribute(owner: object, key: str, value: object) -> None:
    kind: Any = type(owner)
    if value is MISSING:
        attributes_of(owner).pop(key, None)
    elif key in _FIELDS.get(kind, _slots_of(kind)) or key == "__defaults__":
        object.__setattr__(owner, key, value)
    else:
        attributes_of(owner)[key] = value


def copy_content(value: Any) -> Any:  # noqa: ANN401
    """Return a shallow copy of an array or a container, for ``set_content``."""
    if is_a(value, ARRAYS) or is_frame(value):
        return value.detach().clone() if is_a(value, torch.Tensor) else value.copy()
    if is_a(value, BUFFERS):
        return value[:]
    return parts_of(value) if is_a(value, DICTS) else list(value)


def has_same_items(container: Any, content: Any) -> bool:  # noqa: ANN401
    """Return whether a container has the identical keys and values as its shallow copy."""
    if len(container) != len(content) or not all(map(is_, container, content)):
        return False
    return not is_a(container, DICTS) or all(map(is_, container.values(), content.values()))


def set_content(target: Any, content: Any) -> None:  # noqa: ANN401
    """Replace the content of an array or a container in place; other objects may refer to it."""
    if is_a(target, torch.Tensor):
        if (target.shape, target.dtype) == (content.shape, content.dtype):
            target.detach().copy_(content)
        else:
            target.data = content.to(target.device)
    elif is_a(target, np.ndarray):
        target[...] = content
    elif is_a(target, BUFFERS):
        target[:] = content
    elif is_frame(target):
        target.__init__(content.copy())
    elif not is_a(target, IMMUTABLE_CONTAINERS):
        target.clear()
        (target.update if is_a(target, dict | set) else target.extend)(content)


def version_of(tensor: Tensor) -> int:
    """Return PyTorch's count of a tensor's in-place operations, which omits those on ``data``."""
    return 0 if tensor.is_inference() else tensor._version  # noqa: SLF001


def are_equal(one: Any, other: Any) -> bool:  # noqa: ANN401
    """Return whether two values are the same object, or equal scalars or data."""
    if one is other or type(one) is not type(other):
        return one is other
    if is_a(one, SCALARS):
        return bool(one == other or (one != one and other != other))  # noqa: PLR0124
    is_data = is_a(one, (*CONTAINERS, *ARRAYS)) and not is_a(one, torch.nn.Parameter)
    return (
        is_data
        and len(getattr(one, "shape", one)) == len(getattr(other, "shape", other))
        and (digest_of(one) == digest_of(other))
        and _have_equal_attributes(one, other)
    )


def _have_equal_attributes(one: object, other: object) -> bool:
    """Compare what two containers or arrays have besides their items."""
    first, second = _attributes_and_slots(one), _attributes_and_slots(other)
    return not (first or second) or digest_of(first) == digest_of(second)


def digest_of(  # noqa: PLR0911
    value: Any,  # noqa: ANN401
    *,
    is_opened: Callable[[object], bool] | None = None,
    joins_tensors: bool = False,
    arrays: list[Any] | None = None,
) -> int:
    """Return a digest of the content of an array, a data frame or a container.

    Args:
        value: the data.
        is_opened: selects further objects that count by their attributes, and not by identity.
        joins_tensors: whether a container's small tensors are hashed together, for speed, and
            the attributes of its arrays count too.
        arrays: receives the arrays, tensors and frames within a container or a frame's cells.
    """
    if is_frame(value):
        return _frame_digest(value, arrays)
    if is_a(value, torch.Tensor):
        return _tensor_digest(value)
    if is_a(value, BUFFERS):
        return xxhash.xxh3_64_intdigest(value)
    if is_a(value, np.ndarray) and not value.dtype.hasobject:
        # Reading a mapped file could take minutes.
        return id(value) if is_mapped(value) else _array_digest(value)
    items: Any = value.flat if is_a(value, np.ndarray) else value
    tensors: list[Tensor] = []
    if is_a(value, (*CONTAINERS, np.ndarray)):
        items = list[object](items_of(items))
        items = without_tensors(items, tensors) if joins_tensors else items
    state = xxhash.xxh3_64()
    sink: Any = SimpleNamespace(write=state.update)
    pickler = _DigestPickler(sink, is_opened, tensors if joins_tensors else None)
    pickler.fast = True  # otherwise the bytes depend on which equal strings are the same object
    try:
        pickler.dump(items)
    except (RecursionError, ValueError, RuntimeError):  # a cycle, or another thread's change
        return _identities_digest(value)
    if arrays is not None:
        arrays += pickler.arrays + tensors
    if joins_tensors:
        state.update(_attributes_digest([*filter(_is_array, pickler.arrays), *tensors]))
    if not tensors:
        return state.intdigest()
    layout, values = joined(tensors)
    return hash((state.intdigest(), layout, *map(_tensor_digest, values)))


def _is_array(value: object) -> bool:
    return is_a(value, ARRAYS)


def _attributes_digest(arrays: list[Any]) -> bytes:
    # Unlike ``vars``, this creates no dict for the many arrays without attributes.
    states = list(map(object.__getstate__, arrays))
    return str(digest_of(states)).encode() if any(states) else b""


def is_mapped(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is a ``numpy.memmap``, or a huge read-only array in a memory map."""
    if not is_a(value, np.ndarray):
        return False
    is_constant = value.nbytes > _HASHED_BYTES_MAX and not value.flags.writeable
    return (is_constant or is_a(value, np.memmap)) and is_a(_memory_owner(value), mmap.mmap)


def _memory_owner(array: Any) -> Any:  # noqa: ANN401
    """Return the object that holds the memory of a numpy array."""
    while is_a(array, np.ndarray) and array.base is not None:
        array = array.base
    return array.obj if is_a(array, memoryview) else array


def _array_digest(array: Any) -> int:  # noqa: ANN401
    stride = -(-array.nbytes // _HASHED_BYTES_MAX)
    rows = array[::stride] if stride > 1 and not is_a(_memory_owner(array), np.ndarray) else array
    state = xxhash.xxh3_64()
    count = 1 if rows.flags.c_contiguous else -(-rows.nbytes // _COPIED_BYTES_MAX)
    for piece in np.array_split(rows, count) if count > 1 else [rows]:
        state.update(np.ascontiguousarray(piece).reshape(-1).view(np.uint8).data)
    return state.intdigest() ^ hash(array.shape)


def _identities_digest(value: Any) -> int:  # noqa: ANN401
    """Return a digest that is equal for two lists of the same objects, or of pairs of them."""
    if not is_a(value, list | tuple | np.ndarray):
        return id(value)
    items: Any = value.flat if is_a(value, np.ndarray) else value
    return hash(tuple(id(one[-1] if is_a(one, tuple) and one else one) for one in items))


_OPENED_TYPES: Final[Any] = (SimpleNamespace, MappingProxyType)


class _DigestPickler(pickle.Pickler):
    def __init__(
        self,
        sink: Any,  # noqa: ANN401
        is_opened: Callable[[object], bool] | None,
        tensors: list[Tensor] | None,
    ) -> None:
        """Plain tensors are only added to ``tensors``, if that is a list."""
        super().__init__(sink)
        self._is_opened: Final = is_opened
        self._tensors: Final = tensors
        self._opened: Final = set[int]()
        self.arrays: Final[list[Any]] = []

    def reducer_override(self, obj: Any) -> Any:  # noqa: ANN401
        if obj is tuple:
            return NotImplemented
        if self._tensors is not None and type(obj) is torch.Tensor:
            self._tensors.append(obj)
            return tuple, ()
        content: Any
        if is_a(obj, (*ARRAYS, *BUFFERS)) or is_frame(obj):
            self.arrays.append(obj)
            content = digest_of(obj, arrays=self.arrays)
        elif is_a(obj, SCALARS):
            content = repr(obj)
        elif is_a(obj, CONTAINERS):
            content = parts_of(obj), _attributes_and_slots(obj)
        elif is_a(obj, _OPENED_TYPES) or dataclasses.is_dataclass(type(obj)):
            content = parts_of(obj)
        elif is_a(obj, UserDict):  # such as the output of a tokenizer
            content = attributes_of(obj).get("data")
        elif self._is_opened and id(obj) not in self._opened and self._is_opened(obj):
            self._opened.add(id(obj))
            content = [(key, _unless_object(one)) for key, one in parts_of(obj).items()]
        else:
            content = id(obj)
        return tuple, (content,)


def _unless_object(value: object) -> object:
    """Return data as it is, and the id of any other object, which may refer to all samples."""
    return value if is_a(value, (*SCALARS, *ARRAYS, *CONTAINERS)) or is_frame(value) else id(value)


def _frame_digest(frame: Any, arrays: list[Any] | None) -> int:  # noqa: ANN401
    """Hash the columns by dtype, because pandas may regroup them in memory when they are read."""
    table = frame.to_frame() if frame.ndim == 1 else frame
    positions: dict[Any, list[int]] = {}
    for position, dtype in enumerate(table.dtypes):
        positions.setdefault(dtype, []).append(position)
    digests: list[int] = []
    rows = 1 + _COPIED_BYTES_MAX // (1 + 8 * table.shape[1])
    for start in range(0, len(table), rows):  # a copy of a whole table may not fit
        block = table.iloc[start : start + rows]
        for dtype, some in positions.items():
            digests.append(_columns_digest(dtype, block.take(some, axis=1), arrays))
    digests += (_columns_digest(one.dtype, one, arrays) for one in (table.index, table.columns))
    return hash(tuple(digests))


def _columns_digest(dtype: object, columns: Any, arrays: list[Any] | None) -> int:  # noqa: ANN401
    pandas: Any = sys.modules["pandas"]
    if isinstance(dtype, np.dtype) and not is_a(columns, pandas.MultiIndex):
        return digest_of(columns.to_numpy(), arrays=arrays)
    # The values of other dtypes become new objects in each conversion.
    try:
        hashes = pandas.util.hash_pandas_object(columns, index=False, categorize=False)
    except (TypeError, ValueError):  # such as Arrow's lists
        return digest_of(columns.to_numpy())
    return digest_of(hashes.to_numpy())


def _tensor_digest(tensor: Tensor) -> int:
    values = tensor.detach()
    kind: Any = type(values)
    if kind is not torch.Tensor and kind.__torch_dispatch__ is _PLAIN_DISPATCH:
        values = values.as_subclass(torch.Tensor)  # it has its own memory, unlike a wrapper
    is_plain = type(values) is torch.Tensor and values.layout == torch.strided
    if not is_plain or values.is_meta or values.is_quantized or values.is_nested:
        return version_of(tensor)
    if not values.is_cpu:  # a copy to the host would take much longer
        return checksum(values)
    if values.dtype in _NUMPY_DTYPES:
        return _array_digest(values.resolve_neg().numpy())
    flat = values.resolve_conj().resolve_neg().reshape(-1).contiguous()
    if not flat.numel() or flat.stride() != (1,):
        flat = flat.clone(memory_format=torch.contiguous_format)
    return digest_of(flat.view(torch.uint8).numpy()) ^ hash(tensor.shape)


def memory_of(tensor: Tensor) -> int:
    """Return an address that a tensor shares with its views; 0 if it has none."""
    try:
        return int(tensor.untyped_storage().data_ptr())
    except (RuntimeError, ValueError):  # it is sparse or lazy, or has no storage
        return 0
