"""Classifies the objects that the search of a step's inputs finds (``input_search.py``)."""

import sys
from argparse import Namespace
from collections import deque
from functools import lru_cache
from types import CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import DICTS, attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.inputs.framework_counters import counters_of
from greedw_p2p.scripts.inputs.input_records import COLLATE_ROOT, DATA_ROOT, OPTIMIZER_ROOT, Input
from greedw_p2p.scripts.inputs.placeholders import Place
from greedw_p2p.scripts.objects.contents import (
    ARRAYS,
    BUFFERS,
    CONTAINERS,
    SCALARS,
    Attributes,
    can_have_attributes,
    is_a,
    is_frame,
    parts_of,
)
from greedw_p2p.scripts.script_code.lazy_imports import InnerImport
from greedw_p2p.scripts.script_code.origins import class_of, library_classes, module_of
from greedw_p2p.scripts.script_code.own_code import is_own_module

_ADAPTERS: Final = "greedw_p2p.scripts."


_SEARCHED_ITEMS_MAX: Final = 256
"""A longer container of samples is data, and is compared as a whole."""


_SEARCHED_TENSORS_MAX: Final = 4096
"""The limit for a container of tensors outside the data set, such as a copy of the weights."""


_DATA_ITEMS_MIN: Final = 16


_NESTED_ITEMS_MAX: Final = 1024
"""After this many items within one container, its further inner containers are data."""


_NESTED_SHORT_ITEMS_MAX: Final = 8192
"""The same limit for short inner containers, and for those that may hold weights."""


_UNSEARCHED: Final = frozenset({
    "accelerate.Accelerator", "lightning.Logger", "lightning_fabric.Logger", "logging.Logger",
    "numpy.Generator", "numpy.RandomState", "random.Random", "threading.Thread", "torch.DataLoader",
    "torch.Generator", "torch.Optimizer", "torchmetrics.Metric",
    "transformers.TrainerControl",
})  # fmt: skip
"""Classes whose state is not an input of a step, or has its own guard, with their packages."""


_PASSIVE_CLASSES: Final = frozenset({
    "ABC", "CheckpointHooks", "DataHooks", "Dataset", "Generic", "HyperparametersMixin",
    "LightningDataModule", "LightningModule", "ModelHooks", "Module", "Namespace",
    "SimpleNamespace", "_AttributeHolder", "_DeviceDtypeModuleMixin", "object",
})  # fmt: skip
"""Classes of libraries whose methods read none of the attributes that a script adds."""


NAMED_ONLY: Final = frozenset({
    "lightning.Trainer", "lightning.TrainerState", "lightning._LoggerConnector",
    "pytorch_lightning.Trainer", "pytorch_lightning.TrainerState",
    "pytorch_lightning._LoggerConnector", "transformers.CallbackHandler",
    "transformers.TrainerState",
})  # fmt: skip
"""Classes of frameworks that only the script's own code reads during a step."""


MODULE_TABLES: Final = frozenset({
    "_modules", "_parameters", "_buffers", "_forward_hooks", "_forward_pre_hooks",
    "_backward_hooks", "_backward_pre_hooks",
})  # fmt: skip


MODULE_ATTRIBUTES: Final = frozenset(
    {*attributes_of(torch.nn.Module()), "_compiled_call_impl", "forward"}
)
"""The attributes that PyTorch itself reads from a module."""


_HOOK_TABLES: Final = MODULE_ATTRIBUTES - {"_modules", "_parameters", "_buffers"}


class ClassFacts:
    """The properties that all objects of a class share."""

    def __init__(self, value: object) -> None:
        kind = class_of(value)
        self.counters: Final = counters_of(kind)
        self.own_bases: Final = own_bases_of(kind)
        self.is_container: Final = is_a(value, CONTAINERS)
        self.is_array: Final = is_a(value, (*ARRAYS, *BUFFERS)) or is_frame(value)
        is_function = is_a(value, FunctionType | property | staticmethod | classmethod)
        is_special = is_a(value, (ModuleType, type, torch.optim.Optimizer))
        self.has_code: Final = (
            is_function or is_special or bool(self.own_bases)
        ) and not self.is_array
        self.has_attributes: Final = (self.is_container or self.is_array) and can_have_attributes(
            kind
        )
        """Whether an object may have attributes besides its items."""

        self.compares_all: Final = not (is_special or NAMED_ONLY & library_classes(kind))
        self.omitted_tables: frozenset[str] = frozenset()
        """The tables that get no input while they are empty. ``OwnVariables`` needs the others."""

        if is_a(value, torch.nn.Module):
            self.omitted_tables = _HOOK_TABLES if is_own_object(value) else MODULE_ATTRIBUTES


def own_bases_of(kind: type) -> list[tuple[int, type]]:
    """Return the script's classes in a method resolution order, with their positions."""
    return [(n, base) for n, base in enumerate(kind.__mro__) if is_own_module(base.__module__)]


def is_own_input(found: Input) -> bool:
    """Return whether the script's own code may write an input, and a library would not."""
    value = found.value
    if found.path[-1] in MODULE_TABLES:
        return found.path[-1] == "_buffers" and is_own_object(found.holder)
    if is_a(value, (*CONTAINERS, *ARRAYS, CellType)):
        is_in_table = len(found.path) > 1 and found.path[-2] in MODULE_TABLES
        is_own = found.is_direct or found.unnamed is not None or is_own_object(found.holder)
        return is_own and not (is_in_table and is_a(value, torch.nn.Parameter))
    if is_a(value, ModuleType):
        return is_own_module(value.__name__)
    if is_a(value, Attributes):
        return found.is_direct or found.unnamed is not None or is_own_object(value.owner)
    return is_a(value, type) or is_own_object(value)


def is_own_object(value: object) -> bool:
    """Return whether the script defines an object's class, or all of its attributes."""
    return is_own_module(type(value).__module__) or is_a(value, Namespace | SimpleNamespace)


def is_adapter_hook(value: Any) -> bool:  # noqa: ANN401
    """Return whether a value is a method that an adapter has put into a framework's object."""
    return is_a(value, FunctionType | MethodType) and str(value.__module__).startswith(_ADAPTERS)


def is_compiler_mark(key: object) -> bool:
    """Return whether a key is one of the attributes that ``torch.compile`` sets on tensors."""
    return isinstance(key, str) and key.startswith(("_dynamo_", "_has_dynamo_"))


def is_searched(found: Input, optimizer: object) -> bool:  # noqa: PLR0911
    """Return whether the search records an object. ``optimizer`` is that of the training."""
    value = found.value
    kind: Any = class_of(value)
    if kind in {Attributes, InnerImport}:
        return True
    if issubclass(kind, ModuleType):
        return found.is_direct or is_own_module(value.__name__)
    if is_a(found.holder, ModuleType) and not is_own_module(found.holder.__name__):
        return is_a(value, (*CONTAINERS, *ARRAYS)) and found.holder is not sys
    if issubclass(kind, type):
        return is_own_module(value.__module__)
    if found.path == (OPTIMIZER_ROOT,):
        return is_own_module(kind.__module__)
    classes = library_classes(class_of(value))
    if "torch.LRScheduler" in classes:  # members step only the schedulers of the optimizer
        stepped = parts_of(value).get("optimizer")
        return found.is_direct and optimizer not in {stepped, getattr(stepped, "optimizer", None)}
    return _is_searched_class(class_of(value)) and (found.is_direct or not NAMED_ONLY & classes)


@lru_cache(1024)
def _is_searched_class(kind: type) -> bool:
    if _UNSEARCHED & library_classes(kind) or issubclass(kind, SCALARS):
        return False
    module = str(kind.__module__)
    is_tool = module.partition(".")[0] in GREEDW_MODULES or module.startswith("torch._dynamo")
    return not is_tool or issubclass(kind, list | torch.nn.Module)


def unnamed_place(owner: Input, key: object) -> Place | None:
    """Return the unnamed variable that holds a part which is not direct."""
    if owner.unnamed is not None:
        return owner.unnamed
    value = owner.value
    if owner.path[-1] in MODULE_TABLES:  # a module runs its hooks itself
        is_own = is_passive(class_of(owner.holder)) and not owner.path[-1].endswith("_hooks")
    elif is_a(value, dict):
        is_own = owner.is_direct
    else:
        is_own = is_passive(class_of(value)) and key not in MODULE_TABLES and key != "training"
    return Place(value, key) if is_own else None


@lru_cache(1024)
def is_passive(kind: type) -> bool:
    """Return whether only the script's own methods read the attributes of a class's objects."""
    return all(
        base.__name__ in _PASSIVE_CLASSES or is_own_module(base.__module__) for base in kind.__mro__
    )


def is_long(found: Input, earlier_items: int = 0) -> bool:
    """Return whether a container is data. The outermost container has ``earlier_items`` so far."""
    value = found.value
    if found.path[-1] in MODULE_TABLES or not is_a(value, CONTAINERS) or not len(value):
        return False
    first: Any = next(iter(value.values() if is_a(value, DICTS) else value), None)
    if _is_searched_item(first):
        return False
    has_weights = found.path[0] != DATA_ROOT and is_a(first, torch.Tensor)
    if len(value) > (_SEARCHED_TENSORS_MAX if has_weights else _SEARCHED_ITEMS_MAX):
        return True
    is_short = has_weights or len(value) < _DATA_ITEMS_MIN
    limit = _NESTED_SHORT_ITEMS_MAX if is_short else _NESTED_ITEMS_MAX
    return earlier_items > limit and not callable(first)


def _is_searched_item(item: object) -> bool:
    """Return whether an item is a data set or code, whose inner objects a digest would omit."""
    is_transform = callable(item) and is_own_module(module_of(item))
    is_transform &= not hasattr(type(item), "__getitem__")  # a graph is a callable sample
    return is_transform or is_a(item, (torch.utils.data.Dataset, torch.nn.Module))


def is_part(owner: Input, key: object) -> bool:
    """Return whether a library may use an attribute or an item of a used object."""
    is_in_table = key in MODULE_TABLES or owner.path[-1] in MODULE_TABLES
    return is_in_table or owner.path[0] in {DATA_ROOT, COLLATE_ROOT}


def is_component(value: object) -> bool:
    """Return whether a value is a module, a transformation or a data set."""
    if is_a(value, (*SCALARS, *CONTAINERS, *ARRAYS, FunctionType, type)):
        return False
    return callable(value) or hasattr(type(value), "__getitem__")


def is_samples(value: Any) -> bool:  # noqa: ANN401
    """Return whether a data set's attribute seems to hold its samples."""
    if is_a(value, list | tuple):
        return len(value) >= _DATA_ITEMS_MIN or any(is_a(item, ARRAYS) for item in value)
    return is_a(value, ARRAYS)


def may_be_memory_bank(found: Input) -> bool:
    """Return whether a long container has numbers or arrays, and the step's own code names it."""
    value = found.value
    if not (found.is_direct and is_a(value, (list, deque, dict))) or found.path[0] == DATA_ROOT:
        return False
    kinds: Any = {int, float, *ARRAYS}
    return kinds.issuperset(map(type, value.values() if is_a(value, dict) else value))
