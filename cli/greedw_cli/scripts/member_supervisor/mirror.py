"""A rank's copy of the origin's files: it fetches them on demand, and delivers local changes.

The mirror caches the origin's listings, and one request brings all their changes. Methods take the
origin's paths, and raise OSError and DaemonError.

A rank *synchronizes* at each collective, and when it acquires a lock. A file that a process has
open is then updated in place, if the origin's file was changed in place too.

A symbolic link of the origin is a plain file or directory here if its target is shared or was sent
only under the link's name. It becomes a local link before a process renames or removes it.
"""

import errno
import os
import shutil
import stat
import time
from collections.abc import Container, Iterable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from os.path import dirname, join
from pathlib import Path
from typing import Final

from greedw_cli.scripts.member_supervisor.open_files import OpenFiles, update_in_place
from greedw_cli.scripts.rank_files import records
from greedw_cli.scripts.rank_files.paths import (
    MIRROR,
    Collectives,
    digest_of,
    is_machine_local,
    original,
    shared_memory_of,
    signature,
    status_of,
)
from greedw_cli.scripts.rank_files.records import (
    CHUNK_BYTES,
    OriginEntry,
    OriginReply,
    SharedKind,
)
from greedw_cli.scripts.rank_files.transfers import Content, Origin
from greedw_p2p.compute.interception.directory_watcher import DirectoryWatcher, FileEvent
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.file_layout import is_below
from greedw_p2p.disk_limit import require_room
from greedw_p2p.limits import MIB

SMALL_BYTES: Final = MIB
_FRESH_S: Final = 0.05
"""Within this time after a refresh, ``mkdir`` of a known directory fails without a request."""

_ROOT: Final = OriginEntry(SharedKind.PARTIAL, b"")


@dataclass(slots=True)
class _File:
    """A local file. ``version`` is the origin's, as long as the file has the ``signature``."""

    version: bytes = b""
    signature: str = ""
    identity: bytes = b""
    sent: Content = field(default_factory=Content)
    used_after: int = -1
    """The number of collectives before the last access."""

    written_after: int = -1
    """The number of synchronizations before the last delivery."""

    is_output: bool = False
    is_rewritten: bool = False
    is_aside: bool = False


class Mirror:
    """The directory ``MIRROR`` in a rank's scratch directory."""

    def __init__(self, scratch: Path, origin: Origin) -> None:
        self.root: Final = str(scratch / MIRROR)
        self.collectives: Final = Collectives(scratch)
        self.refused: Final[dict[str, OSError]] = {}
        """The local changes that the origin has not accepted, with the reasons."""

        self.consumed: Final[dict[str, bytes]] = {}
        """The versions that this rank has removed after it has read them, or waited for them."""

        self.renamed: Final[dict[str, str]] = {}
        """The new paths of the other ranks' files that this rank has renamed."""

        self.delivered_files = 0
        """The number of deliveries since the owner has last reset it."""

        self.links: Final[dict[str, bytes]] = {}
        """The local symbolic links, with their targets as the origin has them."""

        self._retyped: set[str] = set()
        """The paths that have become links, or have been, since their last delivery."""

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
        self._refreshed_after, self._refreshed_s, self._acquisitions = -1, 0.0, 0
        self._appended: set[str] = set()
        """The files that were last opened to append. The origin has their content ``sent``."""

        self._claims: set[str] = set()
        """The entries that this rank has created exclusively, which may be locks."""

        self._open = OpenFiles(self.root)
        self._offset_ns = 0
        """The lead of the origin's clock. It changes only as far as a round trip disproves it."""

        self._origin_times: set[int] = set()
        """The times of fetched files. Renaming and copying keep them, and they need no offset."""

    @property
    def _synchronizations(self) -> int:
        return self.collectives.ended + self._acquisitions

    def adopt(self, paths: Iterable[str], versions: Container[bytes]) -> None:
        """Take over the files that were sent with the program, as far as they are still current."""
        for path in paths:
            self._file(path).signature = signature(status_of(self.root + path))
        self._list(list(self._directories))
        for path, file in self._files.items():
            if (entry := self.entry(path)) and entry.version in versions:
                file.version, file.identity = entry.version, entry.identity
                if os.stat(local := self.root + path).st_nlink == 1:
                    copy_attributes(entry, local)
                    file.signature = signature(status_of(local))
            else:
                self._outdated.add(path)
        self.refresh()

    # -- the origin's changes ---------------------------------------------------------------------

    def synchronize(self) -> None:
        """Learn of all local changes, and of the origin's up to the last synchronization."""
        if self._refreshed_after == self._synchronizations:
            self._read_events()
        else:
            self.refresh()

    def refresh(self, asked: str = os.sep) -> OriginReply:
        """Apply the origin's changes, and return its verdict on a path."""
        ended, reply = self.collectives.ended, OriginReply(has_more=True)
        while reply.has_more:
            sent_ns = time.time_ns()
            reply = self._origin.call(records.Changes(os.fsencode(asked), self.collectives.begun))
            least_ns, most_ns = reply.time_ns - time.time_ns(), reply.time_ns - sent_ns
            self._offset_ns = min(max(self._offset_ns, least_ns), most_ns)
            self._read_events()
            for name, entry in sorted(reply.entries.items()):
                self._apply(os.fsdecode(name), entry)
        self._refreshed_after, self._refreshed_s = ended + self._acquisitions, time.monotonic()
        # Code without hooks must not read an old version.
        for path in tuple(self._outdated):
            file, entry = self._files.get(path), self.entry(path)
            if file and not file.is_output and not self.is_current(path):
                if file.used_after == ended or self._open.has(path):  # a process may read it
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
            self._expire_with(entries.values())

    def _expire_with(self, entries: Iterable[OriginEntry]) -> None:
        """Refresh before the next operation if an entry can be a marker for later changes."""
        if any(entry.is_recent for entry in entries):
            self._refreshed_after = -1

    def _apply(self, path: str, entry: OriginEntry | None) -> None:
        parent, name = os.path.split(path)
        if (listing := self._listings.get(parent)) is None or (old := listing.get(name)) == entry:
            return
        self._unordered.add(parent)
        if path in self.links and (entry is None or entry.link != self.links[path]):
            self._discard(path)
        if entry is None or (old and bool(old.kind) != bool(entry.kind)):
            del listing[name]
            self._discard(path)
        if entry is None:
            return
        listing[name] = entry
        if not old or old.kind != entry.kind:  # rank 0 has used it, so the origin may accept more
            self._changed.update(one for one in self.refused if is_below(one, {path}))
        if old and (old.kind, old.version) == (entry.kind, entry.version):
            return
        if path not in self._changed:
            self._removed_after.pop(path, None)
        if old and path in self._listings:  # it has been replaced, or more of it is shared
            self._list([one for one in self._listings if is_below(one, {path})])
        if not entry.kind:
            self._outdated.update([path] * (path in self._files))
        elif parent in self._directories and path not in self._changed and path not in self.links:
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
            if self._files.pop(path, None) or self.links.pop(path, None):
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

    def has_copies(self, path: str) -> bool:
        """Return whether there is a local file at or below a path."""
        return path in self._files or any(map(self.has_copies, self._directories.get(path, ())))

    def make_link(self, path: str, target: bytes) -> None:
        """Replace a local entry by a link, without creating it at the origin."""
        self.deliver()
        self._discard(path)
        if self._directories.pop(path, None) is not None:  # it still has bytecode
            shutil.rmtree(self.root + path)
        self.make_directory(dirname(path))
        os.symlink(target, os.fsencode(self.root + path))
        self._directories[dirname(path)].add(path)
        self.links[path] = _origin_target(target)

    def is_current(self, path: str) -> bool:
        """Return whether a local file has the content that this rank must read."""
        if (file := self._files.get(path)) is None:
            return False
        entry = self.entry(path)
        is_own = path in self._changed or file.written_after == self._synchronizations
        if is_own and not (entry and self._is_merged(path)):
            return True
        is_refused = path in self.refused and path not in self._changed
        return is_refused or (entry is not None and entry.version == file.version)

    def is_rewritten(self, path: str) -> bool:
        """Return whether this rank has replaced a file's whole content since its last delivery."""
        return path in self._changed and path in self._files and self._files[path].is_rewritten

    def _is_merged(self, path: str) -> bool:
        """Return whether the origin adds a file's new bytes to those of the other ranks."""
        return path in self._appended and not self._files[path].is_aside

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
            if not os.path.isfile(path) or not self._origin.has_prefix(path, path, entry.size):
                return False
            self._twins[path] = key
        return True

    def provide(self, path: str, entry: OriginEntry, use: Use) -> None:
        """Prepare the local copy of one of the origin's files for an operation."""
        local, file = self.root + path, self._files.get(path)
        if use in {Use.REPLACE, Use.REMOVE}:
            is_kept = file and (use is Use.REMOVE or file.is_output or self._is_in_use(path))
            if not is_kept:
                self._partial.write_bytes(b"")
                self._install(path, entry, b"")
            self._files[path].identity = entry.identity
        elif not self.is_current(path) and not (use is Use.APPEND and file and file.is_aside):
            self._update(path, entry, use)
        elif use >= Use.MOVE and file and not file.is_output and os.stat(local).st_nlink > 1:
            require_room(self._partial, entry.size)
            shutil.copyfile(local, self._partial)  # the program's directory has the other link
            self._install(path, entry, file.version)
        file = self._file(path)
        file.used_after = self.collectives.ended
        file.is_output |= use >= Use.UPDATE
        file.is_rewritten |= use is Use.REPLACE

    def record_rename(self, old: str, new: str) -> None:
        """Take note that a process renames a file, which may be a task that it takes."""
        if (file := self._files.get(old)) and not file.is_output:
            self.renamed[old] = new

    def record_open(self, path: str, use: Use, process: int) -> None:
        """Take note that a process opens a local file, after ``provide`` if the origin has it."""
        entry = self.entry(path)
        self._open.add(
            path, process, may_change=use >= Use.UPDATE or bool(entry and entry.is_recent)
        )
        if use < Use.UPDATE or (use is Use.APPEND) == (path in self._appended):
            return
        if path in self._changed and use is not Use.REPLACE:  # one delivery is of one kind
            self._deliver([path])
        (self._appended.add if use is Use.APPEND else self._appended.discard)(path)
        if (file := self._files.get(path)) and not file.is_aside:
            is_known = use is Use.APPEND and path not in self.refused
            file.sent = self._content(path) if is_known else Content()

    def _content(self, path: str, size: int | None = None) -> Content:
        size = os.path.getsize(self.root + path) if size is None else size
        return Content(size, digest_of(self.root + path, size))

    def _update(self, path: str, entry: OriginEntry, use: Use) -> None:
        """Fetch the origin's version of a file, without losing local changes."""
        if path in self._files:
            self._inspect(path, 0)  # a write through a mapping causes no event
        if path in self._changed and path in self._files and self._is_merged(path):
            self._deliver([path])
        if self.is_current(path) or (path in self._changed and path not in self._appended):
            return
        try:
            self._download(path, self.entry(path) or entry)
        except PermissionError:  # appending needs no access to the earlier content
            if use is not Use.APPEND:
                raise
            if path not in self._files:
                self._partial.write_bytes(b"")
                self._install(path, entry, b"")

    def _download(self, path: str, entry: OriginEntry) -> None:
        file = self._files.get(path)
        is_same = file and file.identity == entry.identity and self._is_in_use(path)
        if file and (is_same or self._is_merged(path)):
            self._download_in_place(path, file, entry)
        else:
            self._fetch(path, entry)
            self._install(path, entry, entry.version)

    def _fetch(self, path: str, entry: OriginEntry, start: int = 0) -> None:
        if entry.size:
            self._origin.download(path, self._partial, start)
            self._expire_with([entry])
        else:
            self._partial.write_bytes(b"")

    def _download_in_place(self, path: str, file: _File, entry: OriginEntry) -> None:
        local = self.root + path
        known = file.sent.size if self._is_merged(path) else os.path.getsize(local)
        # A log differs only near its end, where each rank has its own lines first.
        start = max(min(known, entry.size) - CHUNK_BYTES, 0)
        start = start if start and self._origin.has_prefix(path, local, start) else 0
        self._fetch(path, entry, start)
        require_room(self._partial, max(entry.size - known, 0))
        size = update_in_place(local, self._partial, start, known)
        copy_attributes(entry, local)
        self._read_events(ignored=path)
        status = os.stat(local)
        file.version, file.identity, file.signature = (
            entry.version,
            entry.identity,
            signature(status),
        )
        file.is_rewritten = file.is_aside = False
        file.sent = self._content(path, size) if path in self._appended else Content()
        self._changed.update([path] * (status.st_size != size))

    def _install(self, path: str, entry: OriginEntry, version: bytes) -> None:
        copy_attributes(entry, self._partial)
        self._origin_times.add(entry.mtime_ns)
        file = self._file(path)
        file.version, file.signature = version, signature(self._partial.stat())
        file.is_output = file.is_rewritten = False
        file.identity, file.sent = entry.identity, Content()
        self._appended.discard(path)
        self._partial.replace(self.root + path)

    def _file(self, path: str) -> _File:
        if path not in self._files:
            self.make_directory(dirname(path))
            self._directories[dirname(path)].add(path)
            self._files[path] = _File()
        return self._files[path]

    # -- open files and locks ---------------------------------------------------------------------

    def _is_in_use(self, path: str) -> bool:
        """Return whether a file is open. A hard link into the program's directory never changes."""
        return self._open.has(path) and os.stat(self.root + path).st_nlink == 1

    def has_open_files(self) -> bool:
        """Return whether a process could read another rank's changes through an open file."""
        return bool(self._open.changing(must_be_readable=True))

    def update_open_files(self) -> list[str]:
        """Bring the origin's changes into the open files, and return those with a conflict."""
        self.synchronize()
        suspects: list[str] = []
        for path in self._open.changing():
            file, entry = self._files.get(path), self.entry(path)
            if not file or not entry or entry.kind:
                continue
            suspects += [path] * entry.has_conflict
            is_same = file.identity == entry.identity or self._is_merged(path)
            if is_same and not (file.is_aside and entry.has_conflict) and not self.is_current(path):
                if not entry.has_conflict and any(map(self._open.has, shared_memory_of(path))):
                    raise OSError(
                        errno.ESTALE, f"another rank has changed the open database {path}"
                    )
                self._update(path, entry, Use.APPEND if path in self._appended else Use.READ)
        return suspects

    def acquire(self, path: str, process: int) -> None:
        """Take note of a lock, after which the rank must see all earlier changes."""
        self._acquisitions += 1
        self._open.add(path, process, may_change=True)

    def claim(self, path: str, *, is_directory: bool, link: bytes = b"") -> bool:
        """Create an entry or a symbolic link for all ranks at once; raises FileExistsError.

        Returns:
            False if the entry cannot be shared, so that the process must create a local one.
        """
        if is_directory and path in self._directories and self.entry(path):
            if time.monotonic() > self._refreshed_s + _FRESH_S:
                self.refresh()
            if self.entry(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        self.deliver()  # the entry may announce this rank's files
        is_removed = self._removed_after.get(path) == self.collectives.ended
        if is_directory and is_removed and self._listed(path):
            return False  # the origin has ignored its removal
        if os.path.lexists(self.root + path) and not self.entry(path):
            return False
        name, ended = os.fsencode(path), self.collectives.ended
        try:
            request = records.Create(name, is_directory, ended, _origin_target(link))
            is_created = self._origin.call_after_batches(request).is_current
        except PermissionError:
            if link:  # the other ranks would miss it
                raise
            return False
        self._acquisitions += is_created
        self.refresh()
        if not is_created:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        self._claims.add(path)
        self._removed_after.pop(path, None)
        if link:
            self.make_link(path, link)
            self.delivered_files += 1
        elif is_directory:
            self.make_directory(path)
        else:
            self._partial.write_bytes(b"")
            entry = self.entry(path) or OriginEntry(SharedKind.FILE, b"", 0, time.time_ns())
            self._install(path, entry, entry.version)
            self._files[path].is_output = True
        return True

    def claim_with(self, path: str, source: str) -> bool:
        """Like ``claim``, create a hard link to a local file. The origin gets a copy."""
        (staged := self._partial.with_suffix(".link")).unlink(missing_ok=True)
        os.link(source, staged)
        try:
            self.deliver()
            with self._origin.batch([path]):
                if is_created := self.claim(path, is_directory=False):
                    staged.replace(self.root + path)
                    self._inspect(path, 0)
                    self._deliver([path])
        finally:
            staged.unlink(missing_ok=True)
        return is_created

    def has_removed_claim(self) -> bool:
        """Return whether a process has removed an entry that may be a lock."""
        if self._claims:
            self._read_events()
        return any(self._is_removed(path) for path in self._claims & self._changed)

    def _is_removed(self, path: str) -> bool:
        return not (path in self._files or path in self._directories or path in self.links)

    # -- local changes ----------------------------------------------------------------------------

    def _read_events(self, ignored: str = "") -> None:
        changed, unknown = self._watcher.changes()
        changed.pop(ignored, None)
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
        if is_machine_local(path):
            return
        is_behind_link = self.links and is_below(dirname(path), self.links)
        local = self.root + path
        status = None if is_behind_link else status_of(local, follows=False)
        is_link = bool(status and stat.S_ISLNK(status.st_mode))
        if status and is_link != (path in self.links) and not self._is_removed(path):
            self._record_removal(path)
        if status and self._is_removed(path) and (entry := self._listed(path)):
            self._retyped.update([path] * (is_link != bool(entry.link) and path in self._changed))
        if is_link:
            self._inspect_link(path)
        elif status and stat.S_ISREG(status.st_mode):
            if change & FileEvent.CONTENT or self._file(path).signature != signature(status):
                file = self._file(path)
                file.is_output = True
                if not file.signature.startswith(f"{status.st_ino}-"):
                    file.is_rewritten, file.identity = True, b""
                self._changed.add(path)
                self._removed_after.pop(path, None)
        elif status and stat.S_ISDIR(status.st_mode):
            if (is_new := path not in self._directories) or change & FileEvent.NAME:
                self._changed.update([path] * is_new)
                self._removed_after.pop(path, None)
                self.make_directory(path)
                self._watcher.watch(local, path)
                self._inspect_entries(path, FileEvent.NAME)
        elif not self._is_removed(path):
            self._record_removal(path)

    def _inspect_link(self, path: str) -> None:
        with suppress(OSError):  # the next event reports its removal
            target = _origin_target(os.readlink(os.fsencode(self.root + path)))
            if self.links.get(path) != target:
                self._directories[dirname(path)].add(path)
                self.links[path] = target
                self._changed.add(path)
                self._removed_after.pop(path, None)

    def _record_removal(self, path: str) -> None:
        for child in self._directories.pop(path, ()):
            if not self._is_removed(child):
                self._record_removal(child)
        self._files.pop(path, None)
        self.links.pop(path, None)
        self.refused.pop(path, None)
        self._appended.discard(path)
        self._changed.add(path)
        self._removed_after[path] = self.collectives.ended

    def _listed(self, path: str) -> OriginEntry | None:
        """Return the origin's entry as far as it is known, even if this rank has removed it."""
        return self._listings.get(dirname(path), {}).get(os.path.basename(path))

    def deliver(self, *, is_last: bool = False) -> None:
        """Send the local changes as one batch."""
        self._read_events()
        paths = self._changed.union(self.refused if is_last else ())
        removed = sorted(filter(self._is_removed, paths), reverse=True)
        # A shell on rank 0 does not wait for the batch's end, so the newest file arrives last.
        statuses = {p: status_of(self.root + p, follows=False) for p in paths}
        times = {
            p: one.st_ctime_ns for p, one in statuses.items() if one and p not in self._directories
        }
        present = sorted(paths.difference(removed), key=lambda p: (times.get(p, 0), p))
        for path in present:
            self.entry(path)  # a first listing during the batch would omit the earlier entry
        is_batch = len(sent := [*present, *filter(self._is_at_origin, removed)]) > 1
        with self._origin.batch(sent) if is_batch else nullcontext():
            # A directory must be empty before a link can take its place.
            early = [p for p in removed if self._retyped and is_below(dirname(p), self._retyped)]
            self._deliver(dict.fromkeys([*early, *present, *removed]))

    def has_due_change(self, idle_s: float) -> bool:
        """Return whether another rank may wait for a change: a finished file, or a removal."""
        self._read_events()
        statuses = filter(None, (status_of(self.root + p, follows=False) for p in self._changed))
        return any(abs(time.time() - one.st_mtime) >= idle_s for one in statuses) or any(
            path in self._changed and self._is_removed(path) for path in self.consumed
        )

    def _is_at_origin(self, path: str) -> bool:
        return bool(self._listed(path)) or path in self._claims or path in self.renamed

    def _deliver(self, paths: Iterable[str]) -> None:
        for path in paths:
            status = status_of(self.root + path, follows=False)
            try:
                if self._is_at_origin(path) or not self._is_removed(path):
                    self._send(path, status)
                self.refused.pop(path, None)
            except OSError as error:
                if error.errno == errno.EACCES and status:
                    self.refused[path] = error.with_traceback(None)
                elif error.errno == errno.EBUSY or os.path.lexists(self.root + path):
                    raise OSError(error.errno, error.strerror, path) from error
            self._changed.discard(path)

    def _send(self, path: str, status: os.stat_result | None) -> None:
        name, ended = os.fsencode(path), self.collectives.ended
        self.entry(path)  # subscribes to the directory
        if path in self._retyped:
            self._origin.call(records.Remove(name, ended))
            self._retyped.discard(path)
        if path in self.links:
            entry = self._origin.call(records.DeliverLink(name, self.links[path], ended)).entries[
                name
            ]
            self.delivered_files += 1
        elif file := self._files.get(path):
            self.renamed.pop(path, None)
            mtime_ns = status.st_mtime_ns if status else time.time_ns()
            base, is_append = None if file.is_rewritten else file.version, self._is_merged(path)
            reply, file.sent = self._origin.upload(
                path,
                self.root + path,
                file.sent,
                base,
                ended,
                mtime_ns=mtime_ns + self._offset_ns * (mtime_ns not in self._origin_times),
                identity=file.identity,
                is_append=is_append,
            )
            entry = reply.entries[name]
            self.delivered_files += not is_append
            file.version = entry.version if entry and reply.is_current else b""
            file.identity = entry.identity if entry else b""
            file.signature, file.written_after = signature(status), self._synchronizations
            file.is_aside, file.is_rewritten = reply.is_aside and not reply.is_current, False
        elif path in self._directories:
            entry = self._origin.call(records.MakeDirectory(name)).entries[name]
        else:
            self._claims.discard(path)
            version, target = self.consumed.pop(path, b""), os.fsencode(self.renamed.get(path, ""))
            reply = self._origin.call(records.Remove(name, ended, version, target))
            self.renamed.pop(path, None)
            entry = reply.entries[name]
            if reply.is_current:  # any entry is then another rank's new one
                self._removed_after.pop(path, None)
        self._apply(path, entry)


def _origin_target(target: bytes) -> bytes:
    """Return a link's target without the mirror's directory."""
    return target and os.fsencode(original(os.fsdecode(target)))


def copy_attributes(entry: OriginEntry, path: str | Path) -> None:
    """Give a local file the time and the permissions of an entry."""
    os.chmod(path, 0o755 if entry.is_executable else 0o644)
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
