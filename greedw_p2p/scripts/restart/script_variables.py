"""The variables that a script's hooks change, such as a global best score, for a restart.

A search at the training call starts from the script's frames and from the framework's objects. It
follows only the script's own modules, classes, functions and small objects, and names each variable
by its first path. A restarted set-up creates the same paths.

Each module of the script that this search does not reach gets its own, at the training call or as
soon as it has been imported. A restart repeats those imports.
"""

import argparse
import ctypes
import inspect
import sys
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import dropwhile, takewhile
from types import (
    CellType,
    FrameType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.programs.type_guards import DICTS, attributes_of, mapping_behind
from greedw_p2p.compute.pytorch.tensors import Module, torch
from greedw_p2p.limits import MIB
from greedw_p2p.scripts.inputs.class_code import assigned_attributes
from greedw_p2p.scripts.loaders.plain_values import is_generator
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    CONTAINERS,
    IMMUTABLE_CONTAINERS,
    SCALARS,
    Attributes,
    can_have_attributes,
    is_a,
    parts_of,
    set_content,
    set_part,
)
from greedw_p2p.scripts.recipes.recipe import named_tensors
from greedw_p2p.scripts.restart.checkpoint import ChangedAttributes
from greedw_p2p.scripts.restart.histories import HISTORIES
from greedw_p2p.scripts.restart.late_imports import import_again, watch_imports
from greedw_p2p.scripts.restart.nested_items import ITEMS_MAX, NestedItems
from greedw_p2p.scripts.restart.pickled_values import restart_error
from greedw_p2p.scripts.restart.second_models import SecondModels
from greedw_p2p.scripts.script_code.origins import call_stack, class_of, module_name
from greedw_p2p.scripts.script_code.own_code import is_own_module, own_modules

OPAQUE: Final = object()
"""Stands for a value that a copy cannot replace, which is therefore not stored."""

_SEARCHED_ITEMS_MAX: Final = 32
_HOLDERS_MAX: Final = 5_000
_MODEL_COPIES_MAX: Final = 4
_ARRAY_BYTES_MIN: Final = 64 * MIB
"""A variable with more than these bytes, and than that many copies of the model, is a cache."""

_NEUTRAL_MODULES: Final = frozenset({"abc", "builtins", "typing"})


class Script:
    """A copy of all variables as attributes. Stored states have the name of this class."""


_COPY_KEY: Final = Script.__name__, 0


class _Holder(NamedTuple):
    """An object with variables."""

    read: Callable[[], Mapping[str, Any]]
    write: Callable[[str, Any], object]


class ScriptVariables:
    """Saves and restores the variables that have changed since the training call."""

    def __init__(
        self, model: Module, owners: Collection[object] = (), covered: Collection[object] = ()
    ) -> None:
        """Record the values.

        Args:
            model: the trained model.
            owners: objects of a framework, whose classes the script may have extended.
            covered: the objects, namespaces and frames whose own variables are saved elsewhere.
        """
        self._model: Final = model
        self._covered: Final = set(map(id, covered))
        self._search: Final = _HolderSearch(owners, self._covered)
        self._holders: Final = self._search.holders
        self._modules: Final[dict[str, bytes]] = {}
        """The modules that have their own search, with the generators' states for their imports."""

        self.imported: Final[dict[Hashable, object]] = {}
        """The mutable objects in the variables of those modules, as their imports left them."""

        self._copy: Final = Script()
        self._data: Final = {
            id(value): value for _, value in self._all(self._holders) if is_large(value)
        }
        self._refresh()
        self._changed: Final = ChangedAttributes(
            [self._copy, SimpleNamespace(model=model)], imported=self.imported
        )
        self._models: Final = SecondModels([self._copy], model)
        self._add_modules(n for n in own_modules() if not self._search.has_seen(sys.modules[n]))
        self.import_hook: Final = watch_imports(self._add_modules)
        """Needed only as long as a state may be saved."""

    def state(
        self, module: Module, inputs: Callable[[], Iterable[object]] = list
    ) -> dict[str, Any]:
        """Return the changes in their stored form.

        ``module`` has all tensors of a job's state, and ``inputs`` returns what a step reads.
        """
        with HISTORIES.comparing_once():
            opaque = self._refresh(module)
            changed = self._changed.state()
        # Only a step shows which tensors a job's state has, and which caches it fills itself.
        lost = {name: one for name, one in opaque.items() if (_COPY_KEY, name) in changed}
        of_steps = set(map(id, inputs() if lost else ()))
        for name, value in lost.items():
            if id(value) in of_steps or self._changed.has_initial_objects(_COPY_KEY, name, value):
                del changed[_COPY_KEY, name]
        models = self._models.state(lambda: named_tensors(module).values())
        return {"changed": changed, "models": models, "modules": dict(self._modules)}

    def repeat_imports(self, state: Mapping[str, Any]) -> None:
        """Import the modules that had been loaded at the time of a state. Idempotent."""
        for name, generators in state.get("modules", {}).items():
            if name not in self._modules and import_again(name, generators):
                self._add_modules([name], generators)

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``; raises CheckpointError."""
        self.repeat_imports(state)
        self._refresh()
        before = dict(vars(self._copy))
        self._models.restore(state["models"])
        self._changed.restore(state["changed"])
        for name, value in vars(self._copy).items():
            path, _, variable = name.rpartition(".")
            if value is before.get(name, OPAQUE):
                continue
            if path not in self._holders:
                raise restart_error(name)
            self._holders[path].write(variable, value)

    def _add_modules(self, names: Iterable[str], generators: bytes = b"") -> None:
        """Record the variables of further modules. A step may be running, so read no others."""
        variables: dict[str, Any] = {}
        for name in names:
            if name in sys.modules and name not in self._modules:
                self._modules[name] = generators
                variables.update(self._all(self._search.add_module(name)))
        large = {name: value for name, value in variables.items() if is_large(value)}
        self._data.update({id(value): value for value in large.values()})
        self.imported.update({name: one for name, one in variables.items() if _is_mutable(one)})
        self._changed.add(_COPY_KEY, variables | dict.fromkeys(large, OPAQUE))
        self._models.add(variables)

    def _all(self, holders: Mapping[str, _Holder]) -> Iterator[tuple[str, Any]]:
        for path, holder in list(holders.items()):  # another thread may import a module
            for name, value in _public(holder.read()):
                is_namespace = is_a(value, dict) and id(value) in self._covered
                if not (is_namespace or is_generator(value)):  # see script_generators.py
                    yield f"{path}.{name}", value

    def _refresh(self, module: Module | None = None) -> dict[str, Any]:
        """Copy the variables, and return those that a copy cannot replace."""
        tensors = named_tensors(self._model if module is None else module).values()
        weights = set(map(storage_of, tensors)) - {0}
        model_bytes = sum(one.nbytes for one in tensors if storage_of(one))
        bytes_max = max(_MODEL_COPIES_MAX * model_bytes, _ARRAY_BYTES_MIN)

        def is_opaque(value: object) -> bool:
            if id(value) in self._data:
                return True
            arrays = arrays_in(value)
            nbytes = sum(
                one.nbytes for one in arrays if storage_of(one) or not torch.is_tensor(one)
            )
            # A view of the weights, as in model.state_dict(), must keep following them.
            return nbytes > bytes_max or not weights.isdisjoint(map(storage_of, arrays))

        variables = dict(self._all(self._holders))
        opaque = {name: value for name, value in variables.items() if is_opaque(value)}
        vars(self._copy).clear()
        vars(self._copy).update(variables | dict.fromkeys(opaque, OPAQUE))
        return opaque


def is_large(value: object) -> bool:
    """Return whether a value has so many items that it is taken for data."""
    return NestedItems(value, ITEMS_MAX + 1).count > ITEMS_MAX


def _is_mutable(value: object) -> bool:
    """Return whether a copy could not replace an object. A pickle names code by itself."""
    return not is_a(value, (*SCALARS, *IMMUTABLE_CONTAINERS, ModuleType, type))


def arrays_in(value: object) -> list[Any]:
    """Return the arrays and tensors in a value, except those in the starts of its histories."""
    rest, _ = HISTORIES.split(value)
    return list(NestedItems(rest).of_type(ARRAYS))


def storage_of(value: Any) -> int:  # noqa: ANN401
    """Return the address of a dense tensor's storage; 0 for any other value."""
    is_dense = type(value) in {torch.Tensor, torch.nn.Parameter} and value.layout == torch.strided
    return value.untyped_storage().data_ptr() if is_dense else 0


def _write_local(frame: FrameType, name: str, value: object) -> None:
    frame.f_locals[name] = value
    if sys.version_info < (3, 13):  # f_locals is a copy
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)


class _HolderSearch:
    """Finds the script's objects with variables, and names them by their paths."""

    def __init__(self, owners: Collection[object], covered: set[int]) -> None:
        """Search from the script's frames and the ``owners``. ``covered`` has ids of objects."""
        self.holders: Final[dict[str, _Holder]] = {}
        self._extended: Final = set(map(id, owners))
        self._covered: Final = covered
        self._seen: Final[dict[int, object]] = {}
        callers = (one for one in call_stack() if not one.f_code.co_flags & inspect.CO_GENERATOR)
        outer = dropwhile(lambda frame: not _is_own_frame(frame), callers)
        roots: list[object] = [sys.modules["__main__"], *takewhile(_is_own_frame, outer), *owners]
        self._search([(_root_name(one), one) for one in roots], self._seen, enters_modules=True)

    def has_seen(self, value: object) -> bool:
        """Return whether a search has reached an object."""
        return id(value) in self._seen

    def add_module(self, name: str) -> dict[str, _Holder]:
        """Search from a module without entering others, and return the new holders."""
        module = sys.modules[name]
        # The checks before a restart may have imported it, but its paths must be the stored ones.
        seen = {} if self.has_seen(module) else self._seen
        return self._search([(f"<{name}>", module)], seen, enters_modules=False)

    def _search(
        self, roots: Iterable[tuple[str, object]], seen: dict[int, object], *, enters_modules: bool
    ) -> dict[str, _Holder]:
        pending = deque(roots)
        holders: dict[str, _Holder] = {}
        while pending and len(holders) < _HOLDERS_MAX:
            path, value = pending.popleft()
            if id(value) in seen:
                continue
            seen[id(value)] = value
            while path in holders or path in self.holders:
                path += "'"
            is_extended = id(value) in self._extended
            holder = _extension_of(value) if is_extended else _holder_of(value)
            parts = [] if holder is None else list(_public(holder.read()))
            if is_extended:  # the framework stores some of the script's functions
                parts = list(_public(attributes_of(value)))
            if holder and self._covered.isdisjoint((id(value), id(attributes_of(value)))):
                holders[path] = holder
            found = (
                *((f"{path}.{name}", part) for name, part in parts),
                *_further_parts(path, value),
            )
            pending.extend(one for one in found if enters_modules or not is_a(one[1], ModuleType))
        self.holders.update(holders)
        return holders


def _is_own_frame(frame: FrameType) -> bool:
    return is_own_module(module_name(frame))


def _root_name(root: Any) -> str:  # noqa: ANN401
    if is_a(root, FrameType):
        return str(root.f_code.co_name)
    return str(root.__name__ if is_a(root, ModuleType) else type(root).__name__)


def _public(variables: Mapping[Any, Any]) -> Iterator[tuple[str, Any]]:
    for name, value in list(variables.items()):
        if isinstance(name, str) and not name.startswith(("__", "_abc_")):
            yield name, value


def _holder_of(value: Any) -> _Holder | None:  # noqa: ANN401, PLR0911
    if is_a(value, FrameType):
        if value.f_locals is value.f_globals:
            return None
        return _Holder(lambda: value.f_locals, partial(_write_local, value))
    if is_a(value, CellType):
        return _Holder(partial(_content_of, value), partial(setattr, value))
    if is_a(value, MappingProxyType) and type(mapping_behind(value)) is dict:
        return _proxy_holder(mapping_behind(value))
    if is_a(value, (*CONTAINERS, *ARRAYS)):
        return _attributes_holder(value) if can_have_attributes(class_of(value)) else None
    if is_a(value, type):
        is_own = is_own_module(value.__module__)
        return _Holder(partial(vars, value), partial(setattr, value)) if is_own else None
    if is_a(value, ModuleType):
        is_own = is_own_module(attributes_of(value).get("__name__"))
    elif is_a(value, FunctionType):
        is_own = is_own_module(value.__module__)
    else:
        is_own = is_a(value, (SimpleNamespace, argparse.Namespace)) or _is_helper(value)
    attributes = attributes_of(value) if is_own else None
    return None if attributes is None else _Holder(lambda: attributes, attributes.__setitem__)


def _attributes_holder(owner: object) -> _Holder:
    """Return the attributes of a container or an array, without a library's private ones."""
    attributes = Attributes(owner)
    is_own = is_own_module(type(owner).__module__)

    def read() -> dict[str, Any]:
        return {n: one for n, one in parts_of(attributes).items() if is_own or str(n)[:1] != "_"}

    return _Holder(read, partial(set_part, attributes))


def _proxy_holder(mapping: object) -> _Holder:
    """Return the dict behind a read-only view as one variable, which is restored in place."""

    def write(_name: str, content: object) -> None:
        set_content(mapping, content)

    return _Holder(lambda: {"mapping": mapping}, write)


def _extension_of(owner: object) -> _Holder | None:
    """Return the attributes that the script's subclass has added to a framework's object."""
    if not is_own_module(type(owner).__module__):
        return None
    bases = (one for one in type(owner).__mro__ if not is_own_module(one.__module__))
    # greedw replaces some of the framework's methods.
    of_framework = {name for base in bases for name in (*assigned_attributes(base), *vars(base))}
    attributes = attributes_of(owner)

    def read() -> dict[str, Any]:
        return {name: one for name, one in attributes.items() if name not in of_framework}

    return _Holder(read, attributes.__setitem__)


def _content_of(cell: CellType) -> dict[str, Any]:
    with suppress(ValueError):  # it is empty
        return {"cell_contents": cell.cell_contents}
    return {}


def _is_helper(value: object) -> bool:
    """Return whether only the script defines an object's class, and it is no data set."""
    kind = type(value)
    modules = {base.__module__ for base in kind.__mro__} - _NEUTRAL_MODULES
    return bool(modules) and all(map(is_own_module, modules)) and not hasattr(kind, "__getitem__")


def _further_parts(path: str, value: Any) -> Iterator[tuple[str, object]]:  # noqa: ANN401
    """Yield the objects that a value refers to other than by its variables."""
    if is_a(value, FrameType):
        yield module_name(value), sys.modules.get(module_name(value))
    elif is_a(value, FunctionType):
        if is_own_module(value.__module__):
            yield value.__module__, sys.modules[value.__module__]
            cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
            yield from ((f"{path}.{name}", cell) for name, cell in cells)
    elif is_a(value, (MethodType, staticmethod, classmethod)):
        yield path, value.__func__
        yield f"{path}.self", getattr(value, "__self__", None)
    elif is_a(value, partial):
        yield f"{path}.arguments", (value.func, *value.args, *value.keywords.values())
    elif type(value) in {list, tuple, *DICTS}:
        if len(value) <= _SEARCHED_ITEMS_MAX:
            items = value.values() if is_a(value, DICTS) else value
            yield from ((f"{path}.{number}", item) for number, item in enumerate(items))
    else:
        bases = value.__mro__ if is_a(value, type) else type(value).__mro__
        yield from ((one.__qualname__, one) for one in bases if is_own_module(one.__module__))
