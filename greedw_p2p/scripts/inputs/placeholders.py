"""Finds out whether code uses a variable, by replacing its value with a placeholder."""

from collections.abc import Callable, Container, Generator, Iterable
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple, NoReturn

from greedw_p2p.compute import patches
from greedw_p2p.scripts.objects.contents import (
    IMMUTABLE_CONTAINERS,
    MISSING,
    is_a,
    parts_of,
    set_part,
)

_OPERATORS: Final = (
    "add",
    "sub",
    "mul",
    "truediv",
    "floordiv",
    "mod",
    "pow",
    "matmul",
    "and",
    "or",
)
_METHODS: Final = (
    *_OPERATORS, *(f"r{name}" for name in _OPERATORS),
    "abs", "bool", "call", "contains", "eq", "float", "format", "ge", "getitem", "gt", "hash",
    "index", "int", "iter", "le", "len", "lt", "ne", "neg", "repr", "str", "torch_function",
)  # fmt: skip
_ADDITIONS: Final = frozenset({"add", "append", "appendleft", "extend"})


class Place(NamedTuple):
    """An attribute or an item of an object."""

    holder: Any
    key: Any

    @property
    def identity(self) -> tuple[int, Any]:
        """A hashable form of the place."""
        return id(self.holder), self.key


class PlaceholderUseError(Exception):
    """Code has used a placeholder."""


@contextmanager
def hidden(places: Iterable[Place], used: list[Place]) -> Generator[None]:
    """Hide the values in some places, and add to ``used`` each place whose value is needed.

    Appending to a value does not need it. Any other use also raises an exception.
    """
    with ExitStack() as stack:
        for place in places:
            if is_a(place.holder, (*IMMUTABLE_CONTAINERS, set)):
                used.append(place)  # nothing can be put there, so nothing is known
            else:
                stack.callback(set_part, *place, parts_of(place.holder).get(place.key, MISSING))
                set_part(*place, _placeholder(place, used))
        yield


def _placeholder(place: Place, used: list[Place]) -> object:
    def use(*_: object, **__: object) -> NoReturn:
        used.append(place)
        raise PlaceholderUseError(place.key)

    return placeholder(use, _ADDITIONS)


class _Placeholder:
    pass


def placeholder(use: Callable[..., NoReturn], ignored: Container[str] = ()) -> object:
    """Return an object that calls ``use`` when it is used, except by the ``ignored`` methods."""

    def attribute(_: object, name: str) -> object:
        return patches.do_nothing if name in ignored else use()

    methods = {f"__{name}__": use for name in _METHODS}
    return type("Placeholder", (_Placeholder,), {**methods, "__getattr__": attribute})()


def is_placeholder(value: object) -> bool:
    """Return whether a value is a result of ``placeholder``."""
    return is_a(value, _Placeholder)
