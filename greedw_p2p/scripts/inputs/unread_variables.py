"""The variables that a step can reach but does not read, such as metrics and lists of outputs.

One observed step cannot prove that no later step reads a variable, so members enforce it. They
watch the *unread* variables in every step (``read_watch.py``), and fail a step that reads one. The
script computes that step, and a further job treats the variable as an input. The script therefore
need not compare the unread variables, nor anything that a step reaches only through them.

A job names them by *labels*, such as ``Trainer.compute_metrics``, which apply to all instances of a
class. A failed step costs a further job even if nothing has changed. A variable that the step's
code names on some branch therefore stays an input, and so do the settings of a library's layers.
"""

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.programs.profiling import paused_collection
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.inputs.class_code import assigned_attributes, read_attributes
from greedw_p2p.scripts.inputs.input_records import MODEL_ROOT, Input, InputChange, Path
from greedw_p2p.scripts.inputs.input_rules import (
    MODULE_ATTRIBUTES,
    MODULE_TABLES,
    is_own_object,
    is_passive,
)
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.placeholders import Place
from greedw_p2p.scripts.inputs.read_watch import LabeledKey, ReadWatch
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    MISSING,
    Attributes,
    has_only_attributes,
    is_a,
    is_shared_block,
)
from greedw_p2p.scripts.script_code.origins import class_of
from greedw_p2p.scripts.script_code.own_code import ReadNames

_PROBED_TABLES: Final = ("_modules", "_parameters")
"""PyTorch loops over these without using the keys, so a change there also needs a probe."""


class _Holder(NamedTuple):
    """An input whose variables can be watched, the dict that has them, and the labels' prefix."""

    input: Input
    table: dict[Any, Any]
    prefix: str

    @property
    def is_object(self) -> bool:
        return self.table is not self.input.value

    @property
    def is_module_table(self) -> bool:
        return self.input.path[-1] in MODULE_TABLES

    @property
    def owner(self) -> Any:  # noqa: ANN401
        return self.input.holder if self.is_module_table else self.input.value

    def label(self, key: str) -> str:
        return f"{self.prefix}.{key}"


def key_of(label: str) -> str:
    """Return the attribute or the key that a label names."""
    return label.partition(".")[2]


class WatchedVariables:
    """The variables of this process that have certain labels."""

    def __init__(self, inputs: Sequence[Input], names: ReadNames, labels: Iterable[str]) -> None:
        self.watch: Final = ReadWatch()
        self.keys: Final[dict[int, frozenset[str]]] = {}
        """The watched keys by the id of their object or dict."""

        by_prefix: dict[str, list[LabeledKey]] = {}
        for label in labels:
            by_prefix.setdefault(label.partition(".")[0], []).append(
                LabeledKey(key_of(label), label)
            )
        for holder in _holders(inputs, names):
            if variables := by_prefix.get(holder.prefix):
                self._add(holder, variables)

    def _add(self, holder: _Holder, variables: list[LabeledKey]) -> None:
        watched = [one for one in variables if one.key in holder.table]
        if watched:
            self.watch.add_keys(holder.table, watched)
        if holder.is_object:
            absent = (one for one in variables if one.key not in holder.table)
            owner: object = holder.owner
            watched += (one for one in absent if self.watch.add_absent(type(owner), one))
        self.keys[id(holder.input.value)] = frozenset(one.key for one in watched)


class UnreadSelection:
    """Selects the unread variables from one step, which must run under ``watch``."""

    @paused_collection()
    def __init__(self, search: InputSearch) -> None:
        inputs = search.inputs()
        self._names: Final = search.names
        self._recorded: Final = {id(one.value) for one in inputs}
        self._candidates: Final = [
            (holder, keys)
            for holder in _holders(inputs, search.names)
            if (keys := self._candidates_of(holder))
        ]
        labels = {holder.label(key) for holder, keys in self._candidates for key in keys}
        self.watch: Final = WatchedVariables(inputs, search.names, labels).watch
        self._read_by_class: Final[dict[tuple[type, bool], set[str]]] = {}

    def unread(self, read: Collection[str]) -> tuple[str, ...]:
        """Return the labels for a job, given those that the step has ``read``."""
        unread: set[str] = set()
        inputs = set(read)
        for holder, keys in self._candidates:
            is_whole = self._is_whole_input(holder, read)
            for key in keys:
                (inputs if is_whole or self._is_named(holder, key) else unread).add(
                    holder.label(key)
                )
        return tuple(sorted(unread - inputs))

    def _candidates_of(self, holder: _Holder) -> list[str]:
        found, table = holder.input, holder.table
        if holder.is_module_table:
            is_watched = found.path[-1] == "_buffers" or is_passive(class_of(holder.owner))
            keys = [key for key, one in table.items() if is_watched and self._is_untrained(one)]
        elif not holder.is_object:
            keys = [] if self._names.constants.isdisjoint(table) else list(table)
        elif len(found.path) == 1 or is_own_object(found.value):
            keys = [*{*table, *assigned_attributes(class_of(found.value))} - MODULE_ATTRIBUTES]
        elif found.is_direct or is_a(found.value, (torch.nn.Module, torch.utils.data.Dataset)):
            assigned = () if _is_layer(found.value) else assigned_attributes(class_of(found.value))
            own = table.keys() - MODULE_ATTRIBUTES
            keys = [key for key in own if key in assigned or self._has_state(table[key])]
        else:
            return []
        # ctypes reads a shared value's memory by its address, which no watch sees.
        keys = [key for key in keys if not is_shared_block(class_of(table.get(key)))]
        return [key for key in keys if type(key) is str and not key.startswith("__")]

    def _is_untrained(self, value: Any) -> bool:  # noqa: ANN401
        tensors = value.parameters() if is_a(value, torch.nn.Module) else [value]
        return id(value) in self._recorded and not any(one.requires_grad for one in tensors)

    def _has_state(self, value: object) -> bool:
        is_constant = is_a(value, (*ARRAYS, tuple, frozenset)) or callable(value)
        has_parts = is_a(value, list | dict | set | deque) or bool(attributes_of(value))
        return id(value) in self._recorded and has_parts and not is_constant

    def _is_whole_input(self, holder: _Holder, read: Collection[str]) -> bool:
        names, found = self._names, holder.input
        if names.is_compiled or names.loops_over_attributes:
            # The compiler cannot trace the watch. It traces neither a trainer nor a data set.
            is_root = len(found.path) == 1 and not callable(found.value)
            return not (is_root or is_a(found.value, torch.utils.data.Dataset))
        if found.path[-1] in names.late:  # the observed step does not show how it is used
            return True
        if holder.is_object or holder.is_module_table:
            return False
        # Code that computes one key of a dict may compute any.
        unnamed = holder.table.keys() - names.constants
        is_computed = any(holder.label(key) in read for key in unnamed)
        return is_computed or not names.late.isdisjoint(holder.table)

    def _is_named(self, holder: _Holder, key: str) -> bool:
        names, found, owner = self._names, holder.input, holder.owner
        value = holder.table.get(key)
        if names.reads(key, value):
            return True
        if not (holder.is_object or holder.is_module_table):
            return key in names.constants
        is_root = len(found.path) == 1
        entry = class_of(owner), found.is_direct and not is_root
        if entry not in self._read_by_class:
            called = names.methods | names.attributes if entry[1] else ()
            self._read_by_class[entry] = read_attributes(entry[0], names.executed, called)
        named = self._read_by_class[entry]
        # A model often shares its code with the evaluation, which updates metrics.
        is_shared = found.path[0] == MODEL_ROOT and (is_root or "training" in named)
        return key in named and not (is_shared and self._has_state(value))


class StepReach:
    """The inputs that a step can reach without reading an unread variable."""

    def __init__(self, search: InputSearch, labels: Iterable[str]) -> None:
        inputs = search.inputs()
        self._names: Final = search.names
        self._watched: Final = WatchedVariables(inputs, search.names, labels).keys
        probed = {id(one.value) for one in inputs if one.path[-1] in _PROBED_TABLES}
        unread = {key: some for key, some in self._watched.items() if key not in probed}
        self.unread_keys: Final = search.reach(unread)
        """By the id of each reached input, the keys that a step does not read."""

        tensors = {id(one.value) for one in inputs if is_a(one.value, torch.Tensor)}
        self.unreached_tensors: Final = tensors - self.unread_keys.keys()
        self._item_tables: Final = _names_of_tables(inputs, inputs)

    def includes(self, change: InputChange) -> bool:
        """Return whether a change can affect a step."""
        unread = self.unread_keys.get(id(change.input.value))
        return unread is not None and (change.key is MISSING or change.key not in unread)

    def allows_probe(self, place: Place) -> bool:
        """Return whether a probe may decide that the step does not use an unnamed variable.

        Either the members watch it, or the step's own code has no way to compute its name.
        """
        if place.key in self._watched.get(id(place.holder), ()):
            return True
        if (aliases := self._item_tables.get(id(place.holder))) is None:
            return not self._names.computes_attributes
        return all(isinstance(one, str) and one not in self._names.passed for one in aliases)


def _holders(inputs: Sequence[Input], names: ReadNames) -> Iterator[_Holder]:
    tables: list[Input] = []
    attributes: set[int] = set()
    for found in inputs:
        value = found.value
        if found.parts is None or found.keys is not None or is_a(value, Attributes):
            continue
        if is_a(value, dict):
            # An OrderedDict has a second index, and some dicts repeat their items as attributes.
            if found.parts and not (is_a(value, OrderedDict) or attributes_of(value)):
                tables.append(found)
        elif has_only_attributes(value):
            table = attributes_of(value)  # a proxy may create it anew for each access
            if (
                type(table) is dict
                and table is attributes_of(value)
                and id(table) not in attributes
            ):
                attributes.add(id(table))
                yield _Holder(found, table, _name_of_class(value))
    aliases = _names_of_tables(inputs, tables)
    for found in tables:
        if not _is_item_table(found):
            if not _is_layer(found.holder):
                yield _Holder(found, found.value, f"{_name_of_class(found.holder)}{found.path[-1]}")
        elif found.is_direct and id(found.value) not in attributes:
            known = aliases[id(found.value)]
            if all(isinstance(one, str) and not names.may_loop_over(one) for one in known):
                yield _Holder(found, found.value, "")


def _is_item_table(found: Input) -> bool:
    return is_a(found.value, dict) and found.path[-1] not in MODULE_TABLES


def _names_of_tables(
    inputs: Sequence[Input], candidates: Sequence[Input]
) -> dict[int, set[object]]:
    """Return all names of the dicts among some inputs, by their ids.

    An item of a list, or the dict behind a proxy, has a key that is no string and hides its uses.
    """
    tables = list(filter(_is_item_table, candidates))
    names = {id(one.value): {_variable_name(one.path)} for one in tables}
    kinds = {class_of(one.value) for one in tables if one.is_direct}
    for holder in inputs if kinds else ():
        for key, part in (holder.parts or {}).items():
            is_table = type(part) in kinds and id(part) in names
            if is_table and (holder.is_direct or isinstance(key, str)):
                names[id(part)].add(_variable_name((*holder.path, key)))
    return names


def _variable_name(path: Path) -> object:
    name = path[-2 if path[-1] == "cell_contents" else -1]
    return name.lstrip("_") if isinstance(name, str) else name


def _is_layer(value: object) -> bool:
    return str(type(value).__module__).startswith(("torch.nn.", "torch.jit."))


def _name_of_class(value: object) -> str:
    return type(value).__name__.replace(".", "_")
