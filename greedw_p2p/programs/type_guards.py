"""Type guards for values from user code, which may have any type."""

from collections.abc import Mapping
from typing import Any, TypeGuard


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


def is_pair(value: object) -> TypeGuard[tuple[Any, Any]]:
    """Return whether a value is a tuple of length two."""
    return isinstance(value, tuple) and len(value) == 2  # pyright: ignore[reportUnknownArgumentType]
