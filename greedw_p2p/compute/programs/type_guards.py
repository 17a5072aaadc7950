"""Type guards for values from user code, which may have any type."""

import builtins
import gc
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, TypeGuard

FROZEN_DICTS: Final[Any] = (vars(builtins)["frozendict"],) if "frozendict" in vars(builtins) else ()
"""The ``frozendict`` of Python 3.15, which is no subclass of ``dict``."""

DICTS: Final[Any] = (dict, *FROZEN_DICTS)


def is_mapping(value: object) -> TypeGuard[Mapping[Any, Any]]:
    """Return whether a value is a dict or another mapping."""
    return isinstance(value, Mapping)


def is_list_or_tuple(value: object) -> TypeGuard[list[Any] | tuple[Any, ...]]:
    """Return whether a value is a list or a tuple."""
    return isinstance(value, list | tuple)


def attributes_of(value: object) -> dict[str, Any]:
    """Return an object's own attributes, without calling its ``__getattr__``."""
    if not type(value).__dictoffset__:
        return {}
    try:
        found: dict[str, Any] = object.__getattribute__(value, "__dict__")
    except Exception:  # noqa: BLE001 - a native class may hide it, and a proxy may compute it
        return {}
    return found


def mapping_behind(proxy: MappingProxyType[Any, Any]) -> Any:  # noqa: ANN401
    """Return the mapping that a read-only view shows."""
    return gc.get_referents(proxy)[0]


def is_pair(value: object) -> TypeGuard[tuple[Any, Any]]:
    """Return whether a value is a tuple of length two."""
    return isinstance(value, tuple) and len(value) == 2  # pyright: ignore[reportUnknownArgumentType]
