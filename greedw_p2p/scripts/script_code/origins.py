"""The modules and classes to which frames and objects belong. Nothing here imports a library."""

import gc
import inspect
from collections.abc import Iterator
from functools import lru_cache
from types import FrameType
from typing import Any


def call_stack() -> Iterator[FrameType]:
    """Yield the frame that iterates and its callers, innermost first."""
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame


def module_name(frame: FrameType) -> str:
    """Return the name of a frame's module."""
    return str(frame.f_globals.get("__name__"))


def package_name(frame: FrameType) -> str:
    """Return the name of a frame's top-level package."""
    return module_name(frame).partition(".")[0]


def live_objects(kind: type) -> list[Any]:
    """Return this process's instances of a class, without asking any proxy for its class."""
    return [one for one in gc.get_objects() if issubclass(type(one), kind)]


def class_of(value: object) -> type:
    """Return ``type(value)`` in a form that the type checkers accept as a key."""
    return type(value)


@lru_cache(1024)
def library_classes(kind: type) -> frozenset[str]:
    """Return the package and the name of a class and of its base classes."""
    return frozenset(
        f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in kind.__mro__
    )


def class_names(value: object) -> set[str]:
    """Return the names of an object's class and of its base classes."""
    return {kind.__name__ for kind in type(value).__mro__}


def module_of(function: object) -> str:
    """Return the name of the module that defines a function, a partial one or a callable."""
    return str(getattr(getattr(function, "func", function), "__module__", ""))


def package_of(value: object) -> str:
    """Return the top-level package of a value's class."""
    return str(type(value).__module__).partition(".")[0]
