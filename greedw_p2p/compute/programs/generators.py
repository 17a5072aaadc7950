"""Finds and reseeds the random number generators that a program has created itself."""

import itertools
import random
from collections import OrderedDict, deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final

import numpy as np

from greedw_p2p.compute.programs.generator_search import all_generators, generator_types
from greedw_p2p.compute.programs.seeding import seed_of
from greedw_p2p.compute.programs.type_guards import (
    FROZEN_DICTS,
    attributes_of,
    is_list_or_tuple,
    is_mapping,
    mapping_behind,
)

_ITEMS_MAX: Final = 64
"""Maximum items of one list or dict that are searched for generators. Longer containers are assumed
to hold samples."""

_OBJECTS_MAX: Final = 20_000
"""Maximum objects that one search visits, which takes about 20 ms."""

_TABLES: Final[Any] = frozenset({dict, OrderedDict, set})


class ProgramGenerators:
    """The generator objects that a program keeps in globals, data sets, transforms or its model.

    Every machine and every loader process has a copy of each. Without reseeding, all copies would
    repeat the same draws. They are therefore reseeded for each micro-batch, from its position in
    the training run.
    """

    def __init__(self) -> None:
        self._generators: list[Any] = []
        self._unseeded: Final = deque[object]()  # a search does not enter a deque

    def __len__(self) -> int:
        return len(self._generators)

    def search(self, roots: Iterable[object], excluded: "ProgramGenerators | None" = None) -> None:
        """Add the generators that can be reached from these objects, in a reproducible order."""
        for value in _reachable(roots, excluded._generators if excluded else ()):  # noqa: SLF001
            if _is_generator(value) and not any(value is known for known in self._generators):
                self._generators.append(value)

    def add_unseeded(self, roots: Iterable[object]) -> None:
        """Add the generators of these objects that the limits of ``search`` have hidden."""
        known = {*self._generators, *self._unseeded}
        self._unseeded.extend(all_generators(roots) - known)

    @property
    def is_complete(self) -> bool:
        """Whether ``seed`` covers all generators that the searches have found."""
        return all(one in self._generators for one in self._unseeded)

    def with_unseeded(self) -> "ProgramGenerators":
        """Return these generators and those of ``add_unseeded``.

        Seeding the latter for each micro-batch would be slow, and would change the draws of stored
        jobs. A script's checks only restore them, and keep the script on its machine.
        """
        both = ProgramGenerators()
        both._generators = [*self._generators, *self._unseeded]
        return both

    def seed(self, seed: int) -> None:
        """Reseed each generator with its own seed, derived from ``seed``."""
        for number, generator in enumerate(self._generators):
            own = seed_of(seed, number)
            if isinstance(generator, np.random.Generator):
                kind: Any = type(generator.bit_generator)
                generator.bit_generator.state = kind(own).state
            elif isinstance(generator, random.Random | np.random.RandomState):
                generator.seed(own & 0xFFFFFFFF)
            else:
                generator.manual_seed(own)

    def states(self) -> list[object]:
        """Return the generators' states, for a comparison."""
        states: list[object] = []
        for one in self._generators:
            if isinstance(one, np.random.Generator):
                states.append(one.bit_generator.state)
            elif not isinstance(one, random.Random):
                states.append(one.get_state())
            elif not isinstance(one, random.SystemRandom):
                states.append(one.getstate())
        return states

    @contextmanager
    def restoring(self) -> Generator[None]:
        """Restore the generators' states after the context."""
        with ExitStack() as stack:
            for one in self._generators:
                if isinstance(one, np.random.Generator):
                    stack.callback(setattr, one.bit_generator, "state", one.bit_generator.state)
                elif not isinstance(one, random.Random):
                    stack.callback(one.set_state, one.get_state())
                elif not isinstance(one, random.SystemRandom):
                    stack.callback(one.setstate, one.getstate())
            yield


@contextmanager
def discarding_new_generators(roots: Iterable[object]) -> Generator[None]:
    """Reset each object that creates a generator in the context, as at its first use.

    The generator's initial state is unknown, so the object must create it again.
    """
    tables = [attributes_of(one) for one in _reachable(roots) if not _is_opaque(type(one))]
    saved = [(table, dict(table)) for table in tables]
    try:
        yield
    finally:
        for table, before in saved:
            new = (one for name, one in list(table.items()) if one is not before.get(name))
            if any(map(_is_generator, new)):
                table.clear()
                table.update(before)


def _reachable(roots: Iterable[object], excluded: Iterable[object] = ()) -> Iterator[object]:
    pending = deque(roots)
    seen = set(map(id, excluded))
    of_classes: dict[type, list[object]] = {}
    while pending and len(seen) < _OBJECTS_MAX:
        value = pending.popleft()
        if (identity := id(value)) not in seen:
            seen.add(identity)
            if type(value) in _TABLES and not value:  # most objects of a model
                continue
            yield value
            if not _is_generator(value):
                pending.extend(_referents_of(value, of_classes))


def _is_opaque(kind: type) -> bool:
    return issubclass(kind, ModuleType | type | str | bytes | int | float)


def _referents_of(value: Any, of_classes: dict[type, list[object]]) -> Iterator[object]:  # noqa: ANN401
    """Yield the objects that a value refers to, without running any of the program's code."""
    kind: type[object] = type(value)  # pyright: ignore[reportUnknownVariableType]
    if _is_opaque(kind):
        return
    if kind not in of_classes:
        of_classes[kind] = list(filter(_is_generator, vars(kind).values()))
    if kind is FunctionType:
        yield from value.__defaults__ or ()
        cells: Any = value.__closure__ or ()
        for cell in cells:
            with suppress(ValueError):  # not assigned yet
                yield cell.cell_contents
    elif kind is MethodType:
        yield value.__self__
    elif kind is partial:
        yield from (value.func, *value.args, *value.keywords.values())
    elif issubclass(kind, dict) and is_mapping(value):
        yield from itertools.islice(dict.values(value), _ITEMS_MAX)  # type: ignore[arg-type]
    elif kind in FROZEN_DICTS:
        yield from itertools.islice(value.values(), _ITEMS_MAX)
    elif kind is MappingProxyType:
        yield mapping_behind(value)
    elif kind in {list, tuple} and is_list_or_tuple(value):
        yield from value[:_ITEMS_MAX]
    yield from attributes_of(value).values()  # pyright: ignore[reportUnknownArgumentType]
    yield from of_classes[kind]


def _is_generator(value: object) -> bool:
    return issubclass(type(value), generator_types())
