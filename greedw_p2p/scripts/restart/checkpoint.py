"""Restart checkpoints: the state of a script's own loop after a kept step.

A restarted script repeats its set-up, and then jumps to this state. The weights and the optimizer's
moments are not included, because the job keeps them. The files are read with PyTorch's
``weights_only``, and only the script unpickles the objects in them (``pickled_values.py``).
"""

import io
import os
from collections import defaultdict, deque
from collections.abc import Collection, Hashable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property
from pathlib import Path, PurePath
from types import MappingProxyType
from typing import Any, Final, Self, TypeAlias

import numpy as np

from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, wait_for_room
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    is_a,
    parts_of,
    set_content,
    version_of,
)
from greedw_p2p.scripts.recipes.optimization import Optimization, group_names, regroup
from greedw_p2p.scripts.recipes.scheduler_state import load_scheduler_state, scheduler_state
from greedw_p2p.scripts.restart.changed_objects import ChangedObjects, Changes
from greedw_p2p.scripts.restart.histories import (
    HISTORIES,
    HistoryStart,
    StoredEntries,
    with_starts,
)
from greedw_p2p.scripts.restart.long_values import condense, expand
from greedw_p2p.scripts.restart.nested_items import (
    SEARCHED_CONTAINERS,
    SEARCHED_DEPTH,
    NestedItems,
)
from greedw_p2p.scripts.restart.pickled_values import (
    lost_value,
    restart_error,
    try_pickle,
    unpickle,
)
from greedw_p2p.scripts.restart.start_state import (
    decode_optimizer_state,
    encode_optimizer_state,
    load_plain,
    optimizer_state_of,
    set_optimizer_state,
)
from greedw_p2p.scripts.restart.tensor_views import without_unused_storage
from greedw_p2p.scripts.script_code.lazy_imports import is_lazy_import
from greedw_p2p.scripts.script_code.origins import class_of

_MARKER: Final = "greedw-restart"
"""An empty file that distinguishes a restart checkpoint from a framework's own."""

_COMPARED_BYTES_MAX: Final = 2**20
"""A larger numpy array is left to ``ChangedObjects``."""

_SCALARS: Final[Any] = (type(None), int, float, str, bytes, Enum, PurePath, np.generic)
_PLAIN_TYPES: Final[dict[Any, Any]] = {defaultdict: dict, deque: list}

_STARTS: Final = ".starts"
"""The suffix of the file with the names and lengths of a part's histories (``histories.py``)."""

_SIZE_BYTES: Final = 8
"""A history's file is a series of encoded lists, each after its size."""

_Stored: TypeAlias = bytes | Tensor | dict[str, Any] | None
"""A dict has the starts of the value's histories, and the encoded rest; or a pickle."""

_PICKLE: Final = "pickle"

_OBJECTS: Final = ("", 0), "objects"
"""The key of the changes within objects. They are one pickle, because objects may share parts."""

_PICKLED_BYTES_MAX: Final = 2**16
"""More bytes are stored as a tensor, because ``torch.save`` converts bytes to text."""


class RestartCheckpoint:
    """A directory with one file per part. A part may need classes that the script defines later."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._linked_bytes = 0

    @classmethod
    def at(cls, path: str) -> Self | None:
        """Return the checkpoint of a resume point; None if it has a framework's own, or none."""
        return cls(Path(path)) if path and os.path.exists(Path(path, _MARKER)) else None

    def write(self, parts: Mapping[str, object]) -> None:
        """Write the parts durably, and bytes as they are; raises OSError or CheckpointError."""
        files, starts = _encode_parts(parts)
        for start in starts:
            if start.stored.file is not None and not os.path.exists(start.stored.file):
                start.stored = StoredEntries()
        additions = {start: _encode_addition(start) for start in starts}
        if (nbytes := sum(map(len, (*files.values(), *additions.values())))) > RECORD_BYTES_MAX:
            # Skipping the checkpoint would keep the job's earlier states on disk.
            wait_for_room(self.path.parent, "restart files", nbytes, print_warning)
        self.path.mkdir(parents=True)
        for start in starts:
            if start.stored.file and not _try_link(start.stored.file, self.path / start.name):
                start.stored = StoredEntries()
                additions[start] = _encode_addition(start)
            if additions[start]:  # earlier checkpoints read only their own entries of this file
                _write_at(self.path / start.name, start.stored.nbytes, additions[start])
        for name, content in {**files, _MARKER: b""}.items():
            _write_at(self.path / name, 0, content)
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        for start, addition in additions.items():
            self._linked_bytes += start.stored.nbytes
            nbytes = start.stored.nbytes + len(addition)
            start.stored = StoredEntries(self.path / start.name, len(start.entries), nbytes)

    @property
    def nbytes(self) -> int:
        """The size of all parts, without the entries that ``write`` has only linked."""
        return sum(one.stat().st_size for one in self.path.iterdir()) - self._linked_bytes

    def has(self, name: str) -> bool:
        """Return whether the checkpoint has a part."""
        return (self.path / name).exists()

    def read(self, name: str) -> Any:  # noqa: ANN401
        """Return a part; raises CheckpointError."""
        try:
            listed: Any = self._read_file(name + _STARTS) if self.has(name + _STARTS) else {}
            starts = {path: self._read_start(*one) for path, one in listed.items()}
            return with_starts(self._read_file(name), starts)
        except Exception as error:
            raise CheckpointError(
                f"the script cannot be restarted, because {self.path / name} cannot be read: "
                f"{error}. greedw export still writes the job's weights"
            ) from error

    def _read_start(self, name: str, length: int) -> list[Any]:
        entries: list[Any] = []
        with (self.path / name).open("rb") as file:
            while len(entries) < length:
                entries += _decode(file.read(int.from_bytes(file.read(_SIZE_BYTES))))
        return entries

    def _read_file(self, name: str) -> Any:  # noqa: ANN401
        return _decode((self.path / name).read_bytes())


def optimizer_settings(optimization: Optimization) -> dict[str, Any]:
    """Return the learning rates, the schedulers' states and the parameters' ``requires_grad``."""
    state = optimizer_state_of(optimization)
    state["optimizer"]["state"] = {}
    schedulers = list(map(scheduler_state, optimization.script_schedulers))
    return encode_optimizer_state(state | {"all_schedulers": schedulers}) | {
        "trainable": [parameter.requires_grad for parameter in optimization.optimized],
        "groups": group_names(optimization),
    }


def restore_optimizer_settings(optimization: Optimization, state: dict[str, Any]) -> None:
    """Load the result of ``optimizer_settings``."""
    state = decode_optimizer_state(state)
    if "groups" in state:
        regroup(optimization, state["groups"])
    set_optimizer_state(optimization, state)
    earlier_form = (one and _decode(one) for one in state.get("script_schedulers", ()))
    schedulers = state.get("all_schedulers", earlier_form)
    for scheduler, stored in zip(optimization.script_schedulers, schedulers, strict=False):
        if stored is not None:
            load_scheduler_state(scheduler, stored)
    for parameter, is_trainable in zip(optimization.optimized, state["trainable"], strict=True):
        parameter.requires_grad = is_trainable


class ChangedAttributes:
    """The attributes of callbacks and similar objects that have changed during the training.

    Few callbacks declare their state, such as a best score, to their framework. After a restart, an
    attribute whose value has no stored form, such as an open file, is a ``lost_value``.
    """

    def __init__(
        self,
        owners: Collection[object],
        ignored: Collection[str] = (),
        imported: Mapping[Hashable, object] = MappingProxyType({}),
    ) -> None:
        """Record the values at the start of the training.

        ``imported`` has objects that a restart creates by imports, and may grow.
        """
        self._imported: Final = imported
        self._owners: dict[tuple[str, int], object] = {}
        for owner in owners:
            kind = type(owner).__name__
            self._owners[kind, sum(kind == other for other, _ in self._owners)] = owner
        self._ignored = ignored
        self._initial = {(key, name): _marked(value) for key, name, value in self._all()}
        self._objects: Final = ChangedObjects()
        self._add_objects(self._initial)

    def add(self, key: tuple[str, int], attributes: Mapping[str, object]) -> None:
        """Record the initial values of an owner's further attributes."""
        self._initial.update({(key, name): _marked(one) for name, one in attributes.items()})
        del self._known_objects
        self._add_objects([(key, name) for name in attributes])

    def _add_objects(self, places: Collection[tuple[tuple[str, int], str]]) -> None:
        variables: dict[Hashable, NestedItems] = {one: self._initial[one][0] for one in places}
        self._objects.add(variables, self._known_objects)

    def state(self) -> dict[tuple[tuple[str, int], str], _Stored]:
        """Return each changed attribute in its stored form, or None if it cannot be restored."""
        state: dict[tuple[tuple[str, int], str], _Stored] = {}
        imported = set(map(id, list(self._imported.values())))
        for key, name, value in self._all():
            before, versions = self._initial.get((key, name), (None, None))
            if id(value) in imported and (before is None or before.value is not value):
                state[key, name] = self._pickle(value, self._imported)  # only a further name
            elif (
                before is None
                or not self.has_initial_objects(key, name, value)
                or _versions_in(before) != versions
            ):
                has_same_type = before is not None and type(before.value) is type(value)
                stored = _encode_attribute(_plain(value) if has_same_type else value)
                if stored is None:
                    stored = self._pickle(value, self._known_besides(value, (key, name)))
                state[key, name] = stored
        if changes := self._objects.changes():
            state[_OBJECTS] = self._pickle_changes(changes)
        return state

    def _pickle_changes(self, changes: Changes) -> _Stored:
        """Store an attribute that has no pickle as the name of its variable."""
        known = self._known_besides(None, None)
        if (stored := self._pickle((changes, []), known)) is not None:
            return stored
        keys = [(name, key) for name, parts in changes.items() for key in parts]
        lost = [
            (name, key) for name, key in keys if try_pickle([changes[name][key]], known) is None
        ]
        for name, key in lost:
            del changes[name][key]
        return self._pickle((changes, lost), known)

    def _restore_objects(self, stored: _Stored) -> None:
        decoded = Unknown("") if stored is None else attempt(self._decode, stored)
        if isinstance(decoded, Unknown):
            raise restart_error(f"an object that it has changed in place ({decoded.reason})")
        changes, lost = decoded
        for name, key in lost:
            changes[name][key] = lost_value(f"{_variable_of(name)}.{key}")
        for name, parts in changes.items():
            if name not in self._objects.known:
                raise restart_error(_variable_of(name))
            self._objects.restore(name, parts)

    def _known_besides(self, value: object, place: Hashable) -> dict[Hashable, object]:
        imported = {name: one for name, one in self._imported.items() if one is not value}
        others = {name: one for name, one in self._known_objects.items() if name != place}
        return imported | self._objects.known | others

    @staticmethod
    def _pickle(value: object, known: Mapping[Hashable, object]) -> _Stored:
        content = try_pickle(value, known)
        return None if content is None else {_PICKLE: _as_tensor(content)}

    @cached_property
    def _known_objects(self) -> dict[Hashable, object]:
        """The objects at the training's start, and the parts of the models among them."""
        initial = {place: items.value for place, (items, _) in self._initial.items()}
        known = dict[Hashable, Any](self._owners.items())
        known |= {place: one for place, one in initial.items() if not _is_data(type(one))}
        for place, one in list(known.items()):
            if is_a(one, torch.nn.Module):
                parts = *one.named_modules(), *one.named_parameters(), *one.named_buffers()
                known |= {(place, "part", name): part for name, part in parts if name}
        return {place: one for place, one in known.items() if type(one) is not object}

    def has_initial_objects(self, key: tuple[str, int], name: str, value: object) -> bool:
        """Return whether a value consists of the objects that an attribute had at the start."""
        before, _ = self._initial.get((key, name), (None, None))
        return before is not None and before.is_identical(NestedItems(value, before.count + 1))

    def restore(self, state: Mapping[tuple[tuple[str, int], str], _Stored]) -> None:
        """Load the result of ``state``; raises CheckpointError."""
        for (key, name), stored in state.items():
            if (key, name) == _OBJECTS:
                self._restore_objects(stored)
                continue
            if key not in self._owners:
                raise restart_error(f"{key[0]}.{name}")
            attributes = attributes_of(self._owners[key])
            current: Any = attributes.get(name)
            value = Unknown("") if stored is None else attempt(self._decode, stored)
            if isinstance(value, Unknown):
                # A hook that a restart repeats may have assigned it again.
                if current is None or self.has_initial_objects(key, name, current):
                    attributes[name] = lost_value(name)
                continue
            if is_lazy_import(current):  # the script has used it, and its module shares the value
                current = attributes[name] = current.resolve()
            is_reference = any(value is one for one in self._imported.values())
            if is_reference:
                attributes[name] = value
            elif value is not None and is_a(current, Enum):
                attributes[name] = class_of(current)(value)
            elif type(_plain(current)) is type(value) and type(value) in {list, dict}:
                set_content(current, value)  # the script may have another reference to it
            else:
                attributes[name] = value

    def _decode(self, stored: Any) -> Any:  # noqa: ANN401
        if is_a(stored, dict) and _PICKLE in stored:
            known = {**self._imported, **self._objects.known, **self._known_objects}
            return unpickle(stored[_PICKLE].numpy(force=True).tobytes(), known)
        return _decode_attribute(stored)

    def _all(self) -> Iterator[tuple[tuple[str, int], str, Any]]:
        for key, owner in self._owners.items():
            named = attributes_of(owner).items()
            yield from ((key, name, value) for name, value in named if name not in self._ignored)


def _variable_of(name: Any) -> str:  # noqa: ANN401
    """Return the variable in an object's name, which is a place or begins with one."""
    return str(name[0][1] if len(name) > 2 else name[1])


def try_encode(value: object) -> bytes | None:
    """Return the stored form of a value; None if it has none."""

    def encode() -> bytes:
        torch.save(condense(value), buffer := io.BytesIO())
        load_plain(io.BytesIO(content := buffer.getvalue()))
        return content

    return None if isinstance(encoded := attempt(encode), Unknown) else encoded


def _encode_attribute(value: object) -> _Stored:
    rest, starts = HISTORIES.split(value)
    items = NestedItems(rest)
    if not all(map(_is_data, items.types)):
        return None
    if (content := try_encode(without_unused_storage(rest, items.of_type(ARRAYS)))) is None:
        return None
    stored: _Stored = _as_tensor(content) if len(content) > _PICKLED_BYTES_MAX else content
    if not starts:
        return stored
    return {"rest": stored, "starts": {path: one.entries for path, one in starts.items()}}


def _as_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def _decode_attribute(stored: Any) -> Any:  # noqa: ANN401
    if is_a(stored, dict):
        return with_starts(_decode(stored["rest"]), stored["starts"])
    return _decode(stored)


def _encode_parts(parts: Mapping[str, object]) -> tuple[dict[str, bytes], set[HistoryStart]]:
    """Return the parts' files, and the starts of histories to which they refer."""
    files: dict[str, bytes] = {}
    used: set[HistoryStart] = set()
    for name, part in parts.items():
        rest, starts = HISTORIES.split(part)
        files[name] = _encode_part(name, rest)
        if starts:
            listed = {path: (one.name, len(one.entries)) for path, one in starts.items()}
            files[name + _STARTS] = _encode_part(name, listed)
            used.update(starts.values())
    HISTORIES.end_checkpoint()
    return files, used


def _encode_addition(start: HistoryStart) -> bytes:
    """Return the bytes that a history's file lacks."""
    if not (entries := start.entries[start.stored.length :]):
        return b""
    content = _encode_part(start.name, entries)
    return len(content).to_bytes(_SIZE_BYTES) + content


def _write_at(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b" if offset else "wb") as file:
        file.seek(offset)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def _try_link(source: Path, target: Path) -> bool:
    with suppress(OSError):  # the file system has no links, or the source has just been removed
        os.link(source, target)
        return True
    return False


def _encode_part(name: str, part: object) -> bytes:
    """Return a part's file; raises CheckpointError with the object that cannot be stored."""
    content = part if isinstance(part, bytes) else try_encode(part)
    if content is not None:
        return content
    for _ in range(SEARCHED_DEPTH):
        items = parts_of(part).items() if is_a(part, SEARCHED_CONTAINERS) else ()
        if (failed := next((one for one in items if try_encode(one[1]) is None), None)) is None:
            break
        key, part = failed
        name = f"{name}.{key}"
    raise CheckpointError(
        f"{name} is a {type(part).__name__}, but only tensors, numbers and strings can be stored, "
        "in lists and dicts"
    )


def _decode(stored: bytes | Tensor) -> Any:  # noqa: ANN401
    content = stored if isinstance(stored, bytes) else stored.numpy(force=True).tobytes()
    return expand(load_plain(io.BytesIO(content)))


def _plain(value: Any) -> object:  # noqa: ANN401
    """Convert a value that cannot be stored. ``restore`` takes its type from the original."""
    if is_a(value, Enum):
        return value.value
    convert = _PLAIN_TYPES.get(class_of(value))
    return value if convert is None else convert(value)


def _marked(value: object) -> tuple[NestedItems, list[object]]:
    """Return a value's items, and marks that change when one of its arrays is modified."""
    items = NestedItems(value)
    return items, _versions_in(items)


def _versions_in(items: NestedItems) -> list[object]:
    if is_a(items.value, np.ndarray):  # ``ChangedObjects`` restores it in place
        return []
    return list(map(_version_of, items.of_type(ARRAYS)))


def _version_of(item: Any) -> object:  # noqa: ANN401
    if type(item) is torch.Tensor:
        return version_of(item)
    is_small = class_of(item) is np.ndarray and item.nbytes <= _COMPARED_BYTES_MAX
    return hash(item.tobytes()) if is_small else None


def _is_data(kind: type) -> bool:
    is_parameter = issubclass(kind, torch.nn.Parameter)
    return issubclass(kind, (*_SCALARS, *ARRAYS, *SEARCHED_CONTAINERS)) and not is_parameter
