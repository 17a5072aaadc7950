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
from typing import Any, Final, NoReturn

from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.errors import CheckpointError
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.inputs.placeholders import is_placeholder, placeholder
from greedw_p2p.scripts.loaders.plain_values import is_generator
from greedw_p2p.scripts.objects.contents import is_a
from greedw_p2p.scripts.script_code.origins import class_names, class_of, library_classes

_CONNECTIONS: Final = frozenset({
    "_queue.SimpleQueue", "_socket.socket", "multiprocessing.Queue", "subprocess.Popen",
    "threading.Condition", "threading.Thread",
})  # fmt: skip
_IRREPLACEABLE: Final = frozenset({
    *_CONNECTIONS, "_io.BufferedReader", "_io.BufferedWriter", "_io.TextIOWrapper", "_thread.RLock",
    "_thread.lock", "torch.Optimizer", "weakref.ReferenceType",
})  # fmt: skip
_FRAMEWORK_CLASSES: Final = frozenset({"DataLoader", "Dataset", "Logger", "Trainer"})


def is_connection(value: object) -> bool:
    """Return whether an object exchanges data with another thread or process."""
    return bool(_CONNECTIONS & library_classes(class_of(value)))


def is_irreplaceable(value: Any) -> bool:  # noqa: ANN401
    """Return whether a pickle can have an object only by its name."""
    if is_a(value, FunctionType):
        return "<" in value.__qualname__  # it is local, or a lambda
    kind = class_of(value)
    is_listed = _IRREPLACEABLE & library_classes(kind) or _FRAMEWORK_CLASSES & class_names(value)
    is_of_greedw = str(kind.__module__).partition(".")[0] in GREEDW_MODULES
    return bool(is_listed) or is_of_greedw or type(value) is object or is_placeholder(value)


def lost_value(name: str) -> object:
    """Return the stand-in for a changed value without a stored form, whose use ends the run.

    Most such values are assigned again before their next use, as a file in a ``with`` statement is.
    """

    def refuse(*_: object, **__: object) -> NoReturn:
        raise restart_error(name)

    return placeholder(refuse)


def restart_error(name: str) -> CheckpointError:
    """Return the error for a variable that a restart lacks."""
    return CheckpointError(
        f"the script cannot be restarted, because it needs {name}, whose value could not be saved",
        hint="keep that state in values that pickle can store, such as numbers and copies of "
        "tensors, and start a new run. greedw export still writes the job's weights",
    )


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
        if is_irreplaceable(obj):
            raise pickle.PicklingError(f"a copy cannot replace a {type(obj).__name__}")
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def __init__(self, content: bytes, known: Mapping[Hashable, object]) -> None:
        super().__init__(io.BytesIO(content))
        self._known = known

    def persistent_load(self, pid: Hashable) -> object:
        return self._known[pid]
