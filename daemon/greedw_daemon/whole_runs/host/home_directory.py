"""Gives a command its user's home directory in the project's copy.

A path such as ``~/results`` then leads to the copy, so its files come back, or the run fails. The
host's own entries appear there as links, because its caches and settings must keep working.
``private_settings`` has the rules for hidden entries. If the source names a path that the host has,
the files that the command writes there are results too.

All methods block.
"""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from greedw_daemon.system.file_systems import ChangeTimes, change_times_at, directory_identity
from greedw_daemon.whole_runs import hidden_entries
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.host.host_files import HostFiles, paths_in
from greedw_daemon.whole_runs.host.parallel_writes import ParallelWrites
from greedw_daemon.whole_runs.host.private_settings import PrivateSettings
from greedw_daemon.whole_runs.host.write_log import LoggedWrites, create_write_log
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.whole_runs.result_kinds import has_table_suffix
from greedw_p2p.compute.shipping.file_layout import is_below, is_within

_TOOL_DIRECTORIES: Final = {
    "XDG_CACHE_HOME": ".cache",
    "XDG_DATA_HOME": ".local/share",
    "TRITON_HOME": "",
}
"""Caches store their own paths, and the links exist only during a run."""


class HomeDirectory:
    """The home directory of one attempt. A command without ``home`` keeps the host's."""

    def __init__(self, files: HostedFiles, root: str, command: WholeCommand) -> None:
        self._files = files
        self._root = root
        self._command = command
        self._home = os.fsdecode(command.home)
        self._own = os.path.expanduser("~")
        self._sent = set(map(os.fsdecode, command.places.values()))
        named = set(map(os.fsdecode, command.source_paths))
        self._named = [name for name in named if self._is_inner(name)]
        self._left = set(filter(self._is_inner, map(os.fsdecode, command.host_paths)))
        self._outputs = {*self._sent, *named, *map(os.fsdecode, command.new_paths)}
        inner = set(map(self._inner, self._named))
        self._settings = PrivateSettings(files.path, self._own, root + self._home, inner)

    def has_own(self, name: str) -> bool:
        """Return whether a path that the source names leads to an entry of the host."""
        return name in self._named and os.path.exists(self._own_path(name))

    def named_directories(self) -> set[str]:
        """Return the user's directories that have the named paths, unless the host has them too."""
        found = set[str]()
        for name in self._named:
            directory = name
            while self._is_inner(directory) and not os.path.isdir(self._root + directory):
                directory = os.path.dirname(directory)
            if self._is_inner(directory) and not os.path.exists(self._own_path(directory)):
                found.add(self._root + directory)
        return found

    def prepare(self, given: Mapping[str, str]) -> dict[str, str]:
        """Add the links to the complete copy, and return the variables; raises OSError."""
        log = create_write_log(self._files, self._root, self._command)
        variables = {**given, **log, **self._settings.provide_login(given)}
        if not self._home:
            return variables
        self._link_own_entries()
        if given.get("XDG_CONFIG_HOME") == f"{self._own}/.config":
            del variables["XDG_CONFIG_HOME"]
        tools = {name: os.path.join(self._own, one) for name, one in _TOOL_DIRECTORIES.items()}
        return {**tools, **variables, "HOME": self._root + self._home}

    def own_table_sizes(self) -> dict[bytes, int]:
        """Return the sizes of the host's files to which the command may append."""
        sizes: dict[bytes, int] = {}
        for top in map(self._own_path, self._named):
            for path in (one for one in paths_in(top) if one == top or has_table_suffix(one)):
                with suppress(OSError):
                    sizes[os.fsencode(self._name_of(path))] = os.path.getsize(path)
        return sizes

    def remove_own_entries(
        self, host: HostFiles, submitted: Collection[bytes], writes: LoggedWrites
    ) -> None:
        """Leave only the submitted paths and the command's results in the copy; raises OSError."""
        self._delete_own_credentials(writes)
        directories = list(self._directories())
        for name in directories:
            for path in (f"{name}/{entry}" for entry in os.listdir(self._root + name)):
                if self._settings.is_provided(self._inner(path)):
                    os.unlink(self._root + path)
                elif os.fsencode(path) not in submitted and self._belongs_to_tools(path):
                    self._settings.take(self._inner(path))
        self._settings.close(self._own_entries(writes), host)
        for name in reversed(directories):
            if self._inner(name).startswith(".") and os.fsencode(name) not in submitted:
                with suppress(OSError):  # it has a result
                    os.rmdir(self._root + name)
        for name in self._named:
            if os.fsencode(name) in submitted and os.path.isdir(self._own_path(name)):
                os.makedirs(self._root + name, exist_ok=True)

    def collect_own_files(
        self, host: HostFiles, writes: LoggedWrites, parallel: ParallelWrites, started_ns: int
    ) -> None:
        """Add the results in the host's named entries, and check the others; raises OSError."""
        is_users_own = directory_identity(self._own) == self._command.home_identity
        for top in map(self._own_path, self._named):
            for own in host.written_below(top, parallel, started_ns):
                name = self._name_of(own)
                if is_users_own:
                    host.remove_root(own)
                if os.path.lexists(self._root + name):
                    host.note_size(own, name)
                elif not self._stays_on_host(own, name):
                    host.add_result(own, name)
        if is_users_own and change_times_at(self._own) is not ChangeTimes.CURRENT_WHEN_OPENED:
            return  # this is the user's own machine, because the disk is no network file system
        known = [self._own] if is_users_own else map(self._own_path, (*self._named, *self._left))
        by_script = dict(self._own_writes(writes.by_script))
        host.check_unnamed(dict(self._own_writes(writes.sizes)), by_script, known, started_ns)

    def _own_entries(self, writes: LoggedWrites) -> set[str]:
        """Return the hidden entries that the source names, or that the script's own code writes."""
        written = (one.removeprefix(self._root) for one in writes.by_script)
        names = filter(self._is_inner, (*written, *map(os.fsdecode, self._command.named_settings)))
        inner = (self._inner(name) for name in names if not is_below(name, self._left))
        return set(filter(hidden_entries.may_be_staged, map(hidden_entries.entry_of, inner)))

    def _own_writes(self, paths: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Yield the script's spelling and the host's path for each write outside the copy."""
        for path in paths:
            if not is_within(path, self._root):
                yield path, path
            elif self._is_inner(name := path.removeprefix(self._root)) and not os.path.lexists(
                path
            ):
                yield f"~/{self._inner(name)}", self._own_path(name)

    def _is_inner(self, name: str) -> bool:
        return bool(self._home) and is_within(name, self._home)

    def _link_own_entries(self) -> None:
        with suppress(OSError):  # ``~/.cache`` and its variable must lead to one directory
            os.mkdir(f"{self._own}/.cache", 0o700)
        for name in self._named:
            # One link replaces an empty directory, because os.walk would skip links inside it.
            if os.path.isdir(self._own_path(name)):
                with suppress(OSError):
                    os.rmdir(self._root + name)
        for name in self._directories():
            for path in (f"{name}/{entry}" for entry in _entries(self._own_path(name))):
                if not os.path.lexists(self._root + path):
                    os.symlink(self._settings.provide(self._inner(path)), self._root + path)

    def _delete_own_credentials(self, writes: LoggedWrites) -> None:
        """Delete those that the command has created in the host's caches, while the links exist."""
        prefix = os.path.join(os.path.realpath(self._own), "")
        new = (os.path.realpath(path) for path, size in writes.sizes.items() if size is None)
        for path in (one for one in new if one.startswith(prefix + ".")):
            is_private = is_within(path, str(self._files.state_dir))
            if not is_private and hidden_entries.holds_credential(path, path.removeprefix(prefix)):
                with suppress(OSError):
                    os.unlink(path)

    def _inner(self, name: str) -> str:
        return name[len(self._home) + 1 :]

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

    def _belongs_to_tools(self, name: str) -> bool:
        if is_below(name, self._named):
            return self._stays_on_host(self._root + name, name)
        is_output = is_below(name, self._outputs) or self._leads_to_output(name)
        return hidden_entries.belongs_to_tools(self._inner(name)) and not is_output

    def _stays_on_host(self, path: str, name: str) -> bool:
        """Return whether a part of a named hidden entry is no result."""
        inner = self._inner(name)
        if not inner.startswith("."):
            return False
        top = max((one for one in self._named if is_within(name, one)), key=len)
        return "cache" in name.removeprefix(top).lower() or hidden_entries.holds_credential(
            path, inner
        )


def _entries(directory: str) -> list[str]:
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        return os.listdir(directory)
    return []
