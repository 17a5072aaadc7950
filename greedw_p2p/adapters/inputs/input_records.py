"""The recorded value of one input of a training step, its changes, and its path."""

import sys
from collections.abc import Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields
from operator import attrgetter, is_
from typing import Any, Final, NamedTuple

from greedw_p2p.adapters.context.contents import (
    ARRAYS,
    CONTAINERS,
    MISSING,
    SCALARS,
    copy_content,
    digest_of,
    is_a,
    parts_of,
    set_content,
    set_part,
    version_of,
)
from greedw_p2p.adapters.inputs.placeholders import Place
from greedw_p2p.pytorch.tensor_watch import is_watched
from greedw_p2p.pytorch.tensors import torch

Path = tuple[Any, ...]
"""The name of a root or of a module, and the keys that lead from there to a value."""


DATA_ROOT: Final = "the data set"


MODEL_ROOT: Final = "the model"


COLLATE_ROOT: Final = "collate_fn"


OPTIMIZER_ROOT: Final = "the optimizer"


_SCANNED_ITEMS_MAX: Final = 2**16
"""The items of a shorter container are compared by identity in every step."""


_TINY_ELEMENTS_MAX: Final = 256
"""A smaller tensor is hashed in every step, because a write through ``data`` has no version."""


_SMALL_BYTES_MAX: Final = 2**20
"""A smaller array is copied, so that a change can be undone, and is compared in every step."""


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
    """None for data: an array, or a long container."""

    keys: frozenset[Any] | None = None
    """The compared parts; None for all."""

    content: Any = None
    digest: int = 0
    version: int = 0

    def duplicate(self) -> "Input":
        """Return a copy with its own recorded values."""
        return Input(*_fields_of(self))

    def record_as(self, earlier: "Input") -> None:
        """Take the content that another record of the same data has as the expected one."""
        self.content = earlier.content
        self.digest = earlier.digest
        self.version = earlier.version

    def record(self) -> None:
        """Take the current content of data as the expected one."""
        value = self.value
        self.digest = digest_of(value)
        self.version = version_of(value) if is_a(value, torch.Tensor) else 0
        is_copied = not is_a(value, torch.nn.Parameter) and not self.is_large_array()
        self.content = copy_content(value) if is_copied else None

    def has_changed(self, *, is_thorough: bool) -> bool:
        """Return whether data has changed. Unless ``is_thorough``, only a quick test is made."""
        value = self.value
        if is_a(value, torch.Tensor):
            is_tiny = value.numel() <= (_TINY_ELEMENTS_MAX if value.is_cpu else 1)
            is_hashed = (is_thorough or is_tiny) and not is_watched(value)
            is_hashed |= version_of(value) != self.version
        elif is_a(value, CONTAINERS):
            now, before = (v.values() if is_a(v, dict) else v for v in (value, self.content))
            is_scanned = is_thorough or len(now) <= _SCANNED_ITEMS_MAX
            if len(now) != len(before) or (
                is_scanned
                and not all(map(is_, now, before))
                and not all(map(are_equal, now, before))
            ):
                return True
            is_hashed = is_thorough
        else:
            is_hashed = is_thorough or not self.is_large_array()
        if is_hashed and digest_of(value) != self.digest:
            return True
        self.version = version_of(value) if is_a(value, torch.Tensor) else 0
        return False

    def is_large_array(self) -> bool:
        """Return whether the value is an array that is neither copied nor hashed in each step."""
        value = self.value
        if is_a(value, torch.Tensor):
            return bool(value.numel() * value.element_size() > _SMALL_BYTES_MAX)
        return is_a(value, ARRAYS) and value.nbytes > _SMALL_BYTES_MAX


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
        else:
            value = parts_of(value)[key]
    return value


def name_of(path: Path) -> str:
    """Return a path as the script's author would name it."""
    hidden = {"_modules", "_parameters", "_buffers", "__self__", "__func__", "cell_contents"}
    keys = [str(key) for key in path[1:] if is_a(key, str | int) and key not in hidden]
    if path[0] in sys.modules:
        return ".".join(keys if path[0] == "__main__" else [path[0], *keys])
    return f"{'.'.join(keys)} of {path[0]}" if keys else str(path[0])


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
    )
