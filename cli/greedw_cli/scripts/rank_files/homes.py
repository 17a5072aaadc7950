"""Detects a script that expects a file of rank 0 among the hidden entries of its own home.

Each machine has its own caches and settings, such as ``~/.cache/NAME``. Libraries fill theirs on
each machine, but a script may build one only on rank 0. A rank above 0 therefore ends the run if

- the script's own code misses a path that rank 0 had at the last synchronization, or
- the rank reads a file or lists a directory that rank 0 has changed during the run, and its own
  content differs.

In a library's cache, only the script's own calls and only the changes of the run count. Credentials
are never compared, and no content leaves the user's machine.
"""

import hashlib
import os
import sys
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from greedw_cli.scripts.rank_files import process_records, records
from greedw_cli.scripts.rank_files.conflicts import WriteOrder
from greedw_cli.scripts.rank_files.paths import (
    Collectives,
    digest_of,
    signature,
    status_of,
    version_of,
)
from greedw_cli.scripts.rank_files.records import OriginReply
from greedw_cli.scripts.rank_files.transfers import Origin
from greedw_p2p.compute.shipping.credentials import has_credential_path, is_credential
from greedw_p2p.compute.shipping.file_access import is_library_path

_GENERAL: Final = (".cache/", ".config/", ".local/share/", ".local/")
"""The directories in a home that have an entry for each program."""

_LIBRARY_CACHES: Final = frozenset({"huggingface", "torch", "torch_extensions", "triton"})

_REPEATED_MAX: Final = 1000
"""A rank that uses more paths reads a data set, whose files are compared only once."""


def hidden_entry(path: str) -> str:
    """Return the program's entry that contains a hidden path in the home, such as ``.cache/a``."""
    inner = path.removeprefix(os.path.expanduser("~") + os.sep)
    if not inner.startswith(".") or inner + os.sep in _GENERAL:
        return ""
    general = next(filter(inner.startswith, _GENERAL), "")
    return general + inner.removeprefix(general).partition(os.sep)[0]


def is_of_library(entry: str) -> bool:
    """Return whether a ``hidden_entry`` has the name of an installed package that is in use."""
    name = os.path.basename(entry).lstrip(".").lower()
    file = getattr(sys.modules.get(name), "__file__", None) or ""
    return name in _LIBRARY_CACHES or is_library_path(file)


class HomeComparison:
    """A rank's side of the comparison. Methods raise OSError and DaemonError."""

    def __init__(self, origin: Origin, collectives: Collectives) -> None:
        self._origin, self._collectives = origin, collectives
        self._accepted: dict[process_records.CheckHome, tuple[int, int]] = {}
        """The rank's last synchronization before each comparison."""

        self._equal: set[tuple[bytes, str]] = set()
        """The pairs of the origin's version and the local signature with equal content."""

    def differs(self, path: str, check: process_records.CheckHome) -> bool:
        """Compare a local path with the origin's ``path``."""
        now = self._collectives.ended, self._collectives.acquired_ns
        if check in self._accepted and (
            self._accepted[check] == now or len(self._accepted) > _REPEATED_MAX
        ):
            return False
        status = status_of(local := os.fsdecode(check.path))
        mtime_ns = status.st_mtime_ns if status else None
        request = records.CompareHome(os.fsencode(path), now[0], mtime_ns, check.must_be_recent)
        reply = self._origin.call(request)
        if reply.has_more and (pair := (reply.data, signature(status))) not in self._equal:
            reply = self._origin.call(replace(request, digest=_digest(local)))
            self._equal.update([pair] * (not reply.is_withheld))
        if not reply.is_withheld:
            self._accepted[check] = now
        return reply.is_withheld


def compare_home(
    path: str, request: records.CompareHome, rank: int, order: WriteOrder
) -> OriginReply:
    """Answer a request on the user's machine."""
    status = status_of(path)
    if not status or not hidden_entry(path) or _holds_credentials(path):
        return OriginReply()
    is_recent, found = status.st_ctime_ns >= order.begun_ns(0), [path]
    if request.mtime_ns is None:
        with suppress(OSError):  # a later entry changes the time of its directory
            found += [os.path.join(path, name) for name in os.listdir(path)]
    if not any(order.follows_last_change(one, rank, request.collectives) for one in found):
        return OriginReply()
    if request.mtime_ns is None:
        return OriginReply(is_withheld=is_recent or not request.must_be_recent)
    if not is_recent or request.mtime_ns == status.st_mtime_ns:
        return OriginReply()
    if not request.digest:
        return OriginReply(has_more=True, data=version_of(path, status))
    return OriginReply(is_withheld=request.digest != _digest(path))


def _holds_credentials(path: str) -> bool:
    """Return whether a file or directory may hold credentials."""
    with suppress(OSError):
        if os.path.isfile(path):
            return is_credential(path, path, os.path.getsize(path))
        return has_credential_path(path, path + os.sep)
    return False


def _digest(path: str) -> bytes:
    """Return the hash of a file's content, or of the names in a directory."""
    if os.path.isfile(path):
        return digest_of(path, os.path.getsize(path))
    names = os.listdir(os.fsencode(path)) if os.path.isdir(path) else []
    return hashlib.sha256(b"/".join(sorted(names))).digest()
