"""Keeps the output of a worker thread's steps, which have only a share, from the script's logs.

A step has three ways to produce output, and each has a rule that needs no name of a method:

1. The standard streams and ``logging`` discard it during a turn, as a worker process keeps it out
   of the script's output.
2. A write to a path ends the thread before it happens, and a process repeats the share.
3. Anything else needs a library or an object that holds a connection, a queue or an open file. A
   script gets a thread only if its step's own code, on all branches, uses only libraries that are
   known to hold none. An unknown library therefore costs a process, and not a wrong log.
"""

import io
import os
import sys
from collections.abc import Callable, Generator, Iterator
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from functools import partial
from types import BuiltinFunctionType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.scripts.inputs.file_uses import NATIVE_FUNCTIONS, FileUse, reporting_file_uses
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_files import is_ignored
from greedw_p2p.scripts.machine.discarded_output import discarding_output
from greedw_p2p.scripts.objects.contents import CONTAINERS, is_a
from greedw_p2p.scripts.script_code.origins import (
    call_stack,
    class_names,
    class_of,
    library_classes,
    module_name,
)
from greedw_p2p.scripts.script_code.own_code import is_own_module

_COMPUTING_PACKAGES: Final = frozenset({
    "abc", "argparse", "array", "bisect", "builtins", "collections", "contextlib", "copy",
    "contextvars",
    "dataclasses", "enum", "functools", "genericpath", "glob", "heapq", "io", "itertools", "json",
    "logging", "math", "mmap", "operator", "os", "pathlib", "pickle", "posix", "posixpath",
    "random", "re", "statistics", "string", "time", "types", "typing", "warnings",
    "PIL", "accelerate", "albumentations", "bitsandbytes", "cupy", "datasets", "diffusers",
    "einops", "flash_attn", "kornia", "librosa", "lightning", "lightning_fabric", "numba", "numpy",
    "omegaconf", "pandas", "peft", "pyarrow", "pytorch_lightning", "scipy", "sentence_transformers",
    "sklearn", "timm", "tokenizers", "torch", "torchmetrics", "torchvision", "transformers",
    "triton", "trl", "xformers", *GREEDW_MODULES,
})  # fmt: skip
"""Their output takes the first two ways, apart from that of ``_TRACKER_MODULES``.

``cv2``, ``torchaudio`` and ``torchvision.io`` do not qualify, because they write in native code.
"""

_TRACKER_MODULES: Final = (
    "accelerate.tracking", "lightning.fabric.loggers", "lightning.pytorch.loggers",
    "lightning_fabric.loggers", "logging.handlers", "pytorch_lightning.loggers",
    "torch.utils.tensorboard", "torchvision.io", "transformers.integrations.integration_utils",
)  # fmt: skip

OPEN_LOG: Final = "an open file"
STREAM: Final = "a stream"
_TABLE_WRITERS: Final = frozenset({"_csv.writer", "csv.DictWriter"})

_LIGHTNING_TRACKERS: Final = frozenset({"logger", "loggers"})
"""The properties of Lightning's module and trainer, whose values the search does not reach."""

_HOLDERS: Final[Any] = (*CONTAINERS, CellType, MethodType)
"""Code knows the parts of these by their holder's name."""

_WRITING_USES: Final = FileUse.OPEN_WRITABLE, FileUse.WRITE, FileUse.UNLINK
_OPENING_PACKAGES: Final = frozenset({"pathlib", *GREEDW_MODULES})


class StepWriteError(BaseException):
    """A step is about to change a file. No handler of the script may hide that."""


def possible_tracker(search: InputSearch) -> str:
    """Return the name of a library or a class through which a step may report; or else ""."""
    return next((name for name, _ in possible_trackers(search)), "")


def possible_trackers(search: InputSearch) -> Iterator[tuple[str, AbstractSet[object]]]:
    """Yield all candidates of ``possible_tracker``, each with the names that code has for it."""
    inputs, names = search.inputs(), search.names
    for modules in names.imports.values():
        yield from ((one, {*one.split(".")}) for one in modules if not _only_computes(one))
    if any("LightningModule" in class_names(one) for one in search.roots().values()):
        yield from ((one, {one}) for one in sorted(_LIGHTNING_TRACKERS & names.attributes))
    for found in inputs:
        for function, argument in _bound_arguments(found.value):
            yield from ((one, {f"{function}()"}) for one in _trackers_in(argument))
        if parts := found.parts:
            outer = found.path[-2:] if is_a(found.value, _HOLDERS) else ()
            for key in search.direct_keys(found, parts) & parts.keys():
                yield from ((one, {*outer, key}) for one in _trackers_in(parts[key]))


def _bound_arguments(value: Any) -> Iterator[tuple[str, object]]:  # noqa: ANN401
    """Yield the values that one of the script's functions gets without a call passing them."""
    function = value.func if is_a(value, partial) else value
    if is_a(function, FunctionType) and is_own_module(function.__module__):
        bound = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        bound += [] if function is value else [*value.args, *value.keywords.values()]
        yield from ((function.__code__.co_name, one) for one in bound)


def _trackers_in(value: Any) -> Iterator[str]:  # noqa: ANN401
    kind = class_of(value)
    if is_a(value, partial):
        for part in (value.func, *value.args, *value.keywords.values()):
            yield from _trackers_in(part)
    elif is_a(value, BuiltinFunctionType):
        yield from _trackers_in(value.__self__)
    elif is_a(value, io.IOBase):
        if not (value.closed or is_a(value, io.BufferedReader)) and value.writable():
            yield OPEN_LOG if _is_log(value) else STREAM
    elif _TABLE_WRITERS & library_classes(kind):
        yield OPEN_LOG
    elif "accelerate.Accelerator" in library_classes(kind):
        if attributes_of(value).get("trackers"):
            yield kind.__name__
    elif not is_a(value, (torch.nn.Module, torch.Tensor, torch.utils.data.Dataset)):
        yield from (one for one in _modules_of(value) if not _only_computes(one))


def _is_log(file: io.IOBase) -> bool:
    """Return whether a writable stream is neither a standard one nor open for updates of data."""
    if any(file is one for one in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)):
        return False
    return not file.readable() or str(getattr(file, "mode", "")).startswith("a")


def _modules_of(value: Any) -> list[str]:  # noqa: ANN401
    """Return the names of the modules whose code a use of a value runs."""
    if is_a(value, ModuleType):
        return [str(attributes_of(value).get("__name__"))]
    if is_a(value, FunctionType):
        return [str(value.__module__)]
    kind: type = value if is_a(value, type) else class_of(value)
    modules = (str(base.__module__) for base in kind.__mro__)
    # A library answers for the base classes of its own classes.
    return [next((one for one in modules if not is_own_module(one)), "builtins")]


def _only_computes(module: str) -> bool:
    package = module.partition(".")[0].lstrip("_")  # as the native part of a standard module
    is_known = package in _COMPUTING_PACKAGES and not module.startswith(_TRACKER_MODULES)
    return is_known or is_own_module(module)


@contextmanager
def private_output(is_of_worker: Callable[[], bool]) -> Generator[None]:
    """Return the context of a turn. ``is_of_worker`` classifies the calling thread.

    Raises:
        StepWriteError: the script's code would have changed a file.
    """
    with (
        discarding_output(is_of_worker),
        reporting_file_uses(_refuse_write, NATIVE_FUNCTIONS, in_forks=True),
    ):
        yield


def _refuse_write(given: str, use: FileUse) -> None:
    if is_own_write(given, use):
        raise StepWriteError(os.path.abspath(given))


def is_own_write(given: str, use: FileUse) -> bool:
    """Return whether the script's own code is about to change a file, except a cache."""
    if use not in _WRITING_USES or is_ignored(path := os.path.abspath(given)):
        return False
    modules = list(map(module_name, call_stack()))
    # Many readers of libraries open their files for writing too.
    callers = (one for one in modules if one.partition(".")[0] not in _OPENING_PACKAGES)
    if use is FileUse.OPEN_WRITABLE and not is_own_module(next(callers, None)):
        return False
    if not any(map(is_own_module, modules)) or "importlib._bootstrap" in modules:
        return False
    caches = cache_directories([os.getcwd()]).managed
    return not any(is_within(os.path.realpath(path), one) for one in caches)
