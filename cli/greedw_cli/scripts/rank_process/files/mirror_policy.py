"""The policy that passes each path of a rank's process to its mirror, or to rank 0's journal."""

import errno
import os
import posix
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_file_location
from typing import Any, Final

from greedw_cli.scripts.rank_files.process_records import Location
from greedw_cli.scripts.rank_process.files.disk_client import DiskClient
from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.compute.interception.functions import ALL_FUNCTIONS, IMPORT
from greedw_p2p.compute.interception.listings import name_of
from greedw_p2p.compute.interception.policy import (
    FilePolicy,
    Operand,
    PathArgument,
    PolicyStage,
    Use,
)
from greedw_p2p.compute.shipping.file_access import is_library_path
from greedw_p2p.compute.shipping.file_layout import is_within

# ruff: noqa: ANN401

_EXCLUSIVE: Final = (Use.CREATE, Use.MAKE_DIRECTORY)


class MirrorPolicy(FilePolicy):
    """Applies the shared disk. ``modules`` has the file of each installed module that was sent."""

    stage = PolicyStage.MIRROR
    functions = ALL_FUNCTIONS

    def __init__(self, disk: DiskClient, modules: Mapping[str, bytes]) -> None:
        self._disk, self._modules = disk, modules

    def locate(self, argument: PathArgument) -> str:
        """Fetch a path as far as its use needs, and return its place."""
        path, use = argument.path, argument.use
        if use is Use.NAME:
            return path
        if use is Use.READ and argument.function != "os.open" and os.path.isdir(path):
            use = Use.READ_ALL
        elif use is Use.CREATE:  # native code must create the file itself
            use = Use.UPDATE
        location = self._find(path, use, argument.dir_fd, follows=argument.follows)
        found = os.fsdecode(location.path)
        # shutil.rmtree opens each directory, and reads no file.
        if location.suspects and _reads(argument) and not _opens_directory(argument, found):
            self._disk.check_read(location.suspects)
        elif use in {Use.TEST, Use.UPDATE, Use.APPEND}:
            self._disk.check_removals(location.suspects, use)
        return found + os.sep * path.endswith(os.sep) if found else path

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:
        """Answer listings without fetching their files, and move files between file systems."""
        first = arguments[0]
        if first.function in {"os.rename", "os.replace"}:
            return self._rename(proceed, *arguments)
        if first.function in {"os.open", "os.mkdir"} and first.use in _EXCLUSIVE:
            return self._create(proceed, first)
        if first.function in {"os.link", "os.symlink"}:
            return self._link(proceed, *arguments)
        if first.function == "os.rmdir":
            self._remove_unlisted(_absolute(first.path, first.dir_fd))
        try:
            if first.use is Use.LIST:
                return self._list(proceed, first)
            result = super().call(proceed, *arguments)
        except FileNotFoundError as error:
            path = _absolute(first.path, first.dir_fd)
            if first.use <= Use.READ and error.strerror and (text := self._disk.local_remedy(path)):
                error.strerror = f"{error.strerror} ({text})"
            raise
        if first.function == "os.readlink" and isinstance(result, str):
            return self._disk.link_target(_absolute(first.path, first.dir_fd), result)
        return result

    def _list(self, proceed: Callable[..., Any], argument: PathArgument) -> Any:
        location = self._find(argument.path, Use.LIST, argument.dir_fd)
        self._disk.check_removals(location.suspects, Use.LIST)
        directory = os.fsdecode(location.path)
        if location.names is not None:
            links = set(location.links)
            return [
                _Entry(directory, os.fsdecode(name), is_directory=kind, is_link=name in links)
                for name, kind in location.names.items()
            ]
        entries = proceed(argument.at(directory or argument.path))
        if not (path := _absolute(argument.path, argument.dir_fd)):
            return entries
        named = {os.fsdecode(name_of(one)): one for one in entries}
        unlisted = self._disk.unlisted_names(path, named)
        return [one for name, one in named.items() if name not in unlisted]

    def _remove_unlisted(self, directory: str) -> None:
        """Empty a directory that only has files that its listing omits."""
        with suppress(OSError):  # rmdir reports it
            names = posix.listdir(directory)
            if self._disk.unlisted_names(directory, names).issuperset(names):
                for name in names:
                    posix.unlink(f"{directory}/{name}")

    def _create(self, proceed: Callable[..., Any], argument: PathArgument) -> Any:
        """Create an entry exclusively, which scripts use as a lock."""
        path, result = _absolute(argument.path, argument.dir_fd), None
        if not path or not self._disk.is_shared(path):
            return proceed(argument)
        try:
            location = self._find(argument.path, argument.use, argument.dir_fd, follows=False)
            found = os.fsdecode(location.path) or argument.path
            if not location.is_created:
                result = proceed(argument.at(found))
            elif argument.flags is not None:
                result = posix.open(found, argument.flags & ~os.O_EXCL)
        except FileExistsError:
            if argument.use is Use.CREATE:
                self._disk.on_attempt(is_acquired=False)
            raise
        self._disk.on_attempt(is_acquired=True)
        return result

    def _link(self, proceed: Callable[..., None], old: PathArgument, new: PathArgument) -> None:
        """Create a link. That is exclusive too, so scripts use it as a lock."""
        is_hard = old.function == "os.link"
        source = self.locate(old._replace(follows=True))
        link = _absolute(source, old.dir_fd) if is_hard else source
        try:
            location = self._find(
                new.path, new.use, new.dir_fd, follows=False, link=link, is_hard=is_hard
            )
            if not location.is_created:
                proceed(old.at(source), new.at(os.fsdecode(location.path) or new.path))
        except FileExistsError:
            self._disk.on_attempt(is_acquired=False)
            raise
        if self._disk.is_shared(_absolute(new.path, new.dir_fd)):
            self._disk.on_attempt(is_acquired=True)

    def _rename(self, proceed: Callable[..., None], old: PathArgument, new: PathArgument) -> None:
        location = self._find(old.path, old.use, old.dir_fd, follows=False)
        source = os.fsdecode(location.path) or old.path
        if location.path:  # a mirror delivers a renamed file as a new one
            self._disk.check_read(location.suspects)
        is_replaced = posix.access(source, os.F_OK, dir_fd=old.dir_fd, follow_symlinks=False)
        target = self.locate(new._replace(use=Use.REPLACE) if is_replaced else new)
        if is_replaced:
            self._disk.before_rename(_absolute(source, old.dir_fd), _absolute(target, new.dir_fd))
        try:
            proceed(old.at(source), new.at(target))
        except OSError as error:
            # On the user's machine, both paths may be on one file system.
            if error.errno != errno.EXDEV or (source, target) == (old.path, new.path):
                raise
            if os.path.isdir(source):
                shutil.copytree(source, target, dirs_exist_ok=True)
                shutil.rmtree(source)
            else:
                shutil.copy(source, target)
                os.unlink(source)
        if location.suspects:
            self._disk.on_rename(*(_absolute(one.path, one.dir_fd) for one in (old, new)))

    def locate_operand(self, operand: Operand) -> str | None:
        """Fetch every fragment of a command that names a shared path."""
        path = os.path.join(operand.directory, operand.word)
        with suppress(OSError):
            if not operand.is_fragment:
                suspects = self._find(path, Use.IMPORT).suspects if operand.use is Use.READ else ()
                self._disk.check_read(suspects if suspects and os.path.isfile(path) else ())
                return None
            found = os.fsdecode(self._find(path, Use.IMPORT).path)
            if found and os.path.isdir(found) and not is_within(os.getcwd(), found):
                self._find(found, Use.READ_ALL)
            elif found and operand.use >= Use.UPDATE:
                self._find(found, operand.use)
            return found or None
        return None

    def find_spec(self, name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        """Fetch a module before it is imported."""
        if name in self._modules:
            return spec_from_file_location(name, os.fsdecode(self._modules[name]))
        stem, given = name.rpartition(".")[2], sys.path if path is None else path
        given = [entry or os.curdir for entry in given if type(entry) is str]
        entries = list(given)
        for index, entry in enumerate(given):
            if is_library_path(f"{entry}/"):
                continue
            # The tests of rank 0 share the modules of a directory that the script has added.
            directory = entries[index] = self.locate(PathArgument(entry, Use.TEST, IMPORT))
            package = f"{directory}/{stem}"
            for file in (f"{package}.py", *[f"{package}/__init__.py"] * os.path.isdir(package)):
                if os.path.exists(file) and self._find(file, Use.IMPORT).path:
                    sys.path_importer_cache.pop(directory, None)
        return None if entries == given else PathFinder.find_spec(name, entries)

    def _find(self, given: str, use: Use, dir_fd: int | None = None, **options: Any) -> Location:
        path = _absolute(given, dir_fd)
        location = self._disk.locate(path, use, **options) if path else Location()
        if location.errno:
            raise OSError(location.errno, os.fsdecode(location.problem), given)
        return location


def _absolute(path: str, dir_fd: int | None) -> str:
    """Return a normalized path, or an empty one if the function must fail or use no file."""
    try:
        if not path.startswith(os.sep):
            base = os.getcwd() if dir_fd is None else posix.readlink(descriptor_path(dir_fd))
            path = f"{base}/{path}"
    except OSError:
        return ""
    if not path.startswith(os.sep) or "\0" in path or len(os.fsencode(path)) >= 4096:
        return ""
    return os.path.normpath(os.sep + path.lstrip(os.sep))


def _reads(argument: PathArgument) -> bool:
    """Return whether a function can get a file's earlier content."""
    if argument.use in {Use.UPDATE, Use.APPEND} and argument.flags is not None:
        return argument.flags & os.O_ACCMODE != os.O_WRONLY
    return argument.use in {Use.READ, Use.READ_ALL}


def _opens_directory(argument: PathArgument, found: str) -> bool:
    path = found or argument.path
    return argument.function == "os.open" and posix.access(
        f"{path}/", os.F_OK, dir_fd=argument.dir_fd
    )


class _Entry:
    """An ``os.DirEntry`` for a file that may not have been fetched."""

    def __init__(self, directory: str, name: str, *, is_directory: bool, is_link: bool) -> None:
        self.name, self.path = name, f"{directory}/{name}"
        self._is_directory, self._is_link = is_directory, is_link

    def __fspath__(self) -> str:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        if self._is_link:
            return follow_symlinks and os.path.isdir(self.path)
        return self._is_directory

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        if self._is_link:
            return follow_symlinks and os.path.isfile(self.path)
        return not self._is_directory

    def is_symlink(self) -> bool:
        return self._is_link

    def is_junction(self) -> bool:
        return False

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino
