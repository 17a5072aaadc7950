"""Makes a member's copy of a job's files behave like the original, in the process that runs it.

- Directory listings have the original's order, which otherwise depends on the file system.
- On a machine without the original, absolute paths of the project lead to the copy. Those in
  arguments, variables, source and configuration are replaced as text, so they also work in native
  code. Others are redirected in Python's file functions. A file that only the original has causes
  an error there, because it must not look absent.
- Packages that the submitting machine has installed from a path or URL come from the copy.
"""

import builtins
import glob
import io
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, cached_property, update_wrapper
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Self

from greedw_p2p.program_errors import ProgramError
from greedw_p2p.shipping.file_layout import (
    ANY_ENTRY,
    ENTRY_KEY_BYTES,
    LISTING,
    METADATA_DIRECTORY,
    FileLayout,
    decoded,
    entry_key,
    is_below,
    is_within,
    replace_prefix,
)

_ONE_PATH: Final = (
    "access", "chdir", "chmod", "lstat", "mkdir", "open", "readlink", "remove", "rmdir", "stat",
    "unlink", "utime",
)  # fmt: skip
_TWO_PATHS: Final = ("link", "rename", "replace", "symlink")
_LOOKUPS: Final = ("open", "stat")
_ACCESS: Final = os.access


def _positions(keys: bytes) -> dict[bytes, int]:
    return {keys[n : n + ENTRY_KEY_BYTES]: n for n in range(0, len(keys), ENTRY_KEY_BYTES)}


class _Copy:
    """A job's directory on this machine."""

    def __init__(self, directory: Path, layout: FileLayout) -> None:
        self.directory, self.layout = directory, layout
        spellings = decoded(layout.spellings)
        self._copies = {os.path.expanduser(p): str(directory / n) for p, n in spellings.items()}
        self.lacking = layout.for_this_machine()
        lacking = decoded(self.lacking.spellings)
        self._lacking = {os.path.expanduser(path): name for path, name in lacking.items()}
        present = {name for path, name in spellings.items() if path not in lacking}
        spelled = map(os.fsdecode, layout.spelled)
        self._spelled = {name for name in spelled if not is_below(name, present)}
        self._unsent = _positions(layout.unsent)
        roots = directory, directory.resolve()
        self._roots = tuple(map(str, roots))
        self._orders = {
            str(root / os.fsdecode(name)): order
            for name, order in layout.orders.items()
            for root in roots
        }
        pairs = reversed((*spellings.items(), *decoded(layout.directories).items()))
        originals = {str(root / name): path for path, name in pairs for root in roots}
        self._originals = sorted(originals.items(), key=lambda pair: -len(pair[0]))

    def original_text(self, text: str) -> str:
        for copy, original in self._originals:
            if text == copy:
                return original
            if copy in text:
                text = text.replace(copy + os.sep, os.path.join(original, ""))
        return text

    def locate(self, given: Any) -> Any:  # noqa: ANN401
        """Return the path that a file function must use instead of its argument."""
        if not self._copies or (
            not hasattr(given, "__fspath__") and type(given) not in {str, bytes}
        ):
            return given
        path = os.path.normpath(os.fsdecode(given))
        copy = replace_prefix(path, self._copies)
        if copy is None or any(is_within(path, root) for root in self._roots):
            return given
        if replace_prefix(path, self._lacking) is None:
            # The user may edit the original during the job.
            is_moved = _exists(copy) and not _exists(copy + os.sep)
        else:
            is_moved = _exists(copy) or (_exists(os.path.dirname(copy)) and not _exists(path))
        if not is_moved:
            return given
        return os.fsencode(copy) if isinstance(given, bytes) else copy

    def check_sent(self, given: Any, *, is_listed: bool = False) -> None:  # noqa: ANN401
        """Raise ProgramError if a missing path, or a listing, may be different in the original."""
        if not self._unsent or given is None or isinstance(given, int):
            return
        path = os.path.normpath(os.fsdecode(given))
        name = replace_prefix(path, dict.fromkeys(self._roots, os.curdir))
        if name is None and _exists(path) and self.locate(given) is given:
            return  # this machine has a directory of its own there
        if name is not None and not is_below(name, self._spelled):
            return
        if (name := name or replace_prefix(path, self._lacking)) is None:
            return
        missing = [
            one
            for one in (Path(name), *Path(name).parents)
            if not _exists(f"{self.directory}/{one}")
        ]
        keys = [key for one in missing for key in (str(one), f"{one.parent}{ANY_ENTRY}")]
        if any(entry_key(key) in self._unsent for key in [*keys, *[name + LISTING] * is_listed]):
            original = self.layout.path_of(name)
            raise ProgramError(
                f"the script looks for {original}, which has not been sent to this machine",
                hint="send it or its directory with --with, or put it at that path on every member",
            )

    def sort_key(self, listed: Any) -> Callable[[Any], tuple[int, Any]] | None:  # noqa: ANN401
        """Return the sort key for the entries of a directory, if its original order is known."""
        if isinstance(listed, int):
            order = self._orders_by_inode.get(_inode(listed))
        else:
            path = os.path.abspath(os.fsdecode(listed or os.curdir))
            order = self._orders.get(path) or self._orders.get(os.path.realpath(path))
            order = order or self._orders.get(replace_prefix(path, self._copies) or "")
        if order is None:
            return None
        ranks = _positions(order)
        return lambda entry: (ranks.get(entry_key(entry), len(order)), entry)

    @cached_property
    def _orders_by_inode(self) -> dict[tuple[int, int], bytes]:
        return {_inode(path): order for path, order in self._orders.items() if _exists(path)}

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        """Return the spec of an installed module that was sent; see ``sys.meta_path``."""
        if name not in self.layout.modules:
            return None
        path = self.directory / os.fsdecode(self.layout.modules[name])
        return spec_from_file_location(name, path)


_current: Final = [_Copy(Path(os.sep), FileLayout())]


def install(directory: Path) -> None:
    """Apply the layout of a job's directory to this process, in place of any earlier one.

    Raises:
        ProgramError: the layout is damaged.
    """
    finders: Any = sys.meta_path
    with suppress(ValueError):
        finders.remove(_current[0])
    layout = FileLayout.read(directory)
    _current[0] = _Copy(Path(os.sep), FileLayout())  # the next line must see the real files
    _current[0] = _Copy(directory.absolute(), layout)
    if layout.orders or layout.spellings:
        _wrap_listings()
    if layout.spellings:
        _wrap_file_functions()
    if layout.modules:
        finders.insert(finders.index(PathFinder), _current[0])
    added = (
        directory / name for name in (*map(os.fsdecode, layout.import_path), METADATA_DIRECTORY)
    )
    sys.path.extend(str(path) for path in added if path.is_dir())


def job_directory() -> Path:
    """Return the directory of the last ``install``."""
    return _current[0].directory


def has_packages() -> bool:
    """Return whether the copy has packages that replace or extend this machine's."""
    return bool(_current[0].layout.import_path)


def translate(text: str) -> str:
    """Replace the project's original paths in an argument or a variable by those of the copy."""
    return _current[0].lacking.translate(text, _current[0].directory)


def copy_of(path: str) -> str:
    """Return the copy of an original file or directory, or the same path if it was not sent."""
    directory, name = _current[0].directory, _current[0].layout.name_of(path)
    return str(directory / name) if name and _exists(str(directory / name)) else path


def original_text(text: str) -> str:
    """Replace the copy's paths in a text by the original ones, which are equal on all members."""
    return _current[0].original_text(text)


class _FileFunction:
    """Replaces a built-in function. Like that, it can be pickled and never becomes a method."""

    def __init__(self, function: Callable[..., Any], paths: int = 1) -> None:
        update_wrapper(self, function)
        self._function, self._paths = function, paths

    def __call__(self, *args: object, **options: object) -> Any:  # noqa: ANN401
        locate = _current[0].locate
        options |= {n: locate(options[n]) for n in ("file", "path", "src", "dst") if n in options}
        is_lookup = self._function.__name__ in _LOOKUPS
        given = args[0] if args else options.get("file", options.get("path"))
        try:
            result = self._function(
                *map(locate, args[: self._paths]), *args[self._paths :], **options
            )
        except FileNotFoundError:
            if is_lookup:
                _current[0].check_sent(given)
            raise
        if result is False:  # from os.access
            _current[0].check_sent(given)
        return result

    def __reduce__(self) -> str:
        return self._function.__name__


class ListedEntry:
    """An entry of another directory, with its path in the directory that the script has listed."""

    def __init__(self, entry: os.DirEntry[Any], directory: Any) -> None:  # noqa: ANN401
        self._entry = entry
        self.name = os.fsencode(entry.name) if isinstance(directory, bytes) else entry.name
        self.path: str | bytes = os.path.join(directory, self.name)

    def __fspath__(self) -> object:
        return self.path

    def __getattr__(self, name: str) -> object:
        return getattr(self._entry, name)


class ListedEntries:
    """The result of ``os.scandir`` for a list of entries."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries: Iterator[os.DirEntry[Any]] = iter(entries)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration."""
        self._entries = iter(())


@cache
def _wrap_listings() -> None:
    plain: dict[str, Any] = {"listdir": os.listdir, "scandir": os.scandir}

    def listdir(path: object = None) -> object:
        _current[0].check_sent(path, is_listed=True)
        entries = plain["listdir"](path := _current[0].locate(path))
        key = _current[0].sort_key(path)
        return entries if key is None else sorted(entries, key=key)

    def scandir(path: object = None) -> object:
        _current[0].check_sent(path, is_listed=True)
        entries = plain["scandir"](located := _current[0].locate(path))
        key = _current[0].sort_key(located)
        if key is None and located is path:
            return entries
        with entries:
            found: list[Any] = sorted(entries, key=lambda one: key(one.name) if key else (0, ""))
        return ListedEntries(
            found if located is path else [ListedEntry(one, path) for one in found]
        )

    for function in (listdir, scandir):
        replace_function(os, _FileFunction(function, paths=0))
        # A library may have been loaded already, with ``from os import listdir``.
        name = function.__name__
        for module in tuple(sys.modules.values()):
            is_library = type(module) is ModuleType and "__file__" in vars(module)
            if is_library and vars(module).get(name) is plain[name]:
                setattr(module, name, getattr(os, name))


@cache
def _wrap_file_functions() -> None:
    for name in (*_ONE_PATH, *_TWO_PATHS):
        replace_function(os, _FileFunction(getattr(os, name), paths=1 + (name in _TWO_PATHS)))
    replace_function(io, _FileFunction(io.open))
    builtins.__dict__["open"] = io.open


def replace_function(module: ModuleType, wrapper: Any) -> None:  # noqa: ANN401
    """Replace the function of ``os`` or ``io`` that has the wrapper's name."""
    name: str = wrapper.__name__
    wrapper.__module__ = module.__name__
    function = getattr(module, name)
    setattr(module, name, wrapper)
    # shutil checks these sets for the features that a function supports.
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in supported:
            supported.add(wrapper)
    globber = getattr(glob, "_StringGlobber", None)  # Python 3.13's pathlib binds the functions
    if getattr(globber, name, None) is function:
        setattr(globber, name, wrapper)


def _exists(path: str) -> bool:
    return _ACCESS(path, os.F_OK)


def _inode(path: str | int) -> tuple[int, int]:
    status = os.stat(path)
    return status.st_dev, status.st_ino
