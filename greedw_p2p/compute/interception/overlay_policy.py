"""The policy that applies an overlay to a process's file functions, imports and subprocesses."""

import atexit
import glob
import os
import posix
import shutil
import stat
import sys
import tempfile
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.interception.functions import ALL_FUNCTIONS
from greedw_p2p.compute.interception.memory_maps import wrap_memmap
from greedw_p2p.compute.interception.overlay import Overlay, RealChanges, RestartOverlay
from greedw_p2p.compute.interception.policy import (
    FilePolicy,
    Operand,
    PathArgument,
    PolicyStage,
    Use,
)

# ruff: noqa: ANN401


def member_rules(projects: Sequence[str], writable: Iterable[str]) -> dict[str, RealChanges]:
    """Return an overlay's rules for a copy of a script, whose original is in ``projects``."""
    caches = cache_directories(projects)
    return {
        **dict.fromkeys(projects, RealChanges.NONE),
        **dict.fromkeys(filter(os.path.isdir, caches.named), RealChanges.ADDITIONS),
        **dict.fromkeys(filter(os.path.isdir, caches.managed), RealChanges.ALL),
        **dict.fromkeys(writable, RealChanges.ALL),
    }


def activate(overlay: Overlay) -> None:
    """Make this process, and those that multiprocessing starts, see an overlay."""
    _deactivate()
    interceptor.add(_OverlayPolicy(overlay))
    after_import("numpy", partial(wrap_memmap, _active_overlay))
    for package in ("multiprocessing", "multiprocess"):
        after_import(f"{package}.spawn", _wrap_spawn)


@contextmanager
def temporary_overlay(directory: Path, projects: Sequence[str]) -> Generator[None]:
    """Discard the block's changes outside a directory, unless an overlay is already active."""
    if _active_overlay():
        yield
        return
    private = tempfile.mkdtemp(prefix="greedw-")
    atexit.register(shutil.rmtree, private, ignore_errors=True)  # the script still uses it
    activate(
        Overlay(f"{private}/overlay", member_rules(projects, [private, str(directory), "/dev"]))
    )
    try:
        with patches.replace(tempfile, "tempdir", private):
            yield
    finally:
        _deactivate()


def leave_unless_files_changed() -> bool:
    """Use the real files again if this process has only created directories; return if it does."""
    with suppress(OSError):
        if (overlay := _active_overlay()) and overlay.apply_directories():
            _deactivate()
    return _active_overlay() is None


def end_restart() -> list[str]:
    """End a restart's overlay in all processes, and return the files that it has kept."""
    if not isinstance(overlay := _active_overlay(), RestartOverlay):
        return []
    kept = overlay.end()
    overlay.redirect_open_files()
    return kept


def _active_overlay() -> Overlay | None:
    for policy in interceptor.policies():
        if isinstance(policy, _OverlayPolicy) and policy.is_active():
            return policy.overlay
    return None


def _deactivate() -> None:
    for policy in interceptor.policies():
        if isinstance(policy, _OverlayPolicy):
            interceptor.remove(policy)


@cache
def _wrap_spawn(module: Any) -> None:
    prepare = module.get_preparation_data

    def with_policies(name: str) -> object:
        # In a restart, each Python process activates the overlay by itself.
        if (overlay := _active_overlay()) is None or isinstance(overlay, RestartOverlay):
            return prepare(name)
        # These policies add themselves to the process that unpickles them.
        stages = PolicyStage.RELOCATION, PolicyStage.OVERLAY
        inherited = [one for one in reversed(interceptor.policies()) if one.stage in stages]
        return prepare(name) | {"greedw_policies": inherited}

    patches.replace(module, "get_preparation_data", with_policies)


class _OverlayPolicy(FilePolicy):
    stage = PolicyStage.OVERLAY
    functions = ALL_FUNCTIONS

    def __init__(self, overlay: Overlay) -> None:
        self.overlay: Final = overlay
        self._directories: dict[tuple[int, int], str] = {}
        """The path of each directory that has been opened, by device and inode."""

    def __reduce__(self) -> tuple[Any, ...]:
        return activate, (self.overlay,)

    def is_active(self) -> bool:
        """Return whether the overlay applies, and release one that another process has ended."""
        if isinstance(self.overlay, RestartOverlay) and self.overlay.has_ended:
            self.overlay.redirect_open_files()
            return False
        return True

    def applies_to(self, function: str) -> bool:
        del function
        return self.is_active()

    def locate(self, argument: PathArgument) -> str:
        overlay = self.overlay
        if argument.use is Use.NAME or not (path := self._path(argument)):
            return argument.path
        if argument.use is Use.READ and argument.function != "os.open":
            location = overlay.to_read_all(path)
        elif argument.flags is not None:
            location = overlay.to_open(path, argument.flags)
        elif argument.use in {Use.TEST, Use.LIST}:
            location = overlay.to_read(path, follows=argument.follows)
        elif argument.function not in {"os.link", "os.symlink"}:
            location = overlay.to_change(overlay.resolve(path, follows=argument.follows))
        elif argument.use is Use.MOVE:
            # A hard link to a protected file would let the script write to it.
            source = self._entry(argument)
            location = overlay.to_change(source) if overlay.protects(source) else path
        else:
            kind = stat.S_IFREG if argument.function == "os.link" else stat.S_IFLNK
            location = overlay.to_create(self._entry(argument), kind)
        return argument.path if location == path else location

    def protects(self, path: str) -> bool:
        return self.overlay.protects(self.overlay.resolve(path))

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:
        first, function = arguments[0], arguments[0].function
        if function == "os.open":
            return self._open(proceed, first)
        if first.use is Use.LIST:
            return self._list(proceed, first)
        is_move = function in {"os.rename", "os.replace"}
        if not (is_move or first.use is Use.REMOVE or function == "os.mkdir"):
            return super().call(proceed, *arguments)
        entries = [self._entry(argument) for argument in arguments]
        if not all(entries):
            return proceed(*arguments)
        if is_move:
            self.overlay.rename(entries[0], entries[1])
        elif first.use is Use.REMOVE:
            self.overlay.remove(entries[0], is_directory=function == "os.rmdir")
        else:
            self.overlay.make_directory(entries[0], lambda path: proceed(first.at(path)))
        return None

    def _path(self, argument: PathArgument) -> str:
        """Return a path that needs no ``dir_fd``, or an empty one if that directory is unknown."""
        if argument.dir_fd is None or os.path.isabs(argument.path):
            return argument.path
        status = posix.fstat(argument.dir_fd)
        directory = self._directories.get((status.st_dev, status.st_ino), "")
        return directory and os.path.join(directory, argument.path)

    def _entry(self, argument: PathArgument) -> str:
        path = self._path(argument)
        return path and self.overlay.resolve(path, follows=False)

    def _open(self, proceed: Callable[..., int], argument: PathArgument) -> int:
        overlay, location = self.overlay, self.locate(argument)
        descriptor = proceed(argument.at(location))
        status = posix.fstat(descriptor)
        if stat.S_ISDIR(status.st_mode) and (path := self._path(argument)):
            self._directories[status.st_dev, status.st_ino] = overlay.resolve(path)
        elif isinstance(overlay, RestartOverlay) and (argument.flags or 0) & os.O_ACCMODE:
            overlay.record_descriptor(descriptor, location)
        return descriptor

    def _list(self, proceed: Callable[..., Any], argument: PathArgument) -> Any:
        if self.overlay.is_used and (path := self._path(argument)):
            if (entries := self.overlay.entries(self.overlay.resolve(path))) is not None:
                return entries
            if argument.dir_fd is None:
                return super().call(proceed, argument)
        return proceed(argument)

    def find_spec(self, name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        """Find a module that the script has written, if there is no real one."""
        if not self.overlay.is_used:
            return None
        if spec := interceptor.find_real_spec(name, path):
            return spec
        resolved = (self.overlay.resolve(str(one)) for one in (sys.path if path is None else path))
        private = map(self.overlay.private_path, resolved)
        spec = PathFinder.find_spec(name, [one for one in private if posix.access(one, os.F_OK)])
        return spec if spec and spec.origin else None  # a directory alone may only hold outputs

    def locate_operand(self, operand: Operand) -> str | None:
        if operand.is_fragment:
            return None
        given = os.path.join(operand.directory, operand.word)
        if operand.use is Use.REMOVE:
            return self._remove_operand(given, operand)
        if operand.use is Use.MOVE:
            return self._move_operand(given, operand.target)
        if self.overlay.protects(path := self.overlay.resolve(given)):
            with suppress(OSError):
                if operand.use is Use.READ:
                    return self._read_operand(path, operand.word)
                return self._written_operand(path, operand.use)
        else:
            self.overlay.record_addition(path)
        return None

    def _written_operand(self, path: str, use: Use) -> str:
        os.makedirs(os.path.dirname(path), exist_ok=True)  # as for mkdir -p
        if use is Use.MAKE_DIRECTORY:
            with suppress(FileExistsError):
                return self.overlay.to_create(path, stat.S_IFDIR)
        flags = os.O_TRUNC if use is Use.REPLACE else os.O_APPEND
        return self.overlay.to_open(path, os.O_CREAT | flags)

    def _read_operand(self, path: str, word: str) -> str | None:
        """Locate a word that may name an input, a new output, or no file at all."""
        overlay = self.overlay
        if glob.has_magic(word):
            return None
        if overlay.location(path) != path:
            return overlay.location(path)
        if overlay.is_directory(path):
            entries = overlay.entries(path)
            is_output = entries is not None and not any(e.path.startswith(path) for e in entries)
        else:
            is_absolute = os.path.isabs(word) and os.path.dirname(path) != os.sep
            is_output = is_absolute and not overlay.exists(path)
        return overlay.to_change(path) if is_output else None

    def _remove_operand(self, given: str, operand: Operand) -> str | None:
        """Remove protected files in the overlay, and return a file for ``rm`` to remove instead."""
        pattern = self.overlay.resolve(given, follows=given.endswith(os.sep))
        paths = glob.glob(pattern) if operand.is_pattern else [pattern]
        paths = [self.overlay.resolve(one, follows=False) for one in paths]
        if paths and not any(map(self.overlay.protects, paths)):
            return None
        for path in filter(self.overlay.exists, paths):
            self.overlay.remove_tree(path)
        descriptor, placeholder = tempfile.mkstemp()
        os.close(descriptor)
        return placeholder

    def _move_operand(self, old: str, new: str) -> str | None:
        overlay = self.overlay
        source, target = overlay.resolve(old, follows=False), overlay.resolve(new)
        if not (overlay.protects(source) or overlay.protects(target)):
            return None
        if overlay.is_directory(target):
            target = os.path.join(target, os.path.basename(source))
        with suppress(OSError):
            overlay.rename(source, target)
            return target
        return None
