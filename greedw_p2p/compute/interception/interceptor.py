"""Wraps each function that a policy needs once, and passes its calls through the policies.

Any thread may call the functions. Only one at a time may add or remove policies. A wrapper that
other code still holds after the removal calls the original function.
"""

import builtins
import glob
import os
import pkgutil
import posix
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial, reduce, update_wrapper, wraps
from importlib.machinery import ModuleSpec, PathFinder
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.interception.commands import rewrite_command
from greedw_p2p.compute.interception.functions import (
    IMPORT,
    TABLE,
    FileFunction,
    argument_at,
    path_argument,
)
from greedw_p2p.compute.interception.libraries import NativeCall
from greedw_p2p.compute.interception.listings import as_listing
from greedw_p2p.compute.interception.policy import FilePolicy, PathArgument, PolicyStage, Use

# ruff: noqa: ANN401

_FUNCTIONS: Final = {function.name: function for function in TABLE}

_policies: Final[list[FilePolicy]] = []
_patches: Final[dict[tuple[object, FileFunction], patches.AttributePatch]] = {}
"""The patch of each wrapped function, by its module or class."""


def policies() -> tuple[FilePolicy, ...]:
    """Return this process's policies, in the order in which they get a call."""
    return tuple(_policies)


def add(policy: FilePolicy) -> None:
    """Apply a policy to this process. Idempotent."""
    if policy in _policies:
        return
    _policies[:] = sorted([*_policies, policy], key=lambda one: one.stage)
    for module in dict.fromkeys(one.module for one in TABLE if one.name in policy.functions):
        after_import(module, _wrapping_callback(module))
    finders: list[Any] = sys.meta_path
    if IMPORT in policy.functions and _Finder not in finders:
        finders.insert(finders.index(PathFinder), _Finder)
    if policy.functions and policy.stage is not PolicyStage.RECORDING:  # watchers change frequently
        _replace_imported()


def remove(policy: FilePolicy) -> None:
    """Remove a policy, and restore the functions that no other one needs. Idempotent."""
    _policies[:] = [one for one in _policies if one is not policy]
    for (owner, function), patch in tuple(_patches.items()):
        # If other code has wrapped the wrapper, it stays in place for later policies.
        if not _is_needed(function.name) and patch.is_outermost:
            patch.restore()
            del _patches[owner, function]
    finders: list[Any] = sys.meta_path
    if not _is_needed(IMPORT) and _Finder in finders:
        finders.remove(_Finder)


def call_after(stage: PolicyStage, original: Callable[..., Any], *args: object) -> Any:
    """Call a function of ``posix`` through the policies of the later stages only."""
    function = _FUNCTIONS[f"os.{original.__name__}"]
    later = [policy for policy in _policies_for(function.name) if policy.stage > stage]
    return _call(later, function, original, list(args), {})


def find_real_spec(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Return the spec that an import finds if no policy returns one."""
    finders: list[Any] = sys.meta_path
    for finder in finders[finders.index(_Finder if _Finder in finders else PathFinder) :]:
        spec: ModuleSpec | None = None
        if finder is not _Finder and hasattr(finder, "find_spec"):
            spec = finder.find_spec(name, path, None)
        if spec is not None:
            return spec
    return None


def _is_needed(function: str) -> bool:
    return any(function in policy.functions for policy in _policies)


def _policies_for(function: str) -> list[FilePolicy]:
    return [policy for policy in tuple(_policies) if policy.applies_to(function)]


class _Finder:
    """The policies' entry in ``sys.meta_path``."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, _target: object = None
    ) -> ModuleSpec | None:
        specs = (policy.find_spec(name, path) for policy in _policies_for(IMPORT))
        return next(filter(None, specs), None)


@cache
def _wrapping_callback(name: str) -> Callable[[ModuleType], None]:
    """Return the same object for a module each time, so that it is registered only once."""
    return partial(_wrap_module, name)


def _wrap_module(name: str, module: ModuleType) -> None:
    for function in TABLE:
        if function.module == name and _is_needed(function.name):
            *owners, attribute = function.attribute.split(".")
            with suppress(AttributeError, TypeError):  # another release of the library
                _wrap(function, reduce(getattr, owners, module), attribute)
            if name == "io":
                _wrap(function, builtins, attribute)


def _wrap(function: FileFunction, owner: object, attribute: str) -> None:
    if (owner, function) not in _patches:
        current: Any = getattr(owner, attribute)
        if current.__hash__ is None:  # a method of a pybind11 class
            current = current.__func__
        _patches[owner, function] = patches.replace(owner, attribute, _wrapper(function, current))


@cache
def _wrapper(function: FileFunction, original: Callable[..., Any]) -> Callable[..., Any]:
    if function.is_builtin:
        return _BuiltinWrapper(function, original)
    if isinstance(original, type):
        return _ClassWrapper(function, original)

    @wraps(original, updated=())
    def call(*args: Any, **options: Any) -> Any:
        return _call(_policies_for(function.name), function, original, list(args), options)

    return call


class _ClassWrapper:
    """Replaces a native class, whose constructor cannot be replaced. Instances keep their class."""

    def __init__(self, function: FileFunction, original: type) -> None:
        self._function, self.__wrapped__ = function, original

    def __call__(self, *args: Any, **options: Any) -> Any:
        function = self._function
        return _call(_policies_for(function.name), function, self.__wrapped__, list(args), options)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(instance, self.__wrapped__)

    def __subclasscheck__(self, subclass: type) -> bool:
        return issubclass(subclass, self.__wrapped__)

    def __mro_entries__(self, _bases: object) -> tuple[type]:
        return (self.__wrapped__,)

    def __or__(self, other: Any) -> Any:
        return self.__wrapped__ | other

    def __ror__(self, other: Any) -> Any:
        return other | self.__wrapped__

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._function.name,)


class _Chain(NamedTuple):
    """The policies of an adapter's call."""

    policies: Sequence[FilePolicy]
    function: str

    def __call__(self, path: str, use: Use, flags: int | None = None) -> str:
        proceed: Callable[..., str] = attrgetter("path")
        for policy in reversed(self.policies):
            proceed = partial(policy.call, proceed)
        return proceed(PathArgument(path, use, self.function, flags))

    def protects(self, path: str) -> bool:
        return any(policy.protects(path) for policy in self.policies)


class _BuiltinWrapper:
    """Replaces a built-in function. Like that, it can be pickled and never becomes a method."""

    def __init__(self, function: FileFunction, original: Callable[..., Any]) -> None:
        update_wrapper(self, original, updated=())
        self.__module__, self._function, self._original = function.module, function, original
        # shutil checks these sets for the features that a function supports.
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in supported:
                supported.add(self)

    def __call__(self, *args: Any, **options: Any) -> Any:
        function = self._function
        try:
            return _call(
                _policies_for(function.name), function, self._original, list(args), options
            )
        except OSError as error:
            error.__traceback__ = None  # the traceback ends in the script, as without the wrapper
            raise

    def __reduce__(self) -> str | tuple[Any, ...]:
        name = self._function.name
        is_installed = pkgutil.resolve_name(name) is self
        return self._function.attribute if is_installed else (pkgutil.resolve_name, (name,))


def _replace_imported() -> None:
    """Replace wrapped functions that modules have bound, as in ``from os import stat``."""
    patches.rebind_imports(*_patches.values())
    by_original = {id(patch.original): patch for patch in _patches.values()}
    globber = getattr(glob, "_StringGlobber", object)  # Python 3.13's pathlib uses it
    for name in vars(globber):
        if patch := by_original.get(id(getattr(globber, name, None))):
            patch.imports.append(patches.replace(globber, name, patch.replacement))
    # A named temporary file is deleted through a default argument that holds os.unlink.
    if unlink := by_original.get(id(posix.unlink)):
        for method in vars(getattr(tempfile, "_TemporaryFileCloser", object)).values():
            defaults: tuple[object, ...] = getattr(method, "__defaults__", None) or ()
            if posix.unlink in defaults:
                wrapped = (unlink.replacement if one is posix.unlink else one for one in defaults)
                unlink.imports.append(patches.replace(method, "__defaults__", tuple(wrapped)))


def _call(
    chain: Sequence[FilePolicy],
    function: FileFunction,
    original: Callable[..., Any],
    args: list[Any],
    options: dict[str, Any],
) -> Any:
    """Call a function with the paths that a chain of policies gives it."""
    if chain and function.adapter:
        return function.adapter(_Chain(chain, function.name), NativeCall(original, args, options))
    if chain and not function.paths:
        _rewrite_command(chain, function, args, options)
    if not chain or not function.paths:
        return original(*args, **options)
    # The opener keeps the file object's name. A script's own opener calls os.open too.
    if function.module == "io" and len(args) < 8 and options.get("opener") is None:
        options["opener"] = _open_descriptor
    given = [
        one for path in function.paths if (one := path_argument(function, path, args, options))
    ]
    if len(given) < len(function.paths):
        return original(*args, **options)
    proceed: Callable[..., Any] = partial(_call_original, function, original, args, options, given)
    for policy in reversed(chain):
        proceed = partial(policy.call, proceed)
    result = proceed(*given)
    if given[0].use is Use.LIST and isinstance(result, list):
        return as_listing(function.name, argument_at(args, options, 0, "path"), result)  # pyright: ignore[reportUnknownArgumentType]
    return result


def _open_descriptor(path: object, flags: int) -> Any:
    chain = _policies_for("os.open")
    return _call(chain, _FUNCTIONS["os.open"], posix.open, [path, flags, 0o666], {})


def _call_original(
    function: FileFunction,
    original: Callable[..., Any],
    args: list[Any],
    options: dict[str, Any],
    given: list[PathArgument],
    *located: PathArgument,
) -> Any:
    if list(located) == given:
        return original(*args, **options)
    args, options = list(args), dict(options)
    given_paths: dict[object, object] = {}
    for parameter, old, new in zip(function.paths, given, located, strict=True):
        if new.path == old.path:
            continue
        value = argument_at(args, options, parameter.position, parameter.keyword)
        path: object = new.path
        if isinstance(value, bytes):
            path = os.fsencode(new.path)
        elif isinstance(value, Path) and not function.is_builtin:
            path = Path(new.path)
        given_paths[path] = value if isinstance(value, bytes) else old.path
        if parameter.position < len(args):
            args[parameter.position] = path
        else:
            options[parameter.keyword] = path
    try:
        result = original(*args, **options)
    except OSError as error:
        for attribute in ("filename", "filename2"):
            if (named := getattr(error, attribute)) in given_paths:
                setattr(error, attribute, given_paths[named])
        raise
    # The entries of a list get paths in the directory that the caller has named.
    return list(result) if given_paths and located[0].use is Use.LIST else result


def _rewrite_command(
    chain: Sequence[FilePolicy], function: FileFunction, args: list[Any], options: dict[str, Any]
) -> None:
    """Replace the command and the working directory in the arguments of a call."""
    position, keyword = (0, "command") if function.is_builtin else (1, "args")
    if (command := argument_at(args, options, position, keyword)) is None:
        return
    is_shell = function.is_builtin or bool(options.get("shell"))
    for policy in chain:
        if directory := os.fsdecode(options.get("cwd") or ""):
            directory = policy.locate(PathArgument(directory, Use.TEST, function.name))
            options["cwd"] = directory
        command = rewrite_command(policy, command, directory, is_shell=is_shell)
    if position < len(args):
        args[position] = command
    else:
        options[keyword] = command
