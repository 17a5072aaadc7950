"""Keeps the settings and credentials that a command writes out of its host's home directory.

A command gets private copies of the host's small hidden entries, and links to the others. At its
end, each new or changed file there, and each new hidden entry, has one of three fates:

1. A credential is deleted.
2. A cache moves to the host's home directory. So does a new download, which its size shows.
3. A result moves to the project's copy. The source names it, or the script's own code writes it.
   If it has the name of a setting, the origin keeps it staged, and fails the run.

Any other file is a tool's setting, and is deleted. The copies are in the attempt's directory,
because the files of an abandoned project's copy would go to the submitting machine.

All methods block, and raise OSError. Paths named ``inner`` are relative to the home directory.
"""

import os
import secrets
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.store.project_copies import excess_in
from greedw_daemon.whole_runs import hidden_entries
from greedw_daemon.whole_runs.hidden_entries import CREDENTIAL_DEPTH_MAX, GENERAL_DIRECTORIES
from greedw_daemon.whole_runs.host.host_files import HostFiles
from greedw_p2p.compute.interception.caches import private_hub_login
from greedw_p2p.compute.shipping.file_layout import is_below, is_within


class _Fate(Enum):
    DELETED = auto()
    CACHED = auto()
    RETURNED = auto()


class PrivateSettings:
    """The private entries of one attempt."""

    def __init__(self, attempt: Path, own: str, home: str, named: Collection[str]) -> None:
        """``own`` is the host's home directory, and ``home`` that in the project's copy.

        ``named`` has the inner paths that the source names. They are no settings.
        """
        self._named = named
        self._top = str(attempt / "home")
        self._login = attempt / "huggingface"
        self._attempt = os.path.realpath(attempt)
        self._own = own
        self._home = home

    def provide(self, inner: str) -> str:
        """Return the path to which the link for one of the host's entries must lead."""
        if not self._copy(inner):
            return f"{self._own}/{inner}"
        return f"{self._top}/{inner}"

    def provide_login(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the variable for a private login to Hugging Face."""
        self._login.mkdir(mode=0o700, exist_ok=True)
        return private_hub_login(variables, str(self._login))

    def is_provided(self, inner: str) -> bool:
        """Return whether a path of the project's copy is still the link for ``provide``."""
        link, targets = f"{self._home}/{inner}", (f"{self._own}/{inner}", f"{self._top}/{inner}")
        return os.path.islink(link) and os.readlink(link) in targets

    def take(self, inner: str) -> None:
        """Move a new entry out of the project's copy. It may have replaced a link."""
        target = Path(self._top, inner)
        remove_tree(target)
        target.parent.mkdir(parents=True, exist_ok=True)
        os.rename(f"{self._home}/{inner}", target)

    def close(self, by_script: Collection[str], host: HostFiles) -> None:
        """Give each file its fate after the links are gone, given the script's own entries."""
        results = {*self._named, *by_script}
        for inner in os.listdir(self._top) if os.path.isdir(self._top) else ():
            with host.noting_problem(f"~/{inner}"):
                self._delete_credentials(inner)
                self._settle(inner, _Fate.DELETED, results, host)
        remove_tree(Path(self._top))
        remove_tree(self._login)

    def _copy(self, inner: str) -> bool:
        """Copy a setting, and return False for any other entry."""
        own, target = f"{self._own}/{inner}", f"{self._top}/{inner}"
        try:
            if not self._is_setting(inner):
                return False
            os.makedirs(os.path.dirname(target), mode=0o700, exist_ok=True)
            if os.path.isfile(own):
                shutil.copy2(own, target)
                return True
            entries = os.listdir(own)
        except (FileNotFoundError, PermissionError):
            return False
        os.mkdir(target, 0o700)
        for entry in entries:
            if not self._copy(f"{inner}/{entry}"):
                os.symlink(f"{own}/{entry}", f"{target}/{entry}")
        return True

    def _is_setting(self, inner: str) -> bool:
        own = f"{self._own}/{inner}"
        is_hosts = hidden_entries.is_cache(inner) or is_below(inner, self._named)
        if is_hosts or not inner.startswith("."):
            return False
        if not os.path.isdir(own):
            return os.path.isfile(own) and hidden_entries.is_small(own)
        if inner in GENERAL_DIRECTORIES:
            return True
        if is_within(self._attempt, os.path.realpath(own)):
            return False
        if inner == hidden_entries.entry_of(inner):
            return hidden_entries.is_for_credentials(inner) or hidden_entries.is_small(own)
        return not os.path.islink(own) and hidden_entries.is_small(own)  # a link may be a loop

    def _delete_credentials(self, inner: str) -> None:
        path = f"{self._top}/{inner}"
        if hidden_entries.holds_credential(path, inner):
            os.unlink(path)
        elif _is_directory(path) and inner.count(os.sep) < CREDENTIAL_DEPTH_MAX - 1:
            for entry in os.listdir(path):
                self._delete_credentials(f"{inner}/{entry}")

    def _settle(self, inner: str, outer: _Fate, results: Collection[str], host: HostFiles) -> None:
        path, own = f"{self._top}/{inner}", f"{self._own}/{inner}"
        if not os.path.lexists(path) or (os.path.islink(path) and os.readlink(path) == own):
            return
        fate = self._fate(inner, outer, results)
        if fate is _Fate.CACHED and not os.path.lexists(own):
            _move_cache(path, own, host)
        elif _is_directory(path) and not excess_in(os.fsencode(f"/{inner}")):
            for entry in os.listdir(path):
                self._settle(f"{inner}/{entry}", fate, results, host)
        elif fate is _Fate.RETURNED and not (os.path.islink(path) or _is_copy_of(path, own)):
            os.makedirs(os.path.dirname(result := f"{self._home}/{inner}"), exist_ok=True)
            os.rename(path, result)

    def _fate(self, inner: str, outer: _Fate, results: Collection[str]) -> _Fate:
        if hidden_entries.is_cache(inner):
            return _Fate.CACHED
        if inner in results:
            return _Fate.RETURNED
        if outer is not _Fate.DELETED or inner != hidden_entries.entry_of(inner):
            return outer
        path = f"{self._top}/{inner}"
        if inner in GENERAL_DIRECTORIES or hidden_entries.is_for_credentials(inner):
            return _Fate.DELETED
        is_download = os.path.exists(path) and not hidden_entries.is_small(path)
        return _Fate.CACHED if is_download else _Fate.DELETED


def _move_cache(path: str, own: str, host: HostFiles) -> None:
    """Move all of a cache or nothing, also to another disk. The next run fills it again."""
    draft = f"{os.path.dirname(own)}/.greedw-{secrets.token_hex(8)}"
    with suppress(OSError, RecursionError):
        os.makedirs(os.path.dirname(own), exist_ok=True)
        shutil.move(path, draft, host.copy_file)
        os.rename(draft, own)
    remove_tree(Path(draft))


def _is_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _is_copy_of(path: str, original: str) -> bool:
    with suppress(OSError):
        one, other = os.stat(path), os.stat(original)
        return (one.st_size, one.st_mtime_ns) == (other.st_size, other.st_mtime_ns)
    return False
