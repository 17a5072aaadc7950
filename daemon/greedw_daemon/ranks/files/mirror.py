"""A rank's copy of the origin's files: it fetches them on demand, and delivers local changes.

The mirror caches the origin's listings, and one request brings all their changes. Methods take the
origin's paths, and raise OSError and DaemonError.
"""

import errno
import os
import shutil
import stat
import time
from collections.abc import Container, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from os.path import dirname, join
from pathlib import Path
from typing import Final

from greedw_daemon.ranks.files import records
from greedw_daemon.ranks.files.paths import MIRROR, Collectives, digest_of, signature, status_of
from greedw_daemon.ranks.files.records import OriginEntry, OriginReply, SharedKind
from greedw_daemon.ranks.files.transfers import Content, Origin
from greedw_daemon.system.directory_watcher import DirectoryWatcher, FileEvent
from greedw_p2p.disk_limit import require_room
from greedw_p2p.interception.policy import Use
from greedw_p2p.limits import MIB
from greedw_p2p.shipping.file_layout import is_below

SMALL_BYTES: Final = MIB
_ROOT: Final = OriginEntry(SharedKind.PARTIAL, b"")


@dataclass(slots=True)
class _File:
    """A local file. ``version`` is the origin's, as long as the file has the ``signature``."""

    version: bytes = b""
    signature: str = ""
    sent: Content = field(default_factory=Content)
    used_after: int = -1
    written_after: int = -1
    """The number of collectives before the last access, and before the last delivery."""

    is_output: bool = False
    is_rewritten: bool = False
    is_aside: bool = False


class Mirror:
    """The directory ``MIRROR`` in a rank's scratch directory."""

    def __init__(self, scratch: Path, origin: Origin) -> None:
        self.root: Final = str(scratch / MIRROR)
        self.collectives: Final = Collectives(scratch)
        self.refused: Final[dict[str, str]] = {}
        """The local changes that the origin has not accepted, with the reasons."""

        self.links: Final[set[str]] = set()
        self._origin, self._watcher, self._partial = origin, DirectoryWatcher(), scratch / "partial"
        self._listings: dict[str, dict[str, OriginEntry]] = {}
        self._unordered: set[str] = set()
        self._files: dict[str, _File] = {}
        self._directories: dict[str, set[str]] = {}
        """The paths that each local directory has, or has had."""

        self._changed: set[str] = set()
        self._outdated: set[str] = set()
        self._removed_after: dict[str, int] = {}
        """The origin may ignore a removal. The entry then reappears after the next collective."""

        self._twins: dict[str, tuple[bytes, str]] = {}
        self._refreshed_after = -1

    def adopt(self, paths: Iterable[str], versions: Container[bytes]) -> None:
        """Take over the files that were sent with the program, as far as they are still current."""
        for path in paths:
            self._file(path).signature = signature(status_of(self.root + path))
        self._list(list(self._directories))
        for path, file in self._files.items():
            if (entry := self.entry(path)) and entry.version in versions:
                file.version = entry.version
                if os.stat(local := self.root + path).st_nlink == 1:
                    copy_attributes(entry, local)
                    file.signature = signature(status_of(local))
            else:
                self._outdated.add(path)
        self.refresh()

    # -- the origin's changes ---------------------------------------------------------------------

    def synchronize(self) -> None:
        """Learn of all local changes, and of the origin's up to the last collective."""
        if self._refreshed_after == self.collectives.ended:
            self._read_events()
        else:
            self.refresh()

    def refresh(self, asked: str = os.sep) -> OriginReply:
        """Apply the origin's changes, and return its verdict on a path."""
        ended, reply = self.collectives.ended, OriginReply(has_more=True)
        while reply.has_more:
            reply = self._origin.call(records.Changes(os.fsencode(asked), self.collectives.begun))
            self._read_events()
            for name, entry in sorted(reply.entries.items()):
                self._apply(os.fsdecode(name), entry)
        self._refreshed_after = ended
        # Code without hooks must not read an old version.
        for path in tuple(self._outdated):
            file, entry = self._files.get(path), self.entry(path)
            if file and not file.is_output and not self.is_current(path):
                if file.used_after == ended:  # a process may be about to open it
                    continue
                if entry and file.used_after < 0 and entry.size <= SMALL_BYTES:
                    with suppress(OSError):
                        self._download(path, entry)
                if not self.is_current(path):
                    self._discard(path)
            self._outdated.discard(path)
        return reply

    def entry(self, path: str) -> OriginEntry | None:
        """Return the origin's entry, unless this rank has just removed it."""
        parent, name = os.path.split(path)
        if not name:
            return _ROOT
        if parent not in self._listings and (above := self.entry(parent)) and above.kind:
            self._list([parent])
        if self._removed_after.get(path) == self.collectives.ended:
            return None
        return self._listings.get(parent, {}).get(name)

    def names(self, directory: str) -> dict[str, bool]:
        """Return a directory's entries in the origin's order, with whether each is a directory."""
        if self.entry(directory) and (
            directory in self._unordered or directory not in self._listings
        ):
            self._list([directory])
        entries = {n: self.entry(join(directory, n)) for n in self._listings.get(directory, ())}
        found = {name: bool(entry.kind) for name, entry in entries.items() if entry}
        local = (one for one in os.scandir(self.root + directory) if one.name != "__pycache__")
        return found | {one.name: one.is_dir() for one in local}

    def _list(self, directories: Iterable[str]) -> None:
        for directory, entries in sorted(self._origin.listings(directories).items()):
            for name in {*self._listings.setdefault(directory, {}), *entries}:
                self._apply(join(directory, name), entries.get(name))
            self._listings[directory] = entries
            self._unordered.discard(directory)

    def _apply(self, path: str, entry: OriginEntry | None) -> None:
        parent, name = os.path.split(path)
        if (listing := self._listings.get(parent)) is None or (old := listing.get(name)) == entry:
            return
        self._unordered.add(parent)
        if entry is None or (old and bool(old.kind) != bool(entry.kind)):
            del listing[name]
            self._discard(path)
        if entry is None:
            return
        listing[name] = entry
        if old and (old.kind, old.version) == (entry.kind, entry.version):
            return
        if path not in self._changed:
            self._removed_after.pop(path, None)
        if old and path in self._listings:  # it has been replaced, or more of it is shared
            self._list([one for one in self._listings if is_below(one, {path})])
        if not entry.kind:
            self._outdated.update([path] * (path in self._files))
        elif parent in self._directories and path not in self._changed:
            with suppress(OSError):  # a local file has its name
                self.make_directory(path)

    def _discard(self, path: str) -> None:
        """Remove a local entry, except for the changes that have not been delivered."""
        below = {join(path, name) for name in self._listings.pop(path, ())}
        for child in below | self._directories.get(path, set()):
            self._discard(child)
        with suppress(OSError):
            if path in self._changed:
                return
            if self._files.pop(path, None):
                os.unlink(self.root + path)
            elif path in self._directories:
                os.rmdir(self.root + path)
                del self._directories[path]

    # -- local files ------------------------------------------------------------------------------

    def make_directory(self, path: str) -> None:
        """Create a local directory, without creating it at the origin."""
        if path not in self._directories:
            if path != os.sep:
                self.make_directory(dirname(path))
                self._directories[dirname(path)].add(path)
            os.makedirs(self.root + path, exist_ok=True)
            self._watcher.watch(self.root + path, path)
            self._directories[path] = set()

    def is_current(self, path: str) -> bool:
        """Return whether a local file has the content that this rank must read."""
        if (file := self._files.get(path)) is None:
            return path in self.links
        if (
            path in self._changed
            or path in self.refused
            or file.written_after == self.collectives.ended
        ):
            return True
        return (entry := self.entry(path)) is not None and entry.version == file.version

    def has_origin_status(self, path: str, entry: OriginEntry) -> bool:
        """Return whether a local file can answer ``stat``. A hard link has another time."""
        if not self.is_current(path):
            return False
        file = self._files.get(path)
        return (
            not file
            or file.version != entry.version
            or path in self._changed
            or file.signature.endswith(f"-{entry.mtime_ns}")
        )

    def has_twin(self, path: str, entry: OriginEntry) -> bool:
        """Return whether this machine has an equal file at the origin's own path."""
        status = status_of(path)
        if not status or status.st_size != entry.size or not os.access(path, os.R_OK):
            return False
        # A network file system may still have an earlier version of a recent file in its cache.
        if status.st_mtime_ns == entry.mtime_ns and status.st_mtime < time.time() - 3600:
            return True
        if self._twins.get(path) != (key := (entry.version, signature(status))):
            request = records.ReadChunk(os.fsencode(path), None)
            if not os.path.isfile(path) or self._origin.call(request).data != digest_of(path):
                return False
            self._twins[path] = key
        return True

    def provide(self, path: str, entry: OriginEntry, use: Use) -> None:
        """Prepare the local copy of one of the origin's files for an operation."""
        local, file = self.root + path, self._files.get(path)
        if use in {Use.REPLACE, Use.REMOVE}:
            if file is None or (use is Use.REPLACE and not file.is_output):
                self._partial.write_bytes(b"")
                self._install(path, entry, b"")
        elif not self.is_current(path) and not (use is Use.APPEND and file and file.is_aside):
            self._download(path, entry)
        elif use >= Use.MOVE and file and not file.is_output and os.stat(local).st_nlink > 1:
            require_room(self._partial, entry.size)
            shutil.copyfile(local, self._partial)  # the program's directory has the other link
            self._install(path, entry, file.version)
        file = self._file(path)
        file.used_after = self.collectives.ended
        file.is_output |= use >= Use.UPDATE
        file.is_rewritten |= use is Use.REPLACE

    def _download(self, path: str, entry: OriginEntry) -> None:
        if entry.size:
            self._origin.download(path, self._partial)
        else:
            self._partial.write_bytes(b"")
        self._install(path, entry, entry.version)

    def _install(self, path: str, entry: OriginEntry, version: bytes) -> None:
        copy_attributes(entry, self._partial)
        file = self._file(path)
        file.version, file.signature = version, signature(self._partial.stat())
        file.is_output = file.is_rewritten = False
        self._partial.replace(self.root + path)

    def _file(self, path: str) -> _File:
        if path not in self._files:
            self.make_directory(dirname(path))
            self._directories[dirname(path)].add(path)
            self._files[path] = _File()
        return self._files[path]

    # -- local changes ----------------------------------------------------------------------------

    def _read_events(self) -> None:
        changed, unknown = self._watcher.changes()
        for path, change in changed.items():
            self._inspect(path, change)
        for directory in unknown:
            self._inspect_entries(directory, 0)

    def _inspect_entries(self, directory: str, change: int) -> None:
        paths = set(self._directories.get(directory, ()))
        with suppress(OSError):
            paths.update(join(directory, name) for name in os.listdir(self.root + directory))
        for path in paths:
            self._inspect(path, change)

    def _inspect(self, path: str, change: int) -> None:
        """Record whether a local entry has changed."""
        if "/__pycache__" in path:
            return
        is_link = os.path.islink(local := self.root + path)
        (self.links.add if is_link else self.links.discard)(path)
        status = None if is_link else status_of(local)
        if status and stat.S_ISREG(status.st_mode):
            if change & FileEvent.CONTENT or self._file(path).signature != signature(status):
                file = self._file(path)
                file.is_output = True
                file.is_rewritten |= not file.signature.startswith(f"{status.st_ino}-")
                self._changed.add(path)
                self._removed_after.pop(path, None)
        elif status and stat.S_ISDIR(status.st_mode):
            if (is_new := path not in self._directories) or change & FileEvent.NAME:
                self._changed.update([path] * is_new)
                self._removed_after.pop(path, None)
                self.make_directory(path)
                self._watcher.watch(local, path)
                self._inspect_entries(path, FileEvent.NAME)
        elif path in self._files or path in self._directories:
            for child in self._directories.pop(path, ()):
                self._inspect(child, 0)
            self._files.pop(path, None)
            self.refused.pop(path, None)
            self._changed.add(path)
            self._removed_after[path] = self.collectives.ended

    def deliver(self, idle_s: float = 0.0, *, is_last: bool = False) -> None:
        """Send the local changes, except for files that have been written within ``idle_s``."""
        self._read_events()
        paths = sorted(self._changed.union(self.refused if is_last else ()))
        removed = {p for p in paths if p not in self._files and p not in self._directories}
        for path in (*(p for p in paths if p not in removed), *sorted(removed, reverse=True)):
            status = status_of(self.root + path)
            if idle_s and (not status or abs(time.time() - status.st_mtime) < idle_s):
                continue
            try:
                if path not in removed or os.path.basename(path) in self._listings.get(
                    dirname(path), ()
                ):
                    self._send(path, status)
                self.refused.pop(path, None)
            except OSError as error:
                if error.errno == errno.EACCES and status:
                    self.refused[path] = str(error.strerror)
                elif os.path.exists(self.root + path):
                    raise OSError(error.errno, error.strerror, path) from error
            self._changed.discard(path)

    def _send(self, path: str, status: os.stat_result | None) -> None:
        name, ended = os.fsencode(path), self.collectives.ended
        self.entry(path)  # subscribes to the directory
        if file := self._files.get(path):
            base = None if file.is_rewritten else file.version
            reply, file.sent = self._origin.upload(path, self.root + path, file.sent, base, ended)
            entry = reply.entries[name]
            file.version = entry.version if entry and reply.is_current else b""
            file.signature, file.written_after = signature(status), ended
            file.is_aside, file.is_rewritten = reply.is_aside, False
        else:
            kind = records.MakeDirectory if path in self._directories else records.Remove
            entry = self._origin.call(kind(name)).entries[name]
        self._apply(path, entry)


def copy_attributes(entry: OriginEntry, path: str | Path) -> None:
    """Give a local file the time and the permissions of an entry."""
    os.chmod(path, 0o755 if entry.is_executable else 0o644)
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
