"""Everything that a training step can read from the script's objects.

A search from the model, the data set and the loss records each object, container and array. A
*direct* input is one whose name the step's own code reads, or a data set's array or long list. The
other inputs are mostly those of libraries, such as a dropout rate. Any change of an input counts as
a change of the training, except that of a framework's counter (``framework_counters.py``) or of
state that no step reads (``unread_variables.py``).

The search also finds the script's *unnamed* variables: the attributes of its own objects that the
step's code does not name, such as a list of validation losses, and everything inside them. They are
inputs only if the step turns out to use them (``step_guards.py``).

A model has tens of thousands of objects, so a process searches them once. After that, it visits an
object again only if its parts have changed, or if the step has turned out to read one of them.
"""

import inspect
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from types import CellType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final

from greedw_p2p.compute.programs.profiling import paused_collection
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.inputs.data_records import DataStore
from greedw_p2p.scripts.inputs.input_records import (
    ATTRIBUTES,
    DATA_ROOT,
    OPTIMIZER_ROOT,
    Input,
    Path,
)
from greedw_p2p.scripts.inputs.input_rules import (
    MODULE_ATTRIBUTES,
    MODULE_TABLES,
    NAMED_ONLY,
    ClassFacts,
    is_component,
    is_long,
    is_part,
    is_samples,
    is_searched,
    own_bases_of,
    unnamed_place,
)
from greedw_p2p.scripts.inputs.input_tables import InputTables, has_same_parts
from greedw_p2p.scripts.inputs.step_files import StepFiles
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    BUFFERS,
    CONTAINERS,
    MISSING,
    SCALARS,
    Attributes,
    is_a,
    is_frame,
    parts_of,
)
from greedw_p2p.scripts.script_code.lazy_imports import InnerImport
from greedw_p2p.scripts.script_code.origins import class_of, library_classes
from greedw_p2p.scripts.script_code.own_code import ReadNames, is_own_module

_UNNAMED_DEPTH_MAX: Final = 3
_TABLES: Final[Any] = frozenset({dict, OrderedDict, set})
_TRANSPARENT: Final[Any] = (*CONTAINERS, CellType, ContextVar, FunctionType, MappingProxyType)
"""Code reads the parts of these without naming an attribute."""

_PLAIN_SCALARS: Final[Any] = frozenset({type(None), bool, int, float, str})


OBJECTS_MAX: Final = 200_000
"""A step that can reach more objects outside its data is unverified, so its script trains alone."""


_OPTIMIZER_STATE: Final = frozenset(
    {"_opt_called", "_step_count", "defaults", "param_groups", "state", "step"}
)
"""The attributes of the script's own optimizer that a job replicates, or that schedulers set."""


_LOGGED_VALUES: Final = frozenset({"callback_metrics", "logged_metrics", "progress_bar_metrics"})


_CLOCKS: Final = frozenset({"global_step", "epoch"})
"""The attributes of a ``TrainerState`` that members set themselves."""


STEP_METHODS: Final = ("training_step", "compute_loss")


@dataclass(slots=True, eq=False)
class _Node:
    """An input with the way in which the search has reached it."""

    input: Input
    parent: "_Node | None" = None
    depth: int = 0
    """The depth of an unnamed variable below a module or a data set."""

    is_sample: bool = False
    """Whether only the data set reaches it."""

    outermost: "_Node | None" = None
    """The outermost container around it, below the nearest module or function."""

    earlier_items: int = 0
    """The ``nested_items`` of that container when this input was found."""

    nested_items: int = 0
    attributes: Attributes | None = None
    """The searched attributes of a container or an array."""


class InputSearch:
    """The inputs that can be reached from some roots, and from the globals that a step reads."""

    def __init__(
        self, roots: Callable[[], Mapping[str, object]], names: ReadNames | None = None
    ) -> None:
        """Each function of the script that the search finds adds to ``names``."""
        self.roots: Final = roots
        self.names: Final = names or ReadNames()
        self.names.methods.update(STEP_METHODS)
        self.is_complete = True
        """False if the search has ended after ``OBJECTS_MAX`` objects."""

        self.cut_variables: Final = set[object]()
        """The names of the unnamed variables that are nested too deeply for the search."""

        self.data: Final = DataStore()
        self.files: Final = StepFiles()
        self.recorded_data: Mapping[int, Input] = {}
        """Records of data, by its id, that ``StepInputs`` uses instead of hashing it again."""

        self._roots: Mapping[str, object] = {}
        self._nodes: dict[int, _Node] = {}
        self._classes: Final[dict[type, ClassFacts]] = {}
        self._pending: Final = deque[_Node]()
        self._postponed: Final[list[_Node]] = []
        self._tables: Final = InputTables()
        self._unloaded: Final[dict[tuple[FunctionType, str], InnerImport]] = {}
        self._applied: set[tuple[str, object]] = set()
        """The names that the nodes reflect, each with its kind."""

    @paused_collection()  # the new records would cause collections of the whole heap
    def inputs(self, *, with_samples: bool = True) -> list[Input]:
        """Return the inputs with their current parts. Callers must not change them."""
        # An empty list has no inputs, but its replacement would cost a scan of all nodes.
        roots = {
            name: one for name, one in self.roots().items() if class_of(one) is not list or one
        }
        self._roots = roots
        self._follow_changes(roots)
        self._follow_imports()
        while True:
            functions = len(self.names.functions)
            self._add_roots(roots)
            self._apply_new_names()
            self._visit_pending(roots.get(OPTIMIZER_ROOT))
            if functions == len(self.names.functions):
                break
        return [one.input for one in self._nodes.values() if with_samples or not one.is_sample]

    @paused_collection()
    def reach(self, unread: Mapping[int, frozenset[Any]]) -> dict[int, frozenset[Any]]:
        """Return the newest inputs that remain without some keys, each with its omitted keys.

        Both mappings use the ids of the objects. A global variable is omitted if only omitted
        functions name it.
        """
        names = ReadNames()
        names.add_executed(self.names.executed)
        reached: dict[int, frozenset[Any]] = {}
        modules: dict[int, frozenset[Any]] = {}
        pending = list(self._roots.values())
        count = -1
        while count != len(reached) or pending:
            count = len(reached)
            for name, read in names.globals.items():
                if node := self._nodes.get(id(sys.modules.get(name))):
                    omitted = (node.input.keys or frozenset()) - read
                    modules[id(node.input.value)] = omitted
                    pending += (part for _, part in self._edges(node.input, omitted))
            while pending:
                value: Any = pending.pop()
                if id(value) not in reached and (node := self._nodes.get(id(value))):
                    omitted = reached[id(value)] = unread.get(id(value), frozenset())
                    pending += (part for _, part in self._edges(node.input, omitted))
                    if is_a(value, FunctionType) and value.__code__ in self.names.functions:
                        names.add(value.__code__, value.__globals__.get("__name__"))
        return modules | reached

    def with_shortest_paths(self, inputs: Sequence[Input]) -> dict[int, Input]:
        """Return inputs by their values' ids, with the shortest paths outside the data set."""
        self.inputs()
        wanted = {id(one.value): one for one in inputs}
        starts = {name: root for name, root in self._roots.items() if name != DATA_ROOT}
        starts |= {name: sys.modules.get(name) for name in sorted(self.names.globals)}
        pending = deque[tuple[Path, object, object]](((n,), one, None) for n, one in starts.items())
        shortest: dict[int, Input] = {}
        seen: set[int] = set()
        while pending and len(shortest) < len(wanted):
            path, value, holder = pending.popleft()
            if id(value) not in seen and (node := self._nodes.get(id(value))):
                seen.add(id(value))
                if id(value) in wanted:
                    shortest[id(value)] = replace(node.input, path=path, holder=holder)
                pending += (((*path, key), part, value) for key, part in self._edges(node.input))
        return shortest

    def _edges(self, found: Input, omitted: Container[Any] = ()) -> Iterator[tuple[Any, object]]:
        """Yield the keys and values of an input's searched parts, in the order of the search."""
        empty = found.empty_tables or ()
        for key, part in (found.parts or {}).items():
            if key in empty or type(part) in _PLAIN_SCALARS:  # each ``id`` runs the audit hooks
                continue
            is_known = id(part) in self._nodes and key not in omitted
            if is_known and (found.keys is None or key in found.keys):
                yield key, part
        facts = self._facts_of(found.value)
        if facts.has_code:
            yield from ((one.path[-1], one.value) for one in self._code_of(found))
        if facts.has_attributes and (attributes := self._nodes[id(found.value)].attributes):
            yield ATTRIBUTES, attributes

    def direct_keys(self, found: Input, parts: Mapping[Any, Any]) -> set[Any]:
        """Return the keys of the parts that the step's own code reads."""
        value, names = found.value, self.names
        if is_a(value, ModuleType):
            return set(found.keys or ())
        if id(value) in names.layers:  # two samples may not show the effect of class weights
            return {key for key in parts if not key.startswith("_") and key != "training"}
        if not found.is_used:
            return set()
        named = self._named(parts)
        if is_a(value, dict):
            named |= names.constants & parts.keys()
        if found.path[-1] in MODULE_TABLES:
            return named
        if is_a(value, _TRANSPARENT) or "__self__" in parts:
            # Without a constant key in the code, any item may be read.
            is_whole = not named or not is_a(value, dict)
            return (set(parts) if is_whole else named) if found.is_direct else set()
        if found.path[0] == DATA_ROOT:
            named |= {key for key, part in parts.items() if is_samples(part)}
        return named

    def _named(self, parts: Mapping[Any, Any]) -> set[Any]:
        """Return the keys for which ``names.reads`` holds. Most fail a faster test."""
        names = self.names
        return {
            key
            for key in parts
            if isinstance(key, str)
            if key in names.attributes
            or key in names.methods
            or (public := key.lstrip("_")) in names.attributes
            or public in names.methods
            if names.reads(key, parts[key])
        }

    def _facts_of(self, value: object) -> ClassFacts:
        if (facts := self._classes.get(type(value))) is None:
            facts = self._classes[type(value)] = ClassFacts(value)
        return facts

    def _add_roots(self, roots: Mapping[str, object]) -> None:
        nodes = [
            _Node(Input((name,), root, is_direct=True), is_sample=name == DATA_ROOT)
            for name, root in roots.items()
        ]
        nodes += (
            _Node(Input((name,), sys.modules.get(name), is_direct=False))
            for name in sorted(self.names.globals)
        )
        self._pending.extendleft(reversed(nodes))

    def _follow_changes(self, roots: Mapping[str, object]) -> None:
        """Forget the objects that have left their places, and queue the new ones."""
        changed: dict[_Node, Mapping[Any, Any]] = {}
        removed: set[_Node] = set()
        suspects = set(self._tables.suspects([one.input for one in self._nodes.values()]))
        for node in self._nodes.values():  # a parent precedes its children
            found = node.input
            if node.parent is None:
                key = found.path[-1]
                has_left = roots.get(key, sys.modules.get(key)) is not found.value
            elif node.parent in changed and found.holder is not None:
                has_left = changed[node.parent].get(found.path[-1], MISSING) is not found.value
            else:
                has_left = node.parent in removed
            if has_left:
                removed.add(node)
            elif found not in suspects:
                continue
            elif found.parts is None:
                if not _is_data(node):
                    removed.add(node)
            elif found.filled_tables() or not has_same_parts(found.value, found.parts):
                if _is_data(node):
                    removed.add(node)
                else:
                    changed[node] = parts_of(found.value)
        if changed or removed:
            self._replace_nodes(changed, removed)

    def _follow_imports(self) -> None:
        """Queue the modules that a function's own imports name, once they have been loaded."""
        for function, name in [one for one in self._unloaded if one[1] in sys.modules]:
            del self._unloaded[function, name]
            if node := self._nodes.get(id(function)):
                self._queue_code(node)

    def _replace_nodes(self, changed: Container[_Node], removed: set[_Node]) -> None:
        address_of = object.__hash__  # unlike ``id``, it runs no audit hooks
        gone = {address_of(node.input.value) for node in removed}
        has_lost_class = any(is_a(node.input.value, type) for node in removed)
        for node in removed:
            del self._nodes[id(node.input.value)]
        for node in self._nodes.values():  # another object may still refer to a removed one
            parts = node.input.parts if gone else None
            if node in changed or (parts and not gone.isdisjoint(map(address_of, parts.values()))):
                self._expand(node)
            elif has_lost_class and not gone.isdisjoint(
                map(address_of, class_of(node.input.value).__mro__)
            ):
                self._queue_code(node)

    def _apply_new_names(self) -> None:
        """Queue the parts that the step's code has turned out to read."""
        names = self.names
        if _LOGGED_VALUES & names.attributes:  # these are properties of Lightning's trainer
            names.attributes.add("_logger_connector")
        kinds: dict[str, set[Any]] = {
            " attributes": names.attributes,
            " methods": names.methods,
            " constants": names.constants,
            " layers": names.layers,
            **names.globals,
        }
        current = {(kind, name) for kind, some in kinds.items() for name in some}
        new = {name for _, name in current - self._applied}
        self._applied = current
        keys = {f"{start}{n}" for n in new if isinstance(n, str) for start in ("", "_", "__")}
        for key, node in self._nodes.items() if new else ():
            found = node.input
            if found.keys is not None or (
                found.parts and (key in new or not keys.isdisjoint(found.parts))
            ):
                self._expand(node)

    def _visit_pending(self, optimizer: object) -> None:
        while self._pending and len(self._nodes) < OBJECTS_MAX:
            self._visit(self._pending.popleft(), optimizer)
            if not self._pending:
                self._pending.extend(self._postponed)
                self._postponed.clear()
        self._postponed.clear()
        self.is_complete &= not self._pending
        self._pending.clear()

    def _visit(self, node: _Node, optimizer: object) -> None:
        found = node.input
        identity = id(found.value)
        earlier = self._nodes.get(identity)
        if earlier is None and _is_empty_table(found):
            found.parts = {}
            self._nodes[identity] = node
            return
        if not is_searched(found, optimizer):
            return
        if earlier is None:
            self._nodes[identity] = node
            _count_items(node)
        elif not _merge(earlier, node):
            return
        node = earlier or node
        facts = self._facts_of(found.value)
        if not (facts.is_array or (facts.is_container and is_long(node.input, node.earlier_items))):
            self._expand(node)
        elif facts.has_code:
            self._queue_code(node)
        if facts.has_attributes:
            self._queue_attributes(node)

    def _expand(self, node: _Node) -> None:
        """Record an object's parts, and queue those that are searched."""
        found = node.input
        parts = found.parts = parts_of(found.value)
        facts = self._facts_of(found.value)
        is_of_frame = is_a(found.value, Attributes) and is_frame(found.value.owner)
        compares_all = facts.compares_all and not is_of_frame
        found.keys = None if compares_all else self._compared_keys(found, parts)
        if not facts.is_container:  # an attribute is direct regardless of the others
            parts = _without_leaves(found, parts, facts.omitted_tables)
        direct = self.direct_keys(found, parts) if parts else ()
        outermost = _outermost_below(node)
        for key, part in parts.items():
            is_direct = key in direct
            if is_a(part, SCALARS) or not (found.keys is None or key in found.keys):
                continue
            if not is_direct and class_of(part) in _TABLES and not part and self._has(part, node):
                continue
            unnamed = None if is_direct else unnamed_place(found, key)
            is_central = unnamed is None or key in MODULE_TABLES or is_component(part)
            is_near = is_central or node.depth < _UNNAMED_DEPTH_MAX
            if is_direct or (key not in facts.counters and is_near):
                is_used = is_direct or (found.is_used and is_part(found, key))
                child = Input((*found.path, key), part, is_direct, found.value, is_used, unnamed)
                depth = 0 if is_central else node.depth + 1
                # A stored method may be a shortcut into the model, which would be searched twice.
                is_shortcut = not is_used and is_a(found.value, MethodType)
                is_later = is_shortcut and is_a(part, torch.nn.Module)
                queue = self._postponed if is_later else self._pending
                queue.append(_Node(child, node, depth, node.is_sample, outermost))
            elif unnamed is not None and not is_near:
                self.cut_variables.add(unnamed.key)
        if facts.has_code:
            self._queue_code(node)

    def _queue_code(self, node: _Node) -> None:
        for one in self._code_of(node.input):
            parent = None if is_a(one.value, ModuleType) else node  # a module is a root
            self._pending.append(_Node(one, parent, 0, node.is_sample))

    def _queue_attributes(self, node: _Node) -> None:
        """Queue the attributes of a container or an array, also if it has none yet."""
        found = node.input
        if not (found.path[-1] in MODULE_ATTRIBUTES and is_a(found.value, CONTAINERS)):
            node.attributes = node.attributes or Attributes(found.value)
            path = (*found.path, ATTRIBUTES)
            child = Input(
                path, node.attributes, found.is_direct, None, found.is_used, found.unnamed
            )
            self._pending.append(_Node(child, node, node.depth, node.is_sample))

    def _has(self, table: object, owner: _Node) -> bool:
        """Return whether a further visit of an empty table could not change its node."""
        known = self._nodes.get(id(table))
        return (
            known is not None and known.input.unnamed is None and known.is_sample <= owner.is_sample
        )

    def _compared_keys(self, found: Input, parts: Mapping[Any, Any]) -> frozenset[Any]:
        value, names = found.value, self.names
        if is_a(value, torch.optim.Optimizer):
            keys = {*parts, *names.attributes} - _OPTIMIZER_STATE
            return frozenset(key for key in keys if not key.endswith("_hooks"))
        if is_a(value, Attributes):  # pandas keeps a frame's values and caches in private ones
            public = {key for key in parts if not key.startswith("_")}
            return frozenset(names.attributes | names.methods | self._named(parts) | public)
        is_of_framework = bool(NAMED_ONLY & library_classes(class_of(value)))
        named = self._named(parts)
        if is_a(value, ModuleType):
            read = names.globals.get(value.__name__, set())
            return frozenset(read | (named if found.is_direct else set()))
        return frozenset(named - _CLOCKS if is_of_framework else named)

    def _code_of(self, found: Input) -> Iterator[Input]:
        """Add a function's names and yield its imports, or yield an object's own classes."""
        value = found.value
        if is_a(value, FunctionType):
            if is_own_module(module := value.__globals__.get("__name__")):
                self.names.add(value.__code__, module)
                yield from self._imports_of(found)
        elif is_a(value, property | staticmethod | classmethod):
            function = getattr(value, "fget", None) or getattr(value, "__func__", None)
            yield Input((*found.path, "__func__"), function, found.is_direct)
        else:
            bases = own_bases_of(value) if is_a(value, type) else self._facts_of(value).own_bases
            if found.path == (OPTIMIZER_ROOT,):  # no code of the loss names its step
                yield Input((*found.path, "step"), inspect.unwrap(value.__class__.step), True)  # noqa: FBT003
            for index, base in bases:
                yield Input((*found.path, ("__mro__", index)), base, True)  # noqa: FBT003

    def _imports_of(self, function: Input) -> Iterator[Input]:
        for name in self.names.imports[function.value.__code__]:
            if name in sys.modules:
                yield Input((name,), sys.modules[name], is_direct=True)
            else:
                unloaded = self._unloaded.setdefault((function.value, name), InnerImport(name))
                yield Input((name,), unloaded, is_direct=False)


def _without_leaves(
    found: Input, attributes: Mapping[Any, Any], tables: frozenset[str]
) -> dict[Any, Any]:
    """Return the attributes that may lead to inputs, and record the empty ones of ``tables``."""
    empty: dict[str, Any] = {}
    others: dict[Any, Any] = {}
    for key, part in attributes.items():
        if key in tables and type(part) in _TABLES and not part:
            empty[key] = part
        elif type(part) not in _PLAIN_SCALARS:
            others[key] = part
    found.empty_tables = empty or None
    return others


def _merge(earlier: _Node, later: _Node) -> bool:
    """Add another way to an object, and return whether that makes the object more relevant."""
    has_left_samples = earlier.is_sample and not later.is_sample
    earlier.is_sample &= later.is_sample
    if _relevance(earlier.input) >= _relevance(later.input):
        return has_left_samples
    earlier.input.is_direct |= later.input.is_direct
    earlier.input.is_used |= later.input.is_used
    earlier.input.unnamed = later.input.unnamed
    earlier.depth = later.depth
    return True


def _is_data(node: _Node) -> bool:
    found = node.input
    is_array = is_a(found.value, (*ARRAYS, *BUFFERS)) or is_frame(found.value)
    return is_array or is_long(found, node.earlier_items)


def _outermost_below(node: _Node) -> _Node | None:
    found = node.input
    if callable(found.value) or found.path[-1] in MODULE_TABLES:
        return None
    return node.outermost or (node if is_a(found.value, CONTAINERS) else None)


def _count_items(node: _Node) -> None:
    """Add a new container's items to those of its outermost container, unless it is data."""
    if node.outermost is not None and is_a(node.input.value, CONTAINERS):
        node.earlier_items = node.outermost.nested_items
        if not _is_data(node):
            node.outermost.nested_items += len(node.input.value)


def _is_empty_table(found: Input) -> bool:
    is_table = class_of(found.value) in _TABLES
    return is_table and not found.value and is_a(found.holder, torch.nn.Module)


def _relevance(found: Input) -> tuple[bool, bool, bool]:
    return found.is_direct, found.unnamed is None, found.is_used
