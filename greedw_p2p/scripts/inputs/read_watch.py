"""Reports the reads of some attributes and items, without changing their values.

Python finds an attribute or an item by comparing its name with a key of a dict. The watch replaces
that key by an equal string that reports the comparison. This shows every look-up, also ``getattr``,
``in`` and a test for None, and does not slow down the other variables. An attribute that does not
exist yet has a descriptor in its class instead.

Assigning to a variable and appending to it are no reads. A loop over a dict counts as a read if it
uses the key. Only a profiler sees any other loop (``note_iteration``).
"""

import inspect
import operator
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from itertools import islice
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple, Self

from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.objects.contents import MISSING
from greedw_p2p.scripts.script_code.bytecode import ATTRIBUTE_READS, instructions_of, is_readable
from greedw_p2p.scripts.script_code.origins import package_name
from greedw_p2p.scripts.script_code.own_code import ADDITIONS

_INTERMEDIARIES: Final = frozenset({__name__, "torch.nn.modules.module"})
"""The modules that access a variable on behalf of their callers."""

_IMMUTABLE_CLASS_FLAG: Final = 1 << 8
_ITERATED_KEYS_MAX: Final = 512


class LabeledKey(NamedTuple):
    """A watched key, and the name under which its reads are reported."""

    key: str
    label: str


class _Reads:
    """The labels that have been read. It is inactive between calls, as keys may be copied."""

    def __init__(self) -> None:
        self.labels: set[str] | None = None

    def note_lookup(self, variable: LabeledKey) -> None:
        if (labels := self.labels) is not None and variable.label not in labels:
            frame = _accessor(inspect.currentframe())
            written = None if frame is None else _writes_in(frame.f_code).get(frame.f_lasti)
            if written not in {variable.key, MISSING}:
                labels.add(variable.label)

    def note_iteration(self, variable: LabeledKey, frame: FrameType | None) -> None:
        if (labels := self.labels) is not None:
            frame = _accessor(frame)
            if frame is None or package_name(frame) not in GREEDW_MODULES:
                labels.add(variable.label)


class _WatchedKey(str):
    variable: LabeledKey
    reads: _Reads

    def __new__(cls, variable: LabeledKey, reads: _Reads) -> Self:
        key = super().__new__(cls, variable.key)
        key.variable = variable
        key.reads = reads
        return key

    def __eq__(self, other: object) -> bool:
        is_equal = str.__eq__(self, other)
        if is_equal is True:
            self.reads.note_lookup(self.variable)
        return is_equal

    def __hash__(self) -> int:
        self.reads.note_iteration(self.variable, inspect.currentframe())
        return str.__hash__(self)

    def __radd__(self, prefix: str) -> str:
        self.reads.note_iteration(self.variable, inspect.currentframe())
        return prefix + self.variable.key

    def __getattribute__(self, name: str) -> Any:  # noqa: ANN401
        if name not in {"variable", "reads", "__class__"}:
            self.reads.note_iteration(self.variable, inspect.currentframe())
        return str.__getattribute__(self, name)

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (self.variable.key,)


class _AbsentAttribute:
    """Stands in a class for an attribute that an instance lacks."""

    def __init__(self, kind: type, variable: LabeledKey, reads: _Reads) -> None:
        self._kind: Final = kind
        self._variable: Final = variable
        self._reads: Final = reads
        self._default: Final = _class_attribute(kind, variable.key)
        self._is_inherited: Final = variable.key not in vars(kind)

    def __get__(self, instance: object, _kind: type | None = None) -> object:
        if instance is not None:
            self._reads.note_lookup(self._variable)
        if self._default is MISSING:
            name = self._variable.key
            raise AttributeError(f"{self._kind.__name__!r} object has no attribute {name!r}")
        return self._default

    def install(self) -> None:
        type.__setattr__(self._kind, self._variable.key, self)

    def remove(self) -> None:
        if vars(self._kind).get(self._variable.key) is not self:
            return
        if self._is_inherited:
            type.__delattr__(self._kind, self._variable.key)
        else:
            type.__setattr__(self._kind, self._variable.key, self._default)


class _WatchedTable:
    """A dict, and its newest content with the plain keys and with the watched ones.

    Inserting a watched key runs Python code, but copying it from another dict does not.
    """

    def __init__(self, table: dict[Any, Any], keys: Mapping[str, _WatchedKey]) -> None:
        self._table: Final = table
        self._keys: Final = keys
        self._originals: Final = {id(keys[one]): one for one in table if one in keys}
        self._plain: dict[Any, Any] = {}
        self._watched: dict[Any, Any] = {}

    def install(self) -> None:
        if not self._has_content(self._plain):
            self._copy()
        self._fill(self._watched)

    def remove(self) -> None:
        if not self._has_content(self._watched):
            self._copy()
        self._fill(self._plain)

    def _has_content(self, content: dict[Any, Any]) -> bool:
        table = self._table
        return (
            _DICT.__len__(table) == len(content)
            and all(map(operator.is_, _DICT.keys(table), content))
            and all(map(operator.is_, _DICT.values(table), content.values()))
        )

    def _copy(self) -> None:
        self._plain = {
            self._originals.get(id(key), key) if type(key) is _WatchedKey else key: value
            for key, value in list[Any](_DICT.items(self._table))
        }
        self._watched = {self._keys.get(key, key): value for key, value in self._plain.items()}

    def _fill(self, content: dict[Any, Any]) -> None:
        # No other thread can see the empty table within one native call.
        calls = partial(_DICT.clear, self._table), partial(_DICT.update, self._table, content)
        list(map(operator.call, calls))


class ReadWatch:
    """A set of variables."""

    def __init__(self) -> None:
        self._reads: Final = _Reads()
        self._tables: Final[list[_WatchedTable]] = []
        self._absent: Final[dict[tuple[type, str], _AbsentAttribute]] = {}

    def add_keys(self, table: dict[Any, Any], variables: list[LabeledKey]) -> None:
        """Watch some keys of a dict, which may be an object's attributes."""
        keys = {one.key: _WatchedKey(one, self._reads) for one in variables}
        self._tables.append(_WatchedTable(table, keys))

    def add_absent(self, kind: type, variable: LabeledKey) -> bool:
        """Watch an attribute that an instance lacks, and return whether that is possible."""
        if (kind, variable.key) in self._absent:
            return True
        is_descriptor = hasattr(type(_class_attribute(kind, variable.key)), "__get__")
        has_native_metaclass = type(kind).__setattr__ is not type.__setattr__
        if is_descriptor or has_native_metaclass or kind.__flags__ & _IMMUTABLE_CLASS_FLAG:
            return False
        self._absent[kind, variable.key] = _AbsentAttribute(kind, variable, self._reads)
        return True

    @contextmanager
    def watching(self, labels: set[str]) -> Generator[None]:
        """Return a context that adds the label of each variable that any thread reads to a set."""
        if self._reads.labels is not None:  # the outer context reports them
            yield
            return
        with ExitStack() as stack:
            stack.callback(self._stop)
            for table in self._tables:
                table.install()
            for attribute in self._absent.values():
                attribute.install()
            self._reads.labels = labels
            yield

    def note_iteration(self, table: dict[Any, Any], frame: FrameType) -> None:
        """Note that a function loops over the values or the items of any dict."""
        if frame.f_globals.get("__name__") not in _INTERMEDIARIES:
            keys: list[object] = list(islice(dict[object, object].keys(table), _ITERATED_KEYS_MAX))
            for key in keys:
                if type(key) is _WatchedKey:
                    self._reads.note_iteration(key.variable, frame)

    def _stop(self) -> None:
        self._reads.labels = None
        for attribute in self._absent.values():
            attribute.remove()
        for table in self._tables:
            table.remove()


_DICT: Final[Any] = dict
"""A subclass may override its methods."""


def _class_attribute(kind: type, name: str) -> object:
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), MISSING)


def _accessor(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_globals.get("__name__") in _INTERMEDIARIES:
        frame = frame.f_back
    return frame


@lru_cache(1024)
def _writes_in(code: CodeType) -> Mapping[int, object]:
    """Return the instructions that only write, each with its attribute's name or ``MISSING``."""
    writes: dict[int, object] = {}
    instructions = instructions_of(code) if is_readable() else []
    for index, one in enumerate(instructions):
        if one.opname == "STORE_ATTR":
            writes[one.offset] = one.argval
        elif one.opname in ATTRIBUTE_READS and one.argval in ADDITIONS:
            source = instructions[index - 1]
            writes[source.offset] = source.argval if source.opname == "LOAD_ATTR" else MISSING
            if (call := instructions[index - 2]).opname == "PRECALL":  # it may call getattr
                writes[call.offset] = MISSING
    return writes
