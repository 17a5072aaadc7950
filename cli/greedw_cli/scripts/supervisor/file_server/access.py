"""Decides which of the user's files the other ranks may see, read and create.

They get the projects, the paths in the command, and the paths that rank 0 uses. A directory that
rank 0 lists or creates counts as a whole. One in which it writes, or which already exists when it
calls ``mkdir``, only accepts new entries. Neither holds for a general directory, such as the home
directory.

A hidden path is shared only if the run has created its content, or if rank 0 reads it and it is
empty or in a cache. That never applies to repositories, credentials and the settings in a general
directory.

``exclusions.py`` decides what a credential is. A rank can list an ignored directory like any other.
It can read an ignored file only if ``--with`` covers it, or if the run has created its content.
"""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import dropwhile, takewhile
from os.path import basename, dirname
from pathlib import Path
from typing import Final

from greedw_cli.scripts.rank_files.paths import PrivatePathError, SharedPaths, status_of
from greedw_cli.scripts.rank_files.records import SharedKind
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.credentials import has_credential_path
from greedw_p2p.compute.shipping.exclusions import (
    IgnoredUseError,
    Omission,
    PathExclusions,
    is_environment,
    is_hidden_or_generated,
    with_options,
)
from greedw_p2p.compute.shipping.file_access import REPOSITORIES
from greedw_p2p.compute.shipping.file_layout import FileLayout, is_below, is_translated, is_within
from greedw_p2p.compute.shipping.hosted_scripts import copy_root
from greedw_p2p.compute.shipping.project_files import is_general_directory, rule_directories

_PRIVATE: Final = "greedw does not share hidden files and possible credentials among ranks"
_OUTSIDE: Final = (
    "ranks share only the project, the paths in the command and those that rank 0 uses"
)
_CLOCK_SLACK_NS: Final = 2 * 10**9
"""The time of a new file can lag, through the file system's rounding."""

_SHARD_INDEX: Final = ".metadata"
"""The index of a ``torch.distributed.checkpoint``. Each rank reads other files beside it."""


class Access:
    """The shared paths of a run."""

    def __init__(self, layout: FileLayout) -> None:
        self._given, self._working = (
            set(map(os.fsdecode, layout.shared)),
            os.fsdecode(layout.working),
        )
        self._paths = SharedPaths(self._working, [*self._given, self._working])
        self._tops = self._working, copy_root(self._working)
        self._trees, self._writable = set(self._given), {self._working}
        self._exclusions = PathExclusions(rule_directories(self._working))
        for directory in filter(os.path.isdir, self._given):
            self._exclusions.add_data(directory)
        self._extra = {one for path in layout.given for one in _spellings(os.fsdecode(path))}
        self._open_trees: set[str] = set()
        """The existing directories that accept new entries at any depth."""

        self._used: set[str] = set()
        self._visible = {one for path in (*self._given, self._working) for one in _upward(path)}
        self._refused: set[str] = set()
        """The private paths that rank 0 has used."""

        self._created: set[str] = set()
        self._exposed: set[str] = set()
        """The paths whose earlier content is shared even if they are hidden."""

        self._started_ns = time.time_ns() - _CLOCK_SLACK_NS
        self.written: Final[set[str]] = set()
        """The paths that rank 0 has opened for writing."""

    def record(self, path: str, use: Use, *, is_new: bool) -> list[str]:
        """Share a path that rank 0 uses, and return the paths whose entries may have changed.

        ``is_new`` means that the path was missing, or an empty directory.
        """
        (parent, name), is_inner = os.path.split(path), is_below(path, self._trees)
        is_hidden, is_write = "/." in self._paths.inner(path), use >= Use.UPDATE
        is_read_text = use in {Use.READ, Use.READ_ALL} and _is_text(name)
        if is_inner and not (is_write or is_hidden or is_read_text):
            return []
        if is_write and (is_new or use < Use.CREATE):
            self.written.add(path)
            if is_new or (use is Use.REPLACE and not os.path.isdir(path)):
                self._created.update(_spellings(path))
        is_listed = use in {Use.LIST, Use.READ_ALL}
        is_read = use in {Use.TEST, Use.READ, Use.UPDATE, Use.CREATE} and os.path.isfile(path)
        is_marker = is_hidden and is_read and not os.path.getsize(path)  # such as a lock file
        if is_marker or (is_inner and self._is_cache(path) and (is_listed or is_read)):
            self._exposed.update(_spellings(path))
        if use is Use.MAKE_DIRECTORY and not is_new and os.path.isdir(path):
            return self.accept_entries(path)
        if self._is_private(path):
            self._refused.add(path)
            return []
        used = [path]
        if use is Use.LIST and path == self._working:
            with suppress(OSError):
                used += (os.path.join(path, one) for one in os.listdir(path) if one[0] != ".")
        if (is_listed or (is_new and use >= Use.REPLACE)) and not is_general_directory(Path(path)):
            self._trees.add(path)
        is_index = name == _SHARD_INDEX and is_read and use is Use.READ
        if (is_write or is_index) and not is_general_directory(Path(parent)):
            (self._trees if is_index else self._writable).add(parent)
        self._used.update(used)
        self._visible.update(changed := [*_upward(parent), *used])
        return used if is_inner and not is_hidden else changed

    def accept_entries(self, directory: str) -> list[str]:
        """Share an existing directory without its content, and return the changed paths."""
        if self._is_private(directory, is_new=True):
            return []
        if not is_general_directory(Path(directory)):
            self._writable.add(directory)
            self._open_trees.add(directory)
        return self.reveal(directory)

    def reveal(self, path: str) -> list[str]:
        """Share the name of an entry, and return the changed paths."""
        self._visible.update(changed := list(_upward(path)))
        return changed

    def add_output(self, path: str) -> None:
        """Share an entry that another rank has created."""
        self._trees.add(path)
        self._used.add(path)
        self._created.update(_spellings(path))
        self.reveal(path)

    def add_earlier_output(self, path: str) -> list[str]:
        """Share a rank's file or directory of an earlier run, and return the changed paths."""
        self._trees.add(path)
        self._used.add(path)
        self._exposed.update(_spellings(path))
        return self.reveal(path)

    def is_from_run(self, path: str) -> bool:
        """Return whether the run has created a path, or has replaced its content."""
        return path in self._created

    def is_recent(self, status: os.stat_result) -> bool:
        """Return whether a file's content has changed during the run."""
        return status.st_mtime_ns >= self._started_ns

    def may_be_output(self, path: str) -> bool:
        """Return whether a rank could have created a path."""
        is_inner = is_below(path, self._trees) or self._accepts_entries(dirname(path))
        return is_inner and not self._is_private(path, is_new=True)

    def kind(self, directory: str) -> SharedKind:
        """Return the extent to which a directory is shared."""
        is_whole = is_below(directory, self._trees)
        if not (is_whole or self._accepts_entries(directory)) or self._is_private(directory):
            return SharedKind.PARTIAL
        return SharedKind.WHOLE if is_whole else SharedKind.WRITABLE

    def is_visible(self, path: str, parent: SharedKind) -> bool:
        """Return whether a path's name, size and time are shared, given its directory's kind."""
        return parent is SharedKind.WHOLE or path in self._visible

    def visible_names(self, directory: str) -> list[str]:
        """Return the entries of a directory that are shared individually."""
        return sorted(basename(path) for path in self._visible if dirname(path) == directory)

    def refusal(self, path: str) -> OSError | None:
        """Return the reason why a path is not shared in full, with a remedy, if there is one."""
        if os.path.isdir(path):
            is_shared = self.kind(path) is SharedKind.WHOLE or not self._has_invisible(path)
        else:
            is_shared = path in self._used or is_below(path, self._trees)
            is_shared = is_shared and not self._is_private(path)
        if is_shared:
            return None
        if is_below(path, self._trees) or path in self._refused:
            return self._private_error(path)
        return self._outside_error(path)

    def is_withheld(self, path: str) -> bool:
        """Return whether a rank's result could differ, because it cannot see a refused path."""
        if not (status := status_of(path)) or is_general_directory(Path(path)):
            return False
        if is_below(path, self._trees):
            return bool(status.st_size) and not self._is_private(path, is_new=True)
        return not (self._is_private(path) or self._has_credential_name(path))

    def is_settled(self, path: str) -> bool:
        """Return whether waiting for rank 0 would not change the access to a path."""
        return path in self._refused or (path in self._used and not self.refusal(path))

    def may_read(self, path: str) -> bool:
        """Return whether a file's content is shared."""
        try:
            self.check_read(path)
        except OSError:
            return False
        return True

    def check_read(self, path: str) -> None:
        """Raise OSError unless a file's content is shared."""
        if problem := self.refusal(path):
            raise problem
        if not os.path.isfile(path):
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        if self._is_credential(path):
            raise self._private_error(path)

    def check_transfer(self, path: str) -> None:
        """Raise OSError if a file's content must stay on this machine."""
        if (error := self._ignore_error(path)) is not None:
            raise PrivatePathError(errno.EACCES, ". ".join(filter(None, (str(error), error.hint))))

    def is_withheld_data(self, path: str) -> bool:
        """Return whether a visible file is ignored, or is a data set's possible credential."""
        if os.path.isfile(path) and self._ignore_error(path) is not None:
            return True
        is_data = self._exclusions.reduces_data(path, self._name(path), Omission.CREDENTIAL)
        return is_data and os.path.isfile(path) and self._is_credential(path)

    def check_write(self, path: str, *, may_be_hidden: bool = False) -> None:
        """Raise OSError unless ranks may create a path."""
        if not (
            path in self._visible
            or self._accepts_entries(dirname(path))
            or is_below(path, self._trees)
        ):
            raise self._outside_error(path)
        if self._is_private(path, is_new=may_be_hidden) or self._has_credential_name(path):
            raise self._private_error(path)

    def check_link(self, path: str, link: str) -> None:
        """Raise OSError unless a symbolic link at a path leads to shared content."""
        names = link.split(os.sep)
        # Another link could later change the meaning of a parent after a name.
        if os.pardir in dropwhile({os.pardir, os.curdir}.__contains__, names):
            raise OSError(errno.EACCES, "a link's target must not have '..' after a name")
        base = os.path.realpath(dirname(path)) if os.pardir in names else dirname(path)
        target = os.path.normpath(os.path.join(base, link))
        problem = self.refusal(target)
        if problem or not (is_below(target, self._trees) or os.path.isfile(target)):
            raise problem or self._outside_error(target)

    def expects_output(self, path: str) -> bool:
        """Return whether a hidden path is in a cache, or in a directory in which rank 0 writes."""
        directory = next((one for one in _upward(dirname(path)) if one in self._writable), "")
        is_plain = "/." not in path[len(directory) :]
        return self._is_cache(path) or (is_plain and self._accepts_entries(dirname(path)))

    def _accepts_entries(self, directory: str) -> bool:
        return directory in self._writable or is_below(directory, self._open_trees)

    def _ignore_error(self, path: str) -> ProgramError | None:
        spellings = *_spellings(path), os.path.realpath(path)
        if self._has_new_content(spellings[-1]) or any(is_below(p, self._extra) for p in spellings):
            return None
        try:
            if not self._exclusions.is_ignored(path):
                return None
            # A rank reads one sample at a time, and the remedy must cover all of them.
            parents = takewhile(
                lambda one: not is_within(self._working, one), _upward(dirname(path))
            )
            ignored = takewhile(lambda one: self._exclusions.is_ignored(one + os.sep), parents)
            return IgnoredUseError([self._typed([path, *ignored][-1])])
        except ProgramError as error:
            return error

    def _is_credential(self, path: str) -> bool:
        """Judge a file and its target. An unreadable one counts too."""
        is_used = path in self._used
        try:
            return any(
                self._exclusions.is_credential(one, self._name(one), os.stat(one), is_used=is_used)
                for one in {path, os.path.realpath(path)}
            )
        except OSError:
            return True

    def _name(self, path: str) -> str:
        """Return the part of a path below its project, or from its shared directory on."""
        parents = _upward(dirname(path))
        top = next((one for one in parents if one in self._trees), dirname(path))
        start = top if is_within(self._working, top) else dirname(top)
        return path.removeprefix(start).lstrip(os.sep)

    def _typed(self, path: str) -> str:
        return os.path.relpath(path, self._working) if is_within(path, self._working) else path

    def _private_error(self, path: str) -> OSError:
        remedy = with_options([self._typed(path)])
        text = f"{_PRIVATE}. To share this one: {remedy}. Pass secret values with --env"
        return PrivatePathError(errno.EACCES, text)

    def _outside_error(self, path: str) -> OSError:
        is_whole = os.path.isdir(path) or is_general_directory(Path(path).parent)
        remedy = with_options([path if is_whole else dirname(path)])
        text = f"{_OUTSIDE}. To share this one: {remedy}"
        return OSError(errno.EACCES, text)

    def _has_invisible(self, directory: str) -> bool:
        if not self.is_visible(directory, self.kind(dirname(directory))):
            return True
        with suppress(OSError), os.scandir(directory) as entries:
            plain = (one.path for one in entries if not is_hidden_or_generated(one.name))
            return any(one not in self._visible for one in plain)
        return False

    def _has_credential_name(self, path: str) -> bool:
        return has_credential_path(path, self._paths.inner(path))

    def _is_cache(self, path: str) -> bool:
        hidden = self._paths.inner(path).partition("/.")[2].partition(os.sep)[0]
        return "cache" in hidden.lower()

    def _has_new_content(self, path: str) -> bool:
        """An old file keeps its time when the run moves it into a new directory."""
        if not is_below(path, self._created):
            return False
        status = status_of(path)
        return not status or os.path.isdir(path) or self.is_recent(status)

    def _is_private(self, path: str, *, is_new: bool = False) -> bool:
        """Judge a path by its directories, and by the targets of its symbolic links."""
        for spelling in {path, os.path.realpath(path)}:
            if not self._paths.may_share(spelling):
                return True
            for one in _upward(spelling):
                if one in self._given or one in self._tops:
                    break
                if is_hidden_or_generated(name := basename(one)) and (
                    not name.startswith(".")
                    or name in REPOSITORIES
                    or is_general_directory(Path(one).parent)
                    or not (
                        is_new
                        or name == _SHARD_INDEX
                        or is_below(spelling, self._exposed)
                        or self._has_new_content(spelling)
                    )
                ):
                    return True
                is_inner_link = os.path.islink(one) and is_below(one, self._trees)
                if is_environment(one) or (is_inner_link and is_general_directory(Path(one))):
                    return True
        return False


def _spellings(path: str) -> tuple[str, str]:
    """Return a path as given and in its real directory. A link's target is another entry."""
    return path, os.path.join(os.path.realpath(dirname(path)), basename(path))


def _is_text(name: str) -> bool:
    return is_translated(name, 0) or name.endswith(".sh")


def _upward(path: str) -> Iterator[str]:
    yield path
    while path != (path := dirname(path)):
        yield path
