"""A copy-on-write view of the file system, which keeps a repeated set-up from changing files.

A *private* entry stands in for the *real* one at the same path, and a marker hides a real entry
that has been removed. Both are stored in one directory, so forked and spawned processes share the
view. All other real entries show through, also those that appear later.

This module calls ``posix``, because the functions of ``os`` lead back to it.
"""

import errno
import hashlib
import io
import mmap
import os
import posix
import re
import shutil
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto
from os.path import dirname, join
from pathlib import Path
from typing import Final, Self

from greedw_p2p.disk_limit import growth_bytes, require_room

_LINKS_MAX: Final = 40
_COMPARED_BYTES: Final = 2**20
_END: Final = 8
_UNCHANGED: Final = bytes(_END)
_WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_LOCK_NAME: Final = re.compile(r"[/._-]lock\Z", re.IGNORECASE)
_LOCK_BYTES_MAX: Final = 256
"""A lock file holds at most the name of its owner."""

_PARTIAL_DOWNLOAD: Final = re.compile(r"[\da-f]{40}\.incomplete\Z")
"""The Hugging Face Hub continues such a file in native code, which would miss a private copy."""

READ_ONLY_MAP: Final = (
    "numpy.memmap has mapped this large file without a mode, which means read-only in a worker. "
    'To write to a private copy, pass mode="r+" to each numpy.memmap of the file'
)


class RealChanges(Enum):
    """The changes below a directory that reach the real files."""

    NONE = auto()
    ADDITIONS = auto()
    """Those of locks, and of the entries that the view's own processes create."""

    ALL = auto()


class Overlay:
    """A view in which every change outside some directories is private.

    ``resolve``, ``to_read``, ``to_read_all`` and ``to_open`` take any path. The other methods take
    resolved paths.
    """

    _repeats_creations = True

    def __init__(self, directory: str, rules: Mapping[str, RealChanges]) -> None:
        """``directory`` stores the view. A path follows the rule of its innermost directory."""
        self._directory = os.path.realpath(directory)
        self._files, self._markers = f"{self._directory}/files", f"{self._directory}/removed"
        self._rules = {os.path.realpath(path): rule for path, rule in rules.items()}
        self._rules[self._directory] = RealChanges.ALL
        _make_directories(self._files)
        _make_directories(self._markers)
        self.state_file: Final = f"{self._directory}/state"
        """Each process of the view has this file open."""

        with io.FileIO(self.state_file, "a+") as file:
            file.truncate(_END + 1)
            self._shared = mmap.mmap(file.fileno(), _END + 1)
            """A random version that each change replaces, and a byte that marks the end."""

        self._cached_version = _UNCHANGED
        self._parents: dict[str, tuple[str, bool]] = {}
        """Each directory's resolved path, and whether it and all its entries are real."""

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._directory, self._rules)

    @property
    def has_ended(self) -> bool:
        """Whether all processes must use the real files again."""
        return bool(self._shared[_END])

    @property
    def is_used(self) -> bool:
        """Whether the view may differ from the real files."""
        return self._shared[:_END] != _UNCHANGED

    def protects(self, path: str) -> bool:
        """Return whether a change of an entry must be private."""
        if (rule := self._rule_of(path)) is not RealChanges.ADDITIONS:
            return rule is RealChanges.NONE
        if any(self.location(one) != one for one in (path, dirname(path))):
            return True
        return may_be_result(path) and not self._is_added(path)

    def record_addition(self, path: str) -> None:
        """Take note that a process of the view may create a real entry."""
        is_new = self._rule_of(path) is RealChanges.ADDITIONS and not _mode(path)
        if is_new and not self._is_added(path):
            io.FileIO(self._addition_marker(path), "w").close()

    def _is_added(self, path: str) -> bool:
        return any(_mode(self._addition_marker(one)) for one in _with_parents(path))

    def _rule_of(self, path: str) -> RealChanges:
        rules = (self._rules[one] for one in _with_parents(path) if one in self._rules)
        return next(rules, RealChanges.NONE)

    def resolve(self, given: str, *, follows: bool = True) -> str:
        """Return the absolute path without links; ``follows`` applies to the last component."""
        path, links = os.sep, 0
        parts = self._absolute(given).rstrip(os.sep).split(os.sep)[::-1]
        while parts:
            if (part := parts.pop()) in {"", os.curdir, os.pardir}:
                path = dirname(path) if part == os.pardir else path
                continue
            path = join(path, part)
            if path in {"/dev/fd", "/dev/stdout", "/dev/stderr"}:  # their targets are not paths
                return join(path, *parts[::-1])
            if (parts or follows) and (target := _link_target(self.location(path))):
                if (links := links + 1) > _LINKS_MAX:
                    raise _error(errno.ELOOP, given)
                if _mode(self.location(path), follows=True) and target.endswith(("]", "(deleted)")):
                    return join(path, *parts[::-1])  # the kernel's link to an open file
                parts += self._absolute(join(dirname(path), target)).split(os.sep)[::-1]
                path = os.sep
        return path

    def private_path(self, path: str) -> str:
        """Return the place that a private entry would have."""
        return self._files + path

    def location(self, path: str) -> str:
        """Return the place of an entry. For a directory with both, that is the real one."""
        private = self._files + path
        mode = _mode(private)
        if (mode and not (stat.S_ISDIR(mode) and _is_directory(path))) or self._is_removed(path):
            return private
        return path

    def to_read(self, given: str, *, follows: bool = True) -> str:
        """Return the path that a reader must use, at the cost of one system call for most files."""
        if (version := self._shared[:_END]) == _UNCHANGED or not given:
            return given
        if version != self._cached_version:
            self._cached_version, self._parents = version, {}
        absolute = given if given.startswith(os.sep) else join(posix.getcwd(), given)
        parent, _, name = absolute.rpartition(os.sep)
        if (known := self._parents.get(parent)) is None:
            path = self.resolve(parent or os.sep)
            is_real = not _mode(self._files + path) and self.location(path) == path
            is_real = is_real and _identity(path) == _identity(parent or os.sep)
            known = self._parents[parent] = path, is_real
        if name not in {"", os.curdir, os.pardir}:
            location = given if known[1] else self.location(join(known[0], name))
            if not (follows and _link_target(location)):
                return location
        return self.location(self.resolve(given, follows=follows or not name))

    def to_read_all(self, given: str) -> str:
        """Return the path for native code that may search a directory, and reads its files."""
        if not self.is_used or self.entries(path := self.resolve(given)) is None:
            return self.to_read(given)
        # Neither the real directory nor the private one has all entries.
        self._link_entries(path, view := f"{self._directory}/views/{os.urandom(8).hex()}{path}")
        return view

    def _link_entries(self, path: str, view: str) -> None:
        _make_directories(view)
        for name in self._names(path):
            if self.entries(child := join(path, name)) is None:
                posix.symlink(self.location(self.resolve(child)), join(view, name))
            else:
                self._link_entries(child, join(view, name))

    def to_open(self, given: str, flags: int) -> str:
        """Return the path that ``open`` must use with some flags."""
        if not flags & _WRITING or not given:
            return self.to_read(given, follows=not flags & os.O_NOFOLLOW)
        path = self.resolve(given, follows=not flags & (os.O_NOFOLLOW | os.O_EXCL))
        mode = _mode(location := self.location(path))
        if flags & os.O_EXCL and flags & os.O_CREAT:
            return self.to_create(path, stat.S_IFREG)
        if not (mode or flags & os.O_CREAT):
            return location  # the call fails
        if stat.S_IFMT(mode) not in {0, stat.S_IFREG, stat.S_IFDIR}:
            return location  # a device or a pipe
        return self.to_change(path, keeps_content=not flags & os.O_TRUNC)

    def to_change(self, path: str, *, keeps_content: bool = True) -> str:
        """Return the place at which an entry can be created or changed."""
        if not self.protects(path):
            self.record_addition(path)
            self._note_change(only_if_used=True)  # it may become a link to a private entry
            return path
        if not self.is_directory(dirname(path)):
            raise _error(errno.ENOENT, path)
        private = self._prepare(path)
        if self.location(path) == path and _mode(path):
            self._check_copy(path, private, keeps_content=keeps_content)
            _copy(path, private, keeps_content=keeps_content)
        return private

    def forbid_changes(self, path: str) -> None:
        """Refuse later changes of a real file, because its memory map would not show them."""
        io.FileIO(self._map_marker(path), "w").close()

    def _check_copy(self, source: str, target: str, *, keeps_content: bool = True) -> None:
        """Raise OSError if a file is mapped, or its copy would pass the ``free-disk`` limit."""
        if _mode(self._map_marker(source)):
            raise OSError(errno.EBUSY, READ_ONLY_MAP, source)
        if not keeps_content or not stat.S_ISREG(_mode(source)):
            return
        try:
            require_room(Path(target), growth_bytes(0, posix.stat(source).st_size))
        except OSError as error:
            text = f"{error.strerror}. A worker copies this file unless it is opened read-only"
            raise OSError(error.errno, text, source) from None

    def to_create(self, path: str, kind: int) -> str:
        """Return the place for a new entry of a type, such as ``stat.S_IFDIR``.

        A real entry of that type is no obstacle, because the user's process has run the same code.
        """
        if not self.exists(path):
            return self.to_change(path)
        is_same = stat.S_IFMT(_mode(path)) == kind and not _mode(self._files + path)
        if not (self._repeats_creations and is_same and self.protects(path)):
            raise _error(errno.EEXIST, path)
        return self._prepare(path)

    def is_directory(self, path: str) -> bool:
        """Return whether an entry is a directory."""
        return _is_directory(self.location(path))

    def exists(self, path: str) -> bool:
        """Return whether there is an entry."""
        return bool(_mode(self.location(path)))

    def entries(self, path: str) -> list[os.DirEntry[str]] | None:
        """Return the entries of a directory, or None if it has no private or removed ones."""
        if not _is_directory(private := self._files + path) or not self.is_directory(path):
            return None
        real = posix.scandir(path) if _is_directory(path) else ()
        found = {one.name: one for one in real if not self._is_removed(one.path)}
        for one in posix.scandir(private):
            if self.location(join(path, one.name)) == one.path:
                found[one.name] = one
        return list(found.values())

    def make_directory(self, path: str, mkdir: Callable[[str], None] = posix.mkdir) -> None:
        """Create a directory, by calling ``mkdir`` with its place."""
        mkdir(self.to_create(path, stat.S_IFDIR))
        if _is_directory(path):  # its removed entries have markers of their own
            with suppress(FileNotFoundError):
                posix.unlink(self._marker(path))

    def remove(self, path: str, *, is_directory: bool) -> None:
        """Remove an entry, like ``os.rmdir`` or ``os.unlink``."""
        remove = posix.rmdir if is_directory else posix.unlink
        if not self.exists(path):
            raise _error(errno.ENOENT, path)
        if is_directory != self.is_directory(path):
            raise _error(errno.ENOTDIR if is_directory else errno.EISDIR, path)
        if is_directory and self._names(path):
            raise _error(errno.ENOTEMPTY, path)
        if self.protects(path):
            self._prepare(path)
        else:
            remove(path)
            self._note_change(only_if_used=True)
        if _mode(self._files + path):
            remove(self._files + path)
        if _mode(path):
            with io.FileIO(self._marker(path), "w") as marker:
                marker.write(os.fsencode(path))

    def remove_tree(self, path: str) -> None:
        """Remove an entry with everything below it."""
        if is_directory := self.is_directory(path):
            for name in self._names(path):
                self.remove_tree(join(path, name))
        self.remove(path, is_directory=is_directory)

    def rename(self, source: str, target: str) -> None:
        """Move an entry, like ``os.rename``. Protected files are copied."""
        if not self.exists(source):
            raise _error(errno.ENOENT, source)
        if source == target:
            return
        if target.startswith(source + os.sep):
            raise _error(errno.EINVAL, target)
        is_directory = self.is_directory(source)
        is_real = not self.protects(source) and not _mode(self._files + source)
        if is_real and not self.protects(target) and not _mode(self._files + target):
            posix.rename(source, self.to_change(target))
            return
        if self.exists(target):
            self.remove(target, is_directory=is_directory)
        if is_directory:
            self.make_directory(target)
            for name in self._names(source):
                self.rename(join(source, name), join(target, name))
        else:
            old, new = self.location(source), self.to_change(target)
            if is_real or old != source:
                with suppress(OSError):  # on another file system, it is copied
                    posix.rename(old, new)
            self._check_copy(old, new)
            _copy(old, new)
        if self.exists(source):
            self.remove(source, is_directory=is_directory)

    def apply_directories(self) -> bool:
        """Create the private directories as real ones, if the view has no other change."""
        private = list(_walk(self._files))
        if posix.listdir(self._markers) or not all(map(_is_directory, private)):
            return False
        for path in private:
            _make_directories(path.removeprefix(self._files))
        return True

    def _names(self, path: str) -> list[str]:
        entries = self.entries(path)
        return posix.listdir(path) if entries is None else [one.name for one in entries]

    def _absolute(self, given: str) -> str:
        path = given if given.startswith(os.sep) else join(posix.getcwd(), given)
        return path.removeprefix(self._files) or os.sep  # the working directory can be private

    def _prepare(self, path: str) -> str:
        _make_directories(dirname(self._files + path))
        self._note_change()
        return self._files + path

    def _note_change(self, *, only_if_used: bool = False) -> None:
        if not only_if_used or self.is_used:
            self._shared[:_END] = os.urandom(_END)

    def _marker(self, path: str) -> str:
        return f"{self._markers}/{hashlib.blake2b(os.fsencode(path), digest_size=16).hexdigest()}"

    def _map_marker(self, path: str) -> str:
        return f"{self._directory}/mapped-{os.path.basename(self._marker(path))}"

    def _addition_marker(self, path: str) -> str:
        return f"{self._directory}/added-{os.path.basename(self._marker(path))}"

    def _is_removed(self, path: str) -> bool:
        return posix.access(self._marker(path), os.F_OK)


class RestartOverlay(Overlay):
    """A view that only keeps other processes' files from being removed, replaced or truncated.

    New files and appended text are real, because the script goes on to use them. Caches therefore
    need no exception. The processes of a command share the view, until one of them calls ``end``.
    """

    _repeats_creations = False  # a search for a free name would find another run's directory

    def __init__(self, directory: str, rules: Mapping[str, RealChanges]) -> None:
        super().__init__(directory, {os.sep: RealChanges.ADDITIONS, **rules})
        self._descriptors: dict[int, str] = {}

    @classmethod
    def of_execution(cls, execution: Path) -> Self:
        """Return the view of a command's execution, whose parent is the run's directory."""
        return cls(str(execution / "overlay"), {str(execution.parent): RealChanges.ALL})

    def is_foreign(self, path: str) -> bool:
        """Return whether a real entry belongs neither to the run nor to the view's processes."""
        return self._rule_of(path) is not RealChanges.ALL and not self._is_added(path)

    def apply_replacement(self, path: str) -> None:
        """Give a real file that needs no protection its private content, if it has any."""
        if stat.S_ISREG(_mode(private := self.private_path(path))):
            shutil.copyfile(private, path)

    def to_open(self, given: str, flags: int) -> str:
        """Return the path that ``open`` must use with some flags."""
        if flags & _WRITING:
            path = self.resolve(given)
            is_real = self.protects(path) and self.location(path) == path and _mode(path)
            if is_real and not (flags & os.O_TRUNC and posix.stat(path).st_size):
                return given
        return super().to_open(given, flags)

    def record_descriptor(self, descriptor: int, location: str) -> None:
        """Remember a file that has been opened for writing."""
        if location.startswith(self._files):
            self._descriptors[descriptor] = location

    def end(self) -> list[str]:
        """Make new private entries real, and return the files that have been kept from a change."""
        changed: set[str] = set()
        for marker in _walk(self._markers):
            with io.FileIO(marker) as file:
                changed.add(os.fsdecode(file.read()))
        for private in _walk(self._files):
            if _mode(path := private.removeprefix(self._files)):
                if not starts_with(private, path) or not starts_with(path, private):
                    changed.add(path)
            elif _is_directory(dirname(path)):
                _copy(private, path)
        self._shared[_END] = 1
        return sorted(path for path in changed if stat.S_ISREG(_mode(path)))

    def redirect_open_files(self) -> None:
        """After the end, let this process's open private files append to the real ones."""
        descriptors, self._descriptors = self._descriptors, {}
        for descriptor, private in descriptors.items():
            if _is_open(descriptor, private):
                flags = os.O_RDWR | os.O_APPEND | os.O_CREAT
                real = posix.open(private.removeprefix(self._files), flags, 0o666)
                os.dup2(real, descriptor, inheritable=os.get_inheritable(descriptor))
                os.close(real)


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def _mode(path: str, *, follows: bool = False) -> int:
    """Return the type and permissions of an entry, or 0 if there is none."""
    try:
        return posix.stat(path, follow_symlinks=follows).st_mode
    except OSError:
        return 0


def _is_directory(path: str) -> bool:
    return stat.S_ISDIR(_mode(path))


def may_be_result(path: str) -> bool:
    """Return whether an entry exists, and is no lock, partial download, socket, pipe or device."""
    try:
        status = posix.lstat(path)
    except OSError:
        return False
    kind = stat.S_IFMT(status.st_mode)
    if _PARTIAL_DOWNLOAD.search(path):
        return False
    if _LOCK_NAME.search(path):
        return (
            bool(posix.listdir(path)) if kind == stat.S_IFDIR else status.st_size > _LOCK_BYTES_MAX
        )
    return kind in {stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK}


def starts_with(path: str, beginning: str) -> bool:
    """Return whether two entries are regular files, and the first begins with all of the second."""
    if not (stat.S_ISREG(_mode(path)) and stat.S_ISREG(_mode(beginning))):
        return False
    with suppress(PermissionError), io.FileIO(path) as whole, io.FileIO(beginning) as part:
        while block := part.read(_COMPARED_BYTES):
            if whole.read(len(block)) != block:
                return False
        return True
    return False


def _with_parents(path: str) -> Iterator[str]:
    yield path
    while path != dirname(path):
        path = dirname(path)
        yield path


def _identity(path: str) -> tuple[int, int] | None:
    try:
        status = posix.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _is_open(descriptor: int, path: str) -> bool:
    try:
        return os.path.samestat(posix.fstat(descriptor), posix.stat(path))
    except OSError:
        return False


def _link_target(path: str) -> str:
    try:
        return posix.readlink(path)
    except OSError:
        return ""


def _make_directories(path: str) -> None:
    if not _mode(path):
        _make_directories(dirname(path))
        with suppress(FileExistsError):
            posix.mkdir(path)


def _walk(directory: str) -> Iterator[str]:
    for entry in list(posix.scandir(directory)):
        yield entry.path
        if entry.is_dir(follow_symlinks=False):
            yield from _walk(entry.path)


def _copy(source: str, target: str, *, keeps_content: bool = True) -> None:
    """Copy a file, a link or an empty directory, unless the target exists."""
    with suppress(FileExistsError):
        if stat.S_ISDIR(mode := _mode(source)):
            posix.mkdir(target)
        elif stat.S_ISLNK(mode):
            posix.symlink(posix.readlink(source), target)
        elif stat.S_ISREG(mode):
            io.FileIO(target, "x").close()
            if keeps_content:
                _copy_content(source, target)
            posix.chmod(target, stat.S_IMODE(mode))


def _copy_content(source: str, target: str) -> None:
    try:
        with io.FileIO(source) as original, io.BufferedWriter(io.FileIO(target, "r+")) as copy:
            shutil.copyfileobj(original, copy)
    except BaseException:
        posix.unlink(target)  # later reads would get the incomplete copy
        raise
