"""Serves the user's files to the other ranks, in the run's supervisor."""

import errno
import io
import os
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.ranks.files import records
from greedw_daemon.ranks.files.access import Access
from greedw_daemon.ranks.files.outputs import Outputs
from greedw_daemon.ranks.files.paths import (
    Collectives,
    digest_of,
    locked_journal,
    newest,
    status_of,
    version_of,
)
from greedw_daemon.ranks.files.records import (
    CHUNK_BYTES,
    OriginEntry,
    OriginReply,
    Request,
    SharedKind,
)
from greedw_daemon.system.directory_watcher import DirectoryWatcher, FileEvent
from greedw_p2p.interception.policy import Use
from greedw_p2p.record import pack, unpack
from greedw_p2p.shipping.file_layout import FileLayout

_DECODER: "msgspec.msgpack.Decoder[Request]" = msgspec.msgpack.Decoder(Request)
_ENTRY_BYTES_MAX: Final = 40
"""The encoded size of an entry, without its name."""


@cache
def _outputs_of(layout: bytes) -> Outputs:
    """Return the state that outlasts a restart. A supervisor has one run."""
    return Outputs(Access(unpack(layout, FileLayout)))


class OriginServer:
    """The origin of the shared disk, for one start of a run. ``scratch`` is that of rank 0."""

    def __init__(self, layout: FileLayout, scratch: Path) -> None:
        self.has_rank_0_exited = False
        self._scratch, self._outputs = scratch.absolute(), _outputs_of(pack(layout))
        self._outputs.start(self._scratch)
        self._access, self._watcher = self._outputs.access, DirectoryWatcher()
        self._collectives, self._started_ns = Collectives(scratch), time.time_ns()
        self._listings: dict[str, dict[str, OriginEntry]] = {}
        self._subscribers = defaultdict[str, set[int]](set)
        self._unreported = defaultdict[int, dict[str, None]](dict)
        self._unlisted: dict[tuple[int, str], dict[str, None]] = {}
        self._changes = Counter[str]()
        self._aliases = defaultdict[str, set[str]](set)
        """The paths whose content comes from another file, by that file."""

    def handle(self, rank: int, payload: bytes) -> bytes:
        """Return the reply to a request, which may be malformed."""
        try:
            return pack(self._serve(rank, _DECODER.decode(payload)))
        except OSError as error:
            code, text = error.errno or errno.EIO, error.strerror or str(error)
        except (ValueError, OverflowError, RuntimeError, msgspec.DecodeError) as error:
            code, text = errno.EINVAL, f"invalid file request: {error}"
        return pack(OriginReply(errno=code, problem=os.fsencode(text[:500])))

    def finish(self) -> list[str]:
        """Stop serving, and return notes for the user."""
        self._watcher.close()
        with suppress(OSError), locked_journal(self._scratch) as journal:
            self._read_journal(journal)
        for path in self._outputs.copies:
            self._outputs.drop_equal_copies(path)
        return self._outputs.notes()

    def _serve(self, rank: int, request: Request) -> OriginReply:
        path = os.fsdecode(request.path)
        if path != os.path.normpath(os.sep + path.lstrip(os.sep)) or "\0" in path:
            raise ValueError("the path is not absolute and normalized")
        begun = self._collectives.begun  # the journal then has all earlier uses
        with locked_journal(self._scratch) as journal:
            self._read_journal(journal)
            self._read_events()
            if not isinstance(request, records.Changes | records.List | records.ReadChunk):
                return self._change(rank, path, request)  # rank 0 cannot begin to write meanwhile
        match request:
            case records.Changes():
                problem = self._access.refusal(path)
                is_behind = begun <= request.collectives and not self.has_rank_0_exited
                return OriginReply(
                    self._page(self._unreported[rank], ""),
                    has_more=bool(self._unreported[rank]),
                    is_pending=is_behind and not self._access.is_used(path),
                    is_withheld=bool(problem) and self._access.is_sharable(path),
                    problem=problem.encode(),
                )
            case records.List():
                return self._list(rank, path, is_first=request.is_first)
            case records.ReadChunk():
                return self._read(path, request.offset)

    def _read(self, path: str, offset: int | None) -> OriginReply:
        self._access.check_read(path)
        if offset is None:
            return OriginReply(data=digest_of(newest(self._scratch, path)))
        with open(newest(self._scratch, path), "rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            data = os.pread(file.fileno(), CHUNK_BYTES, offset)
        return OriginReply(data=data, size=status.st_size, inode=status.st_ino)

    def _change(self, rank: int, path: str, request: Request) -> OriginReply:
        self._access.check_write(path)
        reply = OriginReply()
        match request:
            case records.WriteChunk():
                self._outputs.write(rank, path, request)
                return reply
            case records.DeliverFile():
                reply = self._outputs.commit(
                    rank, path, request, is_later=self._is_later(path, request)
                )
            case records.MakeDirectory():
                self._outputs.make_directory(rank, path)
            case _:
                self._outputs.remove(rank, path)
        self._update([path])
        self._read_events()
        return msgspec.structs.replace(reply, entries={request.path: self._entry(path)})

    def _is_later(self, path: str, request: records.DeliverFile) -> bool:
        """Return whether a collective separates a rank's write from the file's last change."""
        status, entry = status_of(path), self._entry(path)
        if not status or not entry or entry.kind or request.base not in {None, entry.version}:
            return False
        number = request.collectives
        return status.st_ctime_ns < (
            self._collectives.begun_ns(number) if number else self._started_ns
        )

    def _list(self, rank: int, path: str, *, is_first: bool) -> OriginReply:
        is_visible = self._access.is_visible(path, self._access.kind(os.path.dirname(path)))
        if is_first and is_visible and os.path.isdir(path):
            self._watcher.watch(path, path)
            self._unlisted[rank, path] = dict.fromkeys(reversed(self._scan(path)))
            self._subscribers[path].add(rank)
        names = self._unlisted.pop((rank, path), {})
        entries = self._page(names, path)
        if names:
            self._unlisted[rank, path] = names
        return OriginReply(entries, has_more=bool(names))

    def _page(self, names: dict[str, None], directory: str) -> dict[bytes, OriginEntry | None]:
        """Remove as many of the last names as fit into a reply, and return their entries."""
        entries, nbytes = dict[bytes, OriginEntry | None](), 0
        while names and nbytes < CHUNK_BYTES:
            key = names.popitem()[0]
            parent, name = os.path.split(os.path.join(directory, key))
            entries[encoded := os.fsencode(key)] = self._listings[parent].get(name)
            nbytes += len(encoded) + _ENTRY_BYTES_MAX
        return entries

    def _scan(self, directory: str) -> list[str]:
        """Update a directory's entries, and return their names in the order that rank 0 sees."""
        listing = self._listings.setdefault(directory, {})
        try:
            names = os.listdir(directory)
        except OSError:  # a parent of the project may be searchable but not readable
            names = self._access.visible_names(directory)
        self._update(os.path.join(directory, name) for name in {*names, *listing})
        return [name for name in names if name in listing]

    def _read_journal(self, journal: io.FileIO) -> None:
        journal.seek(0)
        if uses := journal.read().split(b"\0")[:-1]:
            journal.truncate(0)
            changed: set[str] = set()
            for use in uses:
                with suppress(OSError, RuntimeError):  # a loop of links
                    changed.update(self._access.record(os.fsdecode(use[1:]), Use(use[0])))
            self._update(changed)

    def _read_events(self) -> None:
        changed, unknown = self._watcher.changes()
        for path, change in tuple(changed.items()):
            self._outputs.drop_equal_copies(path)
            for alias in self._aliases.get(path, ()):
                changed[alias] = changed.get(alias, 0) | change
        listed = (
            p for p in changed if os.path.basename(p) in self._listings.get(os.path.dirname(p), ())
        )
        self._changes.update(p for p in listed if changed[p] & (FileEvent.CONTENT | FileEvent.NAME))
        self._update(
            {*changed, *(os.path.dirname(p) for p in changed if changed[p] & FileEvent.NAME)}
        )
        for directory in unknown:
            self._scan(directory)

    def _update(self, paths: Iterable[str]) -> None:
        """Compare paths with their listed entries, and queue the changes for the subscribers."""
        kind_of = cache(self._access.kind)
        for path in paths:
            parent, name = os.path.split(path)
            if (listing := self._listings.get(parent)) is None or not name:
                continue
            entry = self._entry(path) if self._access.is_visible(path, kind_of(parent)) else None
            if entry != listing.pop(name, None):
                for rank in self._subscribers[parent]:
                    self._unreported[rank][path] = None
            if entry:
                listing[name] = entry

    def _entry(self, path: str) -> OriginEntry | None:
        source = newest(self._scratch, path)
        if source != path or os.path.islink(path):
            self._aliases[source := os.path.realpath(source)].add(path)
            if os.path.isdir(parent := os.path.dirname(source)):
                self._watcher.watch(parent, parent)
        if (status := status_of(source)) is None:
            return None
        if stat.S_ISDIR(status.st_mode):
            version = version_of(str(status.st_ino), None, self._changes[path])
            return OriginEntry(self._access.kind(path), version, 0, status.st_mtime_ns)
        if not stat.S_ISREG(status.st_mode):
            return None
        version, is_executable = (
            version_of(path, status, self._changes[path]),
            status.st_mode & stat.S_IXUSR,
        )
        return OriginEntry(
            SharedKind.FILE, version, status.st_size, status.st_mtime_ns, bool(is_executable)
        )
