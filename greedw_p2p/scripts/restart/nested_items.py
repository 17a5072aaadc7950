"""The items of nested containers. No Python code runs per item, because a history has millions."""

import operator
from collections import deque
from collections.abc import Iterator
from itertools import chain, compress, islice
from typing import Any, Final, Self

from greedw_p2p.compute.programs.type_guards import DICTS

SEARCHED_CONTAINERS: Final[Any] = (*DICTS, list, tuple, set, deque)
SEARCHED_DEPTH: Final = 8

ITEMS_MAX: Final = 100_000
"""A value with more items before the training is taken for data, and is not watched."""


class NestedItems:
    """References to a value and, if it is a container, to everything in it."""

    def __init__(self, value: object, count_max: int | None = None) -> None:
        """The search ends after ``count_max`` items."""
        self.value: Final = value
        self.count = 0
        self.types: Final = set[type]()
        self._levels: Final[list[_Level]] = []
        self._lengths: Final[list[int]] = []
        items = [value]
        while items:
            level = _Level(items)
            self._levels.append(level)
            self.count += len(items)
            self.types.update(level.types)
            if self.is_too_deep:
                break
            containers = list(level.of_type(SEARCHED_CONTAINERS))
            self._lengths.extend(map(len, containers))
            values = map(operator.methodcaller("values"), level.of_type(DICTS))
            inner = chain.from_iterable(chain(containers, values))
            items = list(islice(inner, None if count_max is None else count_max - self.count))

    @property
    def is_too_deep(self) -> bool:
        """Whether the search has reached ``SEARCHED_DEPTH``."""
        return len(self._levels) > SEARCHED_DEPTH

    def __iter__(self) -> Iterator[object]:
        return chain.from_iterable(level.items for level in self._levels)

    def of_type(self, kinds: Any) -> Iterator[Any]:  # noqa: ANN401
        """Return the instances of a class, or of a tuple of classes."""
        return chain.from_iterable(level.of_type(kinds) for level in self._levels)

    def is_identical(self, other: Self) -> bool:
        """Return whether both have the same objects in the same places."""
        return self._lengths == other._lengths and all(map(operator.is_, self, other))


class _Level:
    """The items at one depth."""

    def __init__(self, items: list[object]) -> None:
        self.items: Final = items
        self.types: Final[set[type]] = set(map(type, items))

    def of_type(self, kinds: Any) -> Iterator[Any]:  # noqa: ANN401
        wanted = {kind for kind in self.types if issubclass(kind, kinds)}
        is_wanted = map(wanted.__contains__, map(type, self.items))
        return compress(self.items if wanted else (), is_wanted)
