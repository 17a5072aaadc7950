"""Uniform access to the parts of a script's objects, and digests of their content.

Nothing here runs the script's code.
"""

import dataclasses
import pickle
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import CellType, FunctionType, MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any, Final

import numpy as np
import xxhash

from greedw_p2p.programs.type_guards import attributes_of
from greedw_p2p.pytorch.summaries import checksum
from greedw_p2p.pytorch.tensors import Tensor, torch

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
CONTAINERS: Final[Any] = (dict, list, tuple, deque, set, frozenset)
ARRAYS: Final[Any] = (torch.Tensor, np.ndarray)

_DICT_ITEMS: Final[Any] = vars(dict)["items"]
"""A subclass may override this method."""

_HASHED_BYTES_MAX: Final = 2**28
_HASHED_ITEMS_MAX: Final = 200_000
"""Of a larger array or container, evenly spaced parts are hashed."""


def is_a(value: object, kinds: Any) -> bool:  # noqa: ANN401
    """Return ``isinstance``, without asking a proxy object for its class."""
    return issubclass(type(value), kinds)


def parts_of(value: Any) -> Mapping[Any, Any]:  # noqa: ANN401
    """Return the items of a container, or the attributes of any other object."""
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
    if is_a(value, dict):
        return dict(_DICT_ITEMS(value))
    if is_a(value, set | frozenset):
        return dict.fromkeys(value)
    if is_a(value, CONTAINERS):
        return dict(enumerate(list[Any](value)))
    if is_a(value, type):
        return dict(value.__dict__)
    if kind is FunctionType:
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        return {"__defaults__": value.__defaults__, **value.__dict__, **dict(cells)}
    names: tuple[str, ...] = ()
    if kind in _FIELDS or hasattr(kind, "__slots__"):
        names = _FIELDS.get(kind) or _slots_of(kind)
    parts = dict(attributes_of(value))
    for name in names:
        with suppress(AttributeError, ValueError):  # not assigned yet
            parts[name] = object.__getattribute__(value, name)
    return parts


def has_only_attributes(value: object) -> bool:
    """Return whether all parts of a value are in its ``__dict__``."""
    kind = type(value)
    is_special = kind in _FIELDS or is_a(value, (*CONTAINERS, type, FunctionType))
    return not (is_special or _slots_of(kind))


_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    CellType: ("cell_contents",),
    MethodType: ("__self__", "__func__"),
    partial: ("func", "args", "keywords"),
}


def _slots_of(kind: type) -> tuple[str, ...]:
    declaring = (base for base in kind.__mro__ if vars(base).get("__slots__"))
    members = (item for base in declaring for item in vars(base).items())
    return tuple(name for name, member in members if type(member) is MemberDescriptorType)


def set_part(owner: Any, key: Any, value: object) -> None:  # noqa: ANN401
    """Set an attribute or an item, or remove it if the value is ``MISSING``."""
    if is_a(owner, dict) and value is MISSING:
        owner.pop(key, None)
    elif is_a(owner, dict | list | deque):
        owner[key] = value
    elif is_a(owner, type):
        delattr(owner, key) if value is MISSING else setattr(owner, key, value)
    elif value is MISSING:
        attributes_of(owner).pop(key, None)
    elif key in _FIELDS.get(type(owner), _slots_of(type(owner))) or key == "__defaults__":  # pyright: ignore[reportUnknownArgumentType]
        object.__setattr__(owner, key, value)
    else:
        attributes_of(owner)[key] = value


def copy_content(value: Any) -> Any:  # noqa: ANN401
    """Return a shallow copy of an array or a container, for ``set_content``."""
    if is_a(value, ARRAYS):
        return value.detach().clone() if is_a(value, torch.Tensor) else value.copy()
    return parts_of(value) if is_a(value, dict) else list(value)


def set_content(target: Any, content: Any) -> None:  # noqa: ANN401
    """Replace the content of an array or a container in place; other objects may refer to it."""
    if is_a(target, torch.Tensor):
        if (target.shape, target.dtype) == (content.shape, content.dtype):
            target.detach().copy_(content)
        else:
            target.data = content.to(target.device)
    elif is_a(target, np.ndarray):
        target[...] = content
    elif not is_a(target, tuple | frozenset):
        target.clear()
        (target.update if is_a(target, dict | set) else target.extend)(content)


def version_of(tensor: Tensor) -> int:
    """Return PyTorch's count of a tensor's in-place operations, which omits those on ``data``."""
    return 0 if tensor.is_inference() else tensor._version  # noqa: SLF001


def digest_of(value: Any) -> int:  # noqa: ANN401
    """Return a digest of an array's or a container's content. Other objects count by identity."""
    if is_a(value, torch.Tensor):
        return _tensor_digest(value)
    if is_a(value, np.ndarray) and not value.dtype.hasobject:
        if is_a(value, np.memmap):  # reading it could take minutes
            return id(value)
        stride = -(-value.nbytes // _HASHED_BYTES_MAX)
        content = np.ascontiguousarray(value[::stride] if stride > 1 else value)
        return xxhash.xxh3_64_intdigest(content.reshape(-1).view(np.uint8).data) ^ hash(value.shape)
    items: Any = value.flat if is_a(value, np.ndarray) else value
    if is_a(value, (*CONTAINERS, np.ndarray)):
        stride = max(-(-len(items) // _HASHED_ITEMS_MAX), 1)
        source: Any = _DICT_ITEMS(value) if is_a(value, dict) else items
        items = list[object](islice(source, None, None, stride))
    state = xxhash.xxh3_64()
    sink: Any = SimpleNamespace(write=state.update)
    pickler = _DigestPickler(sink)
    pickler.fast = True  # otherwise the bytes depend on which equal strings are the same object
    try:
        pickler.dump(items)
    except (RecursionError, ValueError, RuntimeError):  # a cycle, or another thread's change
        return id(value)
    return state.intdigest()


class _DigestPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:  # noqa: ANN401
        if obj is tuple:
            return NotImplemented
        content: Any = id(obj)
        if is_a(obj, ARRAYS):
            content = digest_of(obj)
        elif is_a(obj, SCALARS):
            content = repr(obj)
        elif is_a(obj, (*CONTAINERS, SimpleNamespace)) or dataclasses.is_dataclass(type(obj)):  # pyright: ignore[reportUnknownArgumentType]
            content = parts_of(obj)
        return tuple, ([content],)


def _tensor_digest(tensor: Tensor) -> int:
    values = tensor.detach()
    is_plain = type(values) is torch.Tensor and values.layout == torch.strided
    if not is_plain or values.is_meta or values.is_quantized or values.is_nested:
        return version_of(tensor)
    if not values.is_cpu:  # a copy to the host would take much longer
        return checksum(values)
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
