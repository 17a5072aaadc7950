"""Decides which of the user's files the other ranks may see, read and create.

They get the projects, the paths in the command, and the paths that rank 0 uses. A directory that
rank 0 lists or creates counts as a whole, and one in which it writes accepts new entries. Neither
holds for a general directory, such as the home directory.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from os.path import basename, dirname
from pathlib import Path
from typing import Final

from greedw_daemon.ranks.files.paths import SharedPaths
from greedw_daemon.ranks.files.records import SharedKind
from greedw_p2p.interception.policy import Use
from greedw_p2p.limits import MIB
from greedw_p2p.shipping.command_data import holds_secret
from greedw_p2p.shipping.credentials import is_credential, is_secret_module
from greedw_p2p.shipping.file_access import REPOSITORIES
from greedw_p2p.shipping.file_layout import FileLayout, is_below, is_translated
from greedw_p2p.shipping.file_selection import is_environment, is_hidden_or_generated
from greedw_p2p.shipping.project_files import is_general_directory

PRIVATE: Final = (
    "greedw does not share hidden files and possible credentials among ranks. Send such a file "
    "with --with, or its values with --env"
)
OUTSIDE: Final = (
    "ranks share only the project, the paths in the command and those that rank 0 uses. Add this "
    "path's directory with --with, or name it in an argument or in --env"
)
_SHARD_INDEX: Final = ".metadata"
"""The index of a ``torch.distributed.checkpoint``. Each rank reads other files beside it."""


class Access:
    """The shared paths of a run."""

    def __init__(self, layout: FileLayout) -> None:
        self._given, self._working = (
            set(map(os.fsdecode, layout.shared)),
            os.fsdecode(layout.working),
        )
        self._paths = SharedPaths([*self._given, self._working])
        self._trees, self._writable = set(self._given), {self._working}
        self._used: set[str] = set()
        self._visible = {one for path in (*self._given, self._working) for one in _upward(path)}
        self._hidden_outputs = {_SHARD_INDEX}
        self.written: Final[set[str]] = set()
        """The paths that rank 0 has opened for writing."""

    def record(self, path: str, use: Use) -> list[str]:
        """Share a path that rank 0 uses, and return the paths whose entries may have changed."""
        (parent, name), is_inner = os.path.split(path), is_below(path, self._trees)
        if use >= Use.UPDATE:
            self.written.add(path)
            if (
                name.startswith(".")
                and name not in REPOSITORIES
                and self.kind(parent) > SharedKind.PARTIAL
            ):
                self._hidden_outputs.update([name] * (not is_general_directory(Path(parent))))
        elif is_inner and not (use in {Use.READ, Use.READ_ALL} and _is_text(name)):
            return []
        if self._is_private(path):
            return []
        used = [path]
        if use is Use.LIST and path == self._working:
            with suppress(OSError):
                used += (os.path.join(path, one) for one in os.listdir(path) if one[0] != ".")
        is_tree = use in {Use.LIST, Use.READ_ALL, Use.REPLACE} or use >= Use.MAKE_DIRECTORY
        if is_tree and not is_general_directory(Path(path)):
            self._trees.add(path)
        if (use >= Use.UPDATE or name == _SHARD_INDEX) and not is_general_directory(Path(parent)):
            (self._trees if name == _SHARD_INDEX else self._writable).add(parent)
        self._used.update(used)
        self._visible.update(changed := [*_upward(parent), *used])
        return used if is_inner else changed

    def add_output(self, path: str) -> None:
        """Share an entry that another rank has created."""
        self._trees.add(path)
        self._used.add(path)
        self._visible.update(_upward(path))

    def kind(self, directory: str) -> SharedKind:
        """Return the extent to which a directory is shared."""
        is_whole = is_below(directory, self._trees)
        if not (is_whole or directory in self._writable) or self._is_private(directory):
            return SharedKind.PARTIAL
        return SharedKind.WHOLE if is_whole else SharedKind.WRITABLE

    def is_visible(self, path: str, parent: SharedKind) -> bool:
        """Return whether a path's name, size and time are shared, given its directory's kind."""
        return parent is SharedKind.WHOLE or path in self._visible

    def visible_names(self, directory: str) -> list[str]:
        """Return the entries of a directory that are shared individually."""
        return sorted(basename(path) for path in self._visible if dirname(path) == directory)

    def refusal(self, path: str) -> str:
        """Return the reason why a path is not shared, if there is one."""
        if not (path in self._used or is_below(path, self._trees)):
            return OUTSIDE
        return PRIVATE if self._is_private(path) else ""

    def is_sharable(self, path: str) -> bool:
        """Return whether a path exists, and is neither hidden nor a possible credential."""
        if not os.path.exists(path) or is_general_directory(Path(path)):
            return False
        return not (self._is_private(path) or is_credential(path, self._paths.inner(path), MIB))

    def is_used(self, path: str) -> bool:
        """Return whether waiting for rank 0 would not change the access to a path."""
        return path in self._used

    def check_read(self, path: str) -> None:
        """Raise OSError unless a file's content is shared."""
        if problem := self.refusal(path):
            raise OSError(errno.EACCES, problem)
        if not os.path.isfile(path):
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        for one in {path, os.path.realpath(path)}:
            top = dirname(one.removesuffix(self._paths.inner(one)))
            if holds_secret(one, top, is_used=path in self._used) or (
                one.endswith(".py") and is_secret_module(one, Path(one).read_bytes())
            ):
                raise OSError(errno.EACCES, PRIVATE)

    def check_write(self, path: str) -> None:
        """Raise OSError unless ranks may create a path."""
        if not (
            path in self._visible or dirname(path) in self._writable or is_below(path, self._trees)
        ):
            raise OSError(errno.EACCES, OUTSIDE)
        if self._is_private(path) or is_credential(path, self._paths.inner(path), MIB):
            raise OSError(errno.EACCES, PRIVATE)

    def _is_private(self, path: str) -> bool:
        """Judge a path by its directories, and by the targets of its symbolic links."""
        for spelling in {path, os.path.realpath(path)}:
            if not self._paths.may_share(spelling):
                return True
            for one in _upward(spelling):
                if one in self._given or one == self._working:
                    break
                if is_hidden_or_generated(name := basename(one)) and (
                    name not in self._hidden_outputs or is_general_directory(Path(one).parent)
                ):
                    return True
                is_inner_link = os.path.islink(one) and is_below(one, self._trees)
                if is_environment(one) or (is_inner_link and is_general_directory(Path(one))):
                    return True
        return False


def _is_text(name: str) -> bool:
    return is_translated(name, 0) or name.endswith(".sh")


def _upward(path: str) -> Iterator[str]:
    yield path
    while path != (path := dirname(path)):
        yield path
