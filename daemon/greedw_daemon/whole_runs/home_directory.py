"""Gives a command its user's home directory in the project's copy.

A path such as ``~/results`` then leads to the copy, so its files come back, or the run fails. The
host's own entries appear there as links, because its caches and settings must keep working. New
hidden entries and downloads move to the host's home directory afterwards. If the source names a
path that the host has, the files that the command writes there are results too.

All methods block.
"""

import os
import shutil
import stat
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Final

from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.whole_runs.result_kinds import has_table_suffix
from greedw_p2p.shipping.file_layout import is_below, is_within

_DOWNLOADS: Final = frozenset(
    {"nltk_data", "scikit_learn_data", "seaborn-data", "tensorflow_datasets", "gensim-data"}
    | {"stanza_resources", "mne_data", "nilearn_data", "statsmodels_data", "torch_extensions"}
)
"""The caches that libraries create in a home directory under a visible name."""

_TOOL_DIRECTORIES: Final = {
    "XDG_CACHE_HOME": ".cache",
    "XDG_DATA_HOME": ".local/share",
    "TRITON_HOME": "",
}
"""Caches store their own paths, and the links exist only during a run."""


class HomeDirectory:
    """The home directory of one attempt. A command without ``home`` keeps the host's."""

    def __init__(self, root: str, command: WholeCommand) -> None:
        self._root = root
        self._home = os.fsdecode(command.home)
        self._own = os.path.expanduser("~")
        self._sent = set(map(os.fsdecode, command.places.values()))
        named = set(map(os.fsdecode, command.source_paths))
        self._named = [name for name in named if self._home and is_within(name, self._home)]
        self._outputs = {*self._sent, *named, *map(os.fsdecode, command.new_paths)}

    def variables(self, given: Mapping[str, str]) -> dict[str, str]:
        """Return a command's variables with this home directory."""
        if not self._home:
            return dict(given)
        tools = {name: os.path.join(self._own, one) for name, one in _TOOL_DIRECTORIES.items()}
        return {**tools, **given, "HOME": self._root + self._home}

    def has_own(self, name: str) -> bool:
        """Return whether a path that the source names leads to an entry of the host."""
        return name in self._named and os.path.exists(self._own_path(name))

    def link_own_entries(self) -> None:
        """Add the links, after the copy is complete; raises OSError."""
        for name in self._named:
            # One link replaces an empty directory, because os.walk would skip links inside it.
            if os.path.isdir(self._own_path(name)):
                with suppress(OSError):
                    os.rmdir(self._root + name)
        for name in self._directories():
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                for path in (f"{name}/{entry}" for entry in os.listdir(self._own_path(name))):
                    with suppress(FileExistsError):
                        os.symlink(self._own_path(path), self._root + path)

    def own_table_sizes(self) -> dict[bytes, int]:
        """Return the sizes of the host's files to which the command may append."""
        sizes: dict[bytes, int] = {}
        for top in map(self._own_path, self._named):
            for path in (one for one in _paths_in(top) if one == top or has_table_suffix(one)):
                with suppress(OSError):
                    sizes[os.fsencode(self._name_of(path))] = os.path.getsize(path)
        return sizes

    def remove_own_entries(self, submitted: Collection[bytes], started_ns: int) -> dict[bytes, int]:
        """Leave only the submitted paths and the command's results in the copy; raises OSError.

        Return the sizes of the host's own files that are results.
        """
        sizes: dict[bytes, int] = {}
        for name in self._directories():
            for path in (f"{name}/{entry}" for entry in os.listdir(self._root + name)):
                copy, own = self._root + path, self._own_path(path)
                if os.path.islink(copy) and os.readlink(copy) == own:
                    os.unlink(copy)
                elif self._belongs_to_host(path):
                    _move_or_remove(copy, own)
        for name in self._named:
            if os.fsencode(name) in submitted and os.path.isdir(self._own_path(name)):
                os.makedirs(self._root + name, exist_ok=True)
            for own in _written_files(self._own_path(name), started_ns):
                copy = self._root + self._name_of(own)
                sizes[os.fsencode(self._name_of(own))] = os.path.getsize(own)
                if not os.path.lexists(copy):
                    os.makedirs(os.path.dirname(copy), exist_ok=True)
                    shutil.copy2(own, draft := f"{self._root}/.greedw-draft")
                    os.rename(draft, copy)
        return sizes

    def _name_of(self, own: str) -> str:
        return self._home + own.removeprefix(self._own)

    def _own_path(self, name: str) -> str:
        return self._own + name.removeprefix(self._home)

    def _directories(self) -> Iterator[str]:
        """Yield the directories of the copy's home directory that were not sent."""
        pending = [self._home] if self._home else []
        while pending:
            name = pending.pop()
            if os.path.isdir(path := self._root + name) and not is_below(name, self._sent):
                yield name
                with os.scandir(path) as entries:
                    inner = [one.name for one in entries if one.is_dir(follow_symlinks=False)]
                pending += filter(self._leads_to_output, (f"{name}/{one}" for one in inner))

    def _leads_to_output(self, name: str) -> bool:
        return any(is_within(one, name) for one in self._outputs)

    def _belongs_to_host(self, name: str) -> bool:
        top = name[len(self._home) + 1 :].partition(os.sep)[0]
        is_cache = top.startswith(".") or top in _DOWNLOADS
        return is_cache and not (is_below(name, self._outputs) or self._leads_to_output(name))


def _paths_in(top: str) -> Iterator[str]:
    yield top
    for parent, _, names in os.walk(top):
        yield from (os.path.join(parent, one) for one in names)


def _written_files(top: str, started_ns: int) -> Iterator[str]:
    for path in _paths_in(top):
        with suppress(OSError):
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode) and status.st_ctime_ns > started_ns:
                yield path


def _move_or_remove(path: str, target: str) -> None:
    """The host's own entry stays, if another program has created it meanwhile."""
    with suppress(OSError):
        if not os.path.lexists(target):
            os.makedirs(os.path.dirname(target), exist_ok=True)
            shutil.move(path, target)
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path, ignore_errors=True)
    elif os.path.lexists(path):
        os.unlink(path)
