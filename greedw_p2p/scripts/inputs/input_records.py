"""The recorded value of one input of a training step, its changes, and its path."""

import sys
from collections.abc import Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any, Final, NamedTuple

from greedw_p2p.scripts.inputs.busy_workers import wait_for_readers
from greedw_p2p.scripts.inputs.data_parts import bytes_of
from greedw_p2p.scripts.inputs.data_records import COPIED_ARRAY_BYTES_MAX, DataRecord, DataStore
from greedw_p2p.scripts.inputs.placeholders import Place
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SHARED_BYTES,
    Attributes,
    copy_content,
    is_a,
    parts_of,
    set_content,
    set_part,
)

Path = tuple[Any, ...]
"""The name of a root or of a module, and the keys that lead from there to a value."""


DATA_ROOT: Final = "the data set"


MODEL_ROOT: Final = "the model"


COLLATE_ROOT: Final = "collate_fn"


OPTIMIZER_ROOT: Final = "the optimizer"


ATTRIBUTES: Final = ("__dict__",)
"""The key of the attributes of a container or an array, whose own parts are its items."""


@dataclass(slots=True, eq=False)
class Input:
    """An object with its attributes, a container with its items, or an array, as it was found."""

    path: Path
    value: Any
    is_direct: bool
    holder: Any = None
    """The object or container in which it was found."""

    is_used: bool = True
    """Whether it is direct, or a part of the model or of the data set. Another object, such as the
    held-out data, has no direct attributes."""

    unnamed: Place | None = None
    """The unnamed variable that holds it, unless it can be reached in another way."""

    parts: Mapping[Any, Any] | None = None
    """None for data: an array, a data frame or a long container."""

    keys: frozenset[Any] | None = None
    """The compared parts; None for all."""

    unread: frozenset[Any] = frozenset()
    """The parts that may change freely."""

    empty_tables: Mapping[str, Any] | None = None
    """A module's empty tables, as of hooks. They are most of its objects, and have no inputs."""

    data: DataRecord | None = None
    is_frequent: bool = True
    """Whether the quick test of data also compares an array's digest, or a container's items."""

    @property
    def content(self) -> Any:  # noqa: ANN401
        """The recorded copy of data; None if there is none."""
        return None if self.data is None else self.data.copy

    def duplicate(self) -> "Input":
        """Return a copy whose recorded values can be replaced."""
        return Input(*_fields_of(self))

    def record(self) -> None:
        """Record the content of data that no other guard compares."""
        (self.data,) = DataStore().records_of([self.value])

    def has_changed(self, *, is_thorough: bool) -> bool:
        """Return whether data has changed. Unless ``is_thorough``, only a quick test is made."""
        assert self.data is not None, "the data has been recorded"
        if is_thorough:
            return self.data.has_changed()
        if self.data.has_other_stamp():
            return True
        if not self.is_frequent:
            return False
        is_container = is_a(self.value, CONTAINERS)
        return self.data.has_other_items() if is_container else self.data.has_other_digests()

    def is_large_array(self) -> bool:
        """Return whether the value is an array that is neither copied nor hashed in each step."""
        return is_a(self.value, ARRAYS) and bytes_of(self.value) > COPIED_ARRAY_BYTES_MAX

    def filled_tables(self) -> list[str]:
        """Return the names of the ``empty_tables`` that have got items."""
        tables = self.empty_tables
        return [name for name in tables if tables[name]] if tables and any(tables.values()) else []


_fields_of: Final = attrgetter(*(one.name for one in fields(Input)))


class InputChange(NamedTuple):
    """A changed attribute ``key`` of an input, or its changed content if ``key`` is ``MISSING``."""

    input: Input
    key: Any
    is_direct: bool
    unnamed: tuple[Place, ...] = ()
    """The unnamed variables that hold all of the change, if there are such."""

    @property
    def path(self) -> Path:
        """The path of the changed value."""
        return self.input.path if self.key is MISSING else (*self.input.path, self.key)

    @property
    def identity(self) -> tuple[int, object]:
        """A key for the changed place that does not depend on the path to it."""
        return id(self.input.value), self.key

    def places(self) -> list[Place]:
        """Return the places of the values that differ from the recorded ones."""
        found = self.input
        if self.key is not MISSING:
            return [Place(found.value, self.key)]
        if found.parts is None or not is_a(found.value, dict):
            return [Place(found.holder, found.path[-1])]
        now = parts_of(found.value).items()
        return [Place(found.value, key) for key, one in now if one is not found.parts.get(key)]

    @property
    def name(self) -> str:
        """The value's name in messages."""
        return name_of(self.path)

    def value(self) -> Any:  # noqa: ANN401
        """Return the new attribute, or a copy of the new content."""
        owner = self.input.value
        return (
            copy_content(owner) if self.key is MISSING else parts_of(owner).get(self.key, MISSING)
        )

    def old_value(self) -> Any:  # noqa: ANN401
        """Return the recorded counterpart of ``value``; None for data that has no copy."""
        found = self.input
        if found.parts is None:
            return found.content
        if self.key is not MISSING:
            return found.parts.get(self.key, MISSING)
        return found.parts if is_a(found.value, dict | set) else list(found.parts.values())


def assign(owner: object, key: object, value: object) -> None:
    """Set what ``InputChange.value`` has returned."""
    set_content(owner, value) if key is MISSING else set_part(owner, key, value)


@contextmanager
def undone(changes: Iterable[InputChange]) -> Generator[None]:
    """Return a context in which the changed inputs have their recorded values, where possible."""
    changes = list(changes)
    wait_for_readers([one.input.value for one in changes if one.input.parts is None])
    with ExitStack() as stack:
        for change in changes:
            if (old := change.old_value()) is not None or change.key is not MISSING:
                stack.callback(assign, change.input.value, change.key, change.value())
                assign(change.input.value, change.key, old)
        yield


def resolve(roots: Mapping[str, object], path: Path) -> Any:  # noqa: ANN401
    """Return the value at a path; raises LookupError."""
    value: Any = roots[path[0]] if path[0] in roots else sys.modules[path[0]]
    for key in path[1:]:
        if is_a(key, tuple) and key[:1] == ("__mro__",):
            kind: Any = value if is_a(value, type) else value.__class__
            value = kind.__mro__[key[1]]
        elif is_a(key, tuple) and key == ATTRIBUTES:
            value = Attributes(value)
        else:
            value = parts_of(value)[key]
    return value


def name_of(path: Path) -> str:
    """Return a path as the script's author would name it."""
    hidden = {"_modules", "_parameters", "_buffers", "__self__", "__func__", "cell_contents"}
    if path[-1] == SHARED_BYTES:
        hidden |= {"_obj", "_wrapper", SHARED_BYTES}
    keys = [str(key) for key in path[1:] if is_a(key, str | int) and key not in hidden]
    if path[0] in sys.modules:
        return ".".join(keys if path[0] == "__main__" else [path[0], *keys])
    return f"{'.'.join(keys)} of {path[0]}" if keys else str(path[0])
