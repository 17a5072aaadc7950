"""The stored form of a script's results that are no plain data, such as a copy of its best model.

It is as trusted as the script's source. An object that the restarted set-up creates too is stored
by its name, so that a reference to the trained model stays one.
"""

import io
import pickle
import sys
from collections.abc import Hashable, Mapping
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any, Final

from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.loaders.plain_values import is_generator
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.origins import class_names
from greedw_p2p.scripts.script_code.own_code import is_own_module

_PACKAGES: Final = sys.stdlib_module_names | {
    "lightning", "lightning_fabric", "numpy", "pandas", "peft", "pytorch_lightning", "sklearn",
    "timm", "torch", "torchmetrics", "torchvision", "transformers",
}  # fmt: skip
"""Other libraries' objects may stand for connections or windows, which a copy cannot replace."""

_REFUSED_CLASSES: Final = frozenset({"DataLoader", "Dataset", "Logger", "Trainer"})


def try_pickle(value: object, known: Mapping[Hashable, object]) -> bytes | None:
    """Return a value's stored form; None if it has none. ``known`` has the set-up's objects."""
    if is_generator(value):  # a copy would replace the one that script_generators.py restores
        return None
    buffer = io.BytesIO()
    result = attempt(_Pickler(buffer, known).dump, value)
    return None if isinstance(result, Unknown) else buffer.getvalue()


def unpickle(content: bytes, known: Mapping[Hashable, object]) -> Any:  # noqa: ANN401
    """Invert ``try_pickle``. The value's classes decide what is raised."""
    return _Unpickler(content, known).load()


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, known: Mapping[Hashable, object]) -> None:
        super().__init__(file)
        self._names = {id(value): name for name, value in known.items()}

    def persistent_id(self, obj: object) -> object:
        return self._names.get(id(obj))

    def reducer_override(self, obj: object) -> Any:  # noqa: ANN401
        if type(obj) is ModuleType and sys.modules.get(obj.__name__) is obj:
            return import_module, (obj.__name__,)
        module = type(obj).__module__
        is_listed = is_own_module(module) or module.partition(".")[0] in _PACKAGES
        is_refused = type(obj) is object or not is_listed or _REFUSED_CLASSES & class_names(obj)
        if is_refused and not is_a(obj, (type, FunctionType)):
            raise pickle.PicklingError(f"a copy cannot replace a {type(obj).__name__}")
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def __init__(self, content: bytes, known: Mapping[Hashable, object]) -> None:
        super().__init__(io.BytesIO(content))
        self._known = known

    def persistent_load(self, pid: Hashable) -> object:
        return self._known[pid]
