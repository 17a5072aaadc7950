"""Serves the user's files to the other ranks, in the run's supervisor."""

import errno
import io
import os
import stat
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.scripts.rank_files import records
from greedw_cli.scripts.rank_files.batches import Batches
from greedw_cli.scripts.rank_files.conflicts import RENAME_HINT
from greedw_cli.scripts.rank_files.homes import compare_home
from greedw_cli.scripts.rank_files.paths import (
    TEMPORARY_DIRECTORIES,
    PrivatePathError,
    digest_of,
    locked_journal,
    newest,
    shared_memory_of,
    signature,
    status_of,
    version_of,
)
from greedw_cli.scripts.rank_files.records import (
    CHUNK_BYTES,
    OriginEntry,
    OriginReply,
    Request,
    SharedKind,
)
from greedw_cli.scripts.rank_files.repeated_work import RepeatedWork
from greedw_cli.scripts.rank_start.orders import LaunchFiles, LaunchOrder
from greedw_cli.scripts.supervisor.file_server.access import Access
from greedw_cli.scripts.supervisor.file_server.origin_locks import OriginLocks
from greedw_cli.scripts.supervisor.file_server.outputs import Circumstances, Outputs
from greedw_daemon.system.proc_files import open_files
from greedw_p2p.compute.interception.directory_watcher import DirectoryWatcher, FileEvent
from greedw_p2p.compute.interception.policy import Use
from greedw_p2p.compute.shipping.file_layout import FileLayout
from greedw_p2p.record import pack, unpack

_DECODER: "msgspec.msgpack.Decoder[Request]" = msgspec.msgpack.Decoder(Request)
_Query = records.Changes | records.List | records.CheckRead | records.Digest | records.ReadChunk
_Comparison = records.CompareWork | records.CompareHome
_ENTRY_BYTES_MAX: Final = 60
"""The encoded size of an entry, without its name and its link."""


@cache
def _outputs_of(layout: bytes) -> Outputs:
    """Return the state that outlasts a restart. A supervisor has one run."""
    return Outputs(Access(unpack(layout, FileLayout)))


class OriginServer:
    """The origin of the shared disk, for one start of a run. ``scratch`` is that of rank 0."""

    def __init__(self, layout: FileLayout, scratch: Path) -> None:
        self.has_rank_0_exited = False
        self.problem = ""
        """After ``finish``, the reason why the files are not those of one shared disk."""

        self._scratch, self._outputs = scratch.absolute(), _outputs_of(pack(layout))
        self._outputs.start(self._scratch)
        self._access, self._watcher = self._outputs.access, DirectoryWatcher()
        self._order, self._started_ns = self._outputs.order, time.time_ns()
        self._locks, self._batches = OriginLocks(), Batches(self._scratch)
        self._work = RepeatedWork(self._order)
        self._writers = defaultdict[str, set[int]](set)
        """The processes of rank 0 that have opened a path to write at an offset."""

        self._listings: dict[str, dict[str, OriginEntry]] = {}
        self._subscribers = defaultdict[str, set[int]](set)
        self._unreported = defaultdict[int, dict[str, None]](dict)
        self._unlisted: dict[tuple[int, str], dict[str, None]] = {}
        self._changes, self._renamings = Counter[str](), Counter[str]()
        self._aliases = defaultdict[str, set[str]](set)
        """The paths whose content comes from another file, by that file."""

    def handle(self, rank: int, payload: bytes) -> bytes:
        """Return the reply to a request, which may be malformed."""
        is_private = False
        try:
            return pack(self._serve(rank, _DECODER.decode(payload)))
        except OSError as error:
            code, text = error.errno or errno.EIO, error.strerror or str(error)
            is_private = isinstance(error, PrivatePathError)
        except (ValueError, OverflowError, RuntimeError, msgspec.DecodeError) as error:
            code, text = errno.EINVAL, f"invalid file request: {error}"
        return pack(OriginReply(errno=code, problem=os.fsencode(text[:500]), is_private=is_private))

    def on_rank_lost(self, rank: int) -> None:
        """Release the locks of a rank that the run continues without."""
        self._locks.release(rank)
        self._update(self._batches.end(rank), is_complete=True)

    def stop(self) -> None:
        """Stop serving. Rank 0 may still save, and must wait neither for a reply nor for a lock."""
        self._order.collectives.end_run()
        self._watcher.close()
        self._locks.release()
        self._batches.end()

    def finish(self) -> list[str]:
        """Stop serving, and return notes for the user."""
        self.stop()
        with suppress(OSError), locked_journal(self._scratch) as journal:
            self._read_journal(journal)
        for path in self._outputs.copies:
            self._outputs.drop_equal_copies(path)
        self.problem = self._outputs.complete()
        self._outputs.mark_copies()
        return self._outputs.notes()

    def _serve(self, rank: int, request: Request) -> OriginReply:
        if isinstance(request, records.NextOrder):
            orders = LaunchFiles(self._scratch).orders()
            if self.has_rank_0_exited:
                orders += bytes([LaunchOrder.EXIT])
            return OriginReply(data=orders[request.done :][:1])
        path = _checked(request.path)
        begun = self._order.collectives.begun  # the journal then has all earlier uses
        with locked_journal(self._scratch) as journal:
            self._read_journal(journal)
            self._read_events()
            if not isinstance(request, _Query | _Comparison):
                return self._change(rank, path, request)  # rank 0 cannot begin to write meanwhile
        if isinstance(request, _Comparison):
            return self._compare(rank, path, request)
        return self._query(rank, path, request, begun)

    def _query(self, rank: int, path: str, request: _Query, begun: int) -> OriginReply:
        match request:
            case records.Changes():
                return self._changes_for(rank, path, is_behind=begun <= request.collectives)
            case records.List():
                return self._list(rank, path, is_first=request.is_first)
            case records.CheckRead():
                return OriginReply(problem=os.fsencode(self._read_problem(rank, path, request)))
            case records.Digest():
                self._access.check_read(path)
                return OriginReply(data=digest_of(newest(self._scratch, path), request.size))
            case records.ReadChunk():
                return self._read(path, request.offset)

    def _compare(self, rank: int, path: str, request: _Comparison) -> OriginReply:
        if isinstance(request, records.CompareHome):
            return compare_home(path, request, rank, self._order)
        mixed = self._work.compare(rank, lambda path: len(self._listings.get(path, ())))
        return OriginReply(data=os.fsencode(mixed or ""))

    def _read_problem(self, rank: int, path: str, request: records.CheckRead) -> str:
        outputs, ended = self._outputs, request.collectives
        if request.target:
            return outputs.move_problem(rank, path, _checked(request.target))
        if request.use is not Use.READ:
            return outputs.removal_problem(rank, path, ended, is_listed=request.use is Use.LIST)
        problem = outputs.read_problem(rank, path, ended, is_open=request.is_open)
        self._update([path])
        return problem

    def _changes_for(self, rank: int, path: str, *, is_behind: bool) -> OriginReply:
        # A rank can read its own files of an earlier run, such as its part of a checkpoint.
        is_refused = path != os.sep and self._access.refusal(path)
        if (
            is_refused
            and self._access.may_be_output(path)
            and self._outputs.is_own_tree(rank, path)
        ):
            self._update(self._access.add_earlier_output(path))
        entries, has_more = self._page(self._unreported[rank], ""), bool(self._unreported[rank])
        if path == os.sep:
            return OriginReply(entries, has_more, time_ns=time.time_ns())
        problem = self._access.refusal(path)
        # Rank 0 cannot get to the path while it waits for this rank's lock.
        is_blocked = 0 < self._order.acquired_ns(rank) < self._order.collectives.blocked_ns
        is_running = not self.has_rank_0_exited and not (is_blocked and self._locks.paths_of(rank))
        is_withheld = self._access.is_withheld if problem else self._access.is_withheld_data
        return OriginReply(
            entries,
            has_more,
            is_pending=is_behind and is_running and not self._access.is_settled(path),
            is_withheld=is_withheld(path),
            problem=os.fsencode(str(problem.strerror)) if problem else b"",
            is_private=isinstance(problem, PrivatePathError),
            time_ns=time.time_ns(),
        )

    def _read(self, path: str, offset: int) -> OriginReply:
        self._access.check_read(path)
        if self._batches.has(path):
            return OriginReply(is_pending=True)
        self._access.check_transfer(path)
        with open(newest(self._scratch, path), "rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            data = os.pread(file.fileno(), CHUNK_BYTES, offset)
        return OriginReply(data=data, size=status.st_size, inode=status.st_ino)

    def _change(self, rank: int, path: str, request: Request) -> OriginReply:
        reply, changed = OriginReply(), [path]
        if not self._is_visible(path):
            changed += map(str, Path(path).parents)
        if isinstance(request, records.Overwrite | records.Rename) != (rank == 0):
            raise ValueError(f"rank {rank} cannot send {type(request).__name__}")
        match request:
            case records.Overwrite():
                if path not in self._locks.paths_of():  # its name must keep its lock
                    self._outputs.before_overwrite(path)
            case records.Rename():
                changed += self._outputs.move(path, _checked(request.target))
            case records.Announce():
                self._announce(rank, request)
            case records.SetLocks():
                self._set_locks(rank, path, request)
            case records.DeliverLink():
                self._check_write(rank, path)
                self._outputs.replace_link(rank, path, request)
                self._work.record(rank, path, request.collectives)
            case records.Create():
                reply = self._create(rank, path, request)
            case records.WriteChunk():
                self._check_write(rank, path)
                self._outputs.write(rank, path, request)
                return reply
            case records.DeliverFile():
                self._check_write(rank, path, is_append=request.is_append)
                now = self._circumstances(rank, path, request)
                reply = self._outputs.commit(rank, path, request, now)
                self._work.record(rank, path, request.collectives)
                self._renamings.update(
                    [path] * (reply.is_aside and reply.is_current and not now.is_same_file)
                )
            case records.Remove():
                self._access.check_write(path, may_be_hidden=True)
                if request.target and (
                    problem := self._outputs.move_problem(rank, path, _checked(request.target))
                ):
                    raise OSError(errno.EBUSY, f"{problem}; {RENAME_HINT}")
                is_seen = bool((entry := self._entry(path)) and entry.version == request.version)
                is_removed = self._outputs.remove(rank, path, request, is_seen=is_seen)
                if is_removed:
                    self._batches.record_removal(rank, path)
                reply = OriginReply(is_current=is_removed)
            case _:
                self._check_write(rank, path)
                self._outputs.make_directory(rank, path)
        self._update(changed)
        self._read_events()
        entry = self._entry(path) if self._is_visible(path) else None
        return msgspec.structs.replace(reply, entries={request.path: entry})

    def _announce(self, rank: int, request: records.Announce) -> None:
        if request.paths:
            self._batches.announce(rank, map(_checked, request.paths))
            return
        self._update(ended := self._batches.end(rank), is_complete=True)
        # The rank knows these entries from replies, which the listings may never have had.
        for path in ended:
            if rank in self._subscribers.get(os.path.dirname(path), ()):
                self._unreported[rank][path] = None

    def _is_visible(self, path: str) -> bool:
        return self._access.is_visible(path, self._access.kind(os.path.dirname(path)))

    def _check_write(self, rank: int, path: str, *, is_append: bool = False) -> None:
        """A rank may add hidden files to caches and under a lock, and append where rank 0 does."""
        is_expected = self._access.expects_output(path) or bool(self._locks.paths_of(rank))
        is_free = not os.path.lexists(path) or self._outputs.is_own(rank, path)
        is_joint = is_append and path in self._access.written
        self._access.check_write(path, may_be_hidden=(is_expected and is_free) or is_joint)

    def _create(self, rank: int, path: str, request: records.Create) -> OriginReply:
        """Create an entry that may be a lock, so that its name can also be hidden."""
        self._access.check_write(path, may_be_hidden=True)
        if (must_wait := self._batches.must_wait(rank, path)) or self._batches.is_removing(path):
            return OriginReply(is_pending=must_wait)
        if link := os.fsdecode(request.link):
            self._work.record(rank, path, request.collectives)
        try:
            self._outputs.create(rank, path, is_directory=request.is_directory, link=link)
        except FileExistsError:
            self._access.reveal(path)
            is_inner = self._access.kind(os.path.dirname(path)) > SharedKind.PARTIAL
            is_plain = not os.path.basename(path).startswith(".")
            if request.is_directory and is_inner and is_plain and os.path.isdir(path):
                self._access.accept_entries(path)
            return OriginReply()
        self._order.record_acquisition(rank, request.collectives)
        if link:
            self._order.record_delivery(path, rank, request.collectives)
        self._access.reveal(path)
        with suppress(PermissionError):  # a hidden directory stays empty until rank 0 uses it
            if request.is_directory:
                self._check_write(rank, os.path.join(path, "entry"))
            self._access.add_output(path)
        return OriginReply(is_current=True)

    def _set_locks(self, rank: int, path: str, request: records.SetLocks) -> None:
        if request.is_acquisition:
            self._create_lock_file(rank, path)
        elif path not in self._locks.paths_of(rank):
            return
        sources = self._lock_sources(rank, path, request)
        self._locks.set((rank, path, request.inode), sources, request.locks)
        if request.is_acquisition:
            self._order.record_acquisition(rank, request.collectives)

    def _lock_sources(self, rank: int, path: str, request: records.SetLocks) -> list[str]:
        """Return a file and its copies, because another rank may have locked any of them."""
        sources = {newest(self._scratch, path)}
        if path not in self._locks.paths_of(rank):  # or it would wait for its own earlier version
            sources.update(filter(os.path.exists, (path, *self._outputs.copies.get(path, ()))))
        # On this machine, the rank's own lock would block a second one on the same file.
        own = request.inode, request.ctime_ns
        statuses = {source: status_of(source) for source in sorted(sources)}
        return [s for s, one in statuses.items() if not one or (one.st_ino, one.st_ctime_ns) != own]

    def _create_lock_file(self, rank: int, path: str) -> None:
        """A lock in a temporary directory excludes all ranks, even if its file is not shared."""
        roots = *TEMPORARY_DIRECTORIES, tempfile.gettempdir()
        is_temporary = os.path.dirname(path) in roots and not os.path.islink(path)
        if not is_temporary:
            self._access.check_write(path, may_be_hidden=True)
        with suppress(FileExistsError):
            self._outputs.create(rank, path, is_directory=False)
            if not is_temporary:
                self._access.add_output(path)

    def _is_in_turn(self, rank: int, collectives: int) -> bool:
        return bool(self._locks.paths_of(rank)) or self._order.has_acquired(rank, collectives)

    def _circumstances(self, rank: int, path: str, request: records.DeliverFile) -> Circumstances:
        checked = signature(status_of(newest(self._scratch, path)))
        if not (entry := self._entry(path)) or entry.kind:
            return Circumstances()
        source = os.path.realpath(newest(self._scratch, path))
        is_in_turn = self._is_in_turn(rank, request.collectives)
        is_locked, memory = path in self._locks.paths_of(rank), shared_memory_of(source)
        is_wanted = {source, *memory}.__contains__
        processes = self._writers.get(path, ()) if is_in_turn or request.is_append else ()
        files = [one for process in processes for one in open_files(process, is_wanted)]
        is_busy = any(one.flags & os.O_ACCMODE and not one.flags & os.O_APPEND for one in files)
        is_later = (
            request.base in {None, entry.version}
            and self._order.follows_last_change(source, rank, request.collectives)
            and not any(one.path in memory for one in files)
        )
        is_later |= is_locked and not entry.size  # a waiting rank may truncate a lock file
        is_same_file = request.identity == entry.identity
        return Circumstances(is_later, is_same_file, is_locked, is_in_turn, is_busy, checked)

    def _list(self, rank: int, path: str, *, is_first: bool) -> OriginReply:
        if is_first and self._is_visible(path) and os.path.isdir(path):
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
        while names and nbytes < CHUNK_BYTES - records.PATH_BYTES_MAX:
            key = names.popitem()[0]
            parent, name = os.path.split(os.path.join(directory, key))
            entry = entries[encoded := os.fsencode(key)] = self._listings[parent].get(name)
            nbytes += len(encoded) + _ENTRY_BYTES_MAX + (len(entry.link) if entry else 0)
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
        if lines := journal.read().split(b"\0")[:-1]:
            journal.truncate(0)
            changed: set[str] = set()
            for line in lines:
                number, is_new, process, path = os.fsdecode(line).split(" ", 3)
                if (use := Use(int(number))) >= Use.UPDATE and use is not Use.APPEND:
                    self._writers[path].add(int(process))
                if is_new == "1":
                    self._outputs.forget(path)
                elif use is Use.MAKE_DIRECTORY and os.path.isdir(path):
                    self._outputs.conflicts.end_removal(path)
                with suppress(OSError, RuntimeError):  # a loop of links
                    changed.update(self._access.record(path, use, is_new=is_new == "1"))
            self._update(changed)

    def _read_events(self) -> None:
        changed, unknown = self._watcher.changes()
        for path, change in tuple(changed.items()):
            self._outputs.drop_equal_copies(path)
            if change & FileEvent.NAME:
                self._outputs.on_new_name(path)
            for alias in self._aliases.get(path, ()):
                # A rank's copy stands for the same file, however it is stored.
                is_copy = change & FileEvent.NAME and not os.path.islink(alias)
                changed[alias] = changed.get(alias, 0) | (FileEvent.CONTENT if is_copy else change)
        listed = [
            p for p in changed if os.path.basename(p) in self._listings.get(os.path.dirname(p), ())
        ]
        self._changes.update(p for p in listed if changed[p] & (FileEvent.CONTENT | FileEvent.NAME))
        self._renamings.update(p for p in listed if changed[p] & FileEvent.NAME)
        self._update(
            {*changed, *(os.path.dirname(p) for p in changed if changed[p] & FileEvent.NAME)}
        )
        for directory in unknown:
            self._scan(directory)

    def _update(self, paths: Iterable[str], *, is_complete: bool = False) -> None:
        """Compare paths with their listed entries, and queue the changes for the subscribers.

        A path of a batch waits for its end, unless another batch with that path ``is_complete``.
        """
        kind_of = cache(self._access.kind)
        for path in paths:
            parent, name = os.path.split(path)
            if (
                (listing := self._listings.get(parent)) is None
                or not name
                or (self._batches.has(path) and not is_complete)
            ):
                continue
            entry = self._entry(path) if self._access.is_visible(path, kind_of(parent)) else None
            if entry != listing.pop(name, None):
                for rank in self._subscribers[parent]:
                    self._unreported[rank][path] = None
            if entry:
                listing[name] = entry

    def _entry(self, path: str) -> OriginEntry | None:
        entry = self._followed_entry(path)
        with suppress(OSError):
            link = os.readlink(os.fsencode(path))
            missing = OriginEntry(SharedKind.FILE, b"", is_recent=True, is_dangling=True)
            return msgspec.structs.replace(entry or missing, link=link)
        return entry

    def _followed_entry(self, path: str) -> OriginEntry | None:
        source = newest(self._scratch, path)
        if source != path or os.path.islink(path):
            self._aliases[source := os.path.realpath(source)].add(path)
            if os.path.isdir(parent := os.path.dirname(source)):
                self._watcher.watch(parent, parent)
        if (status := status_of(source)) is None or self._outputs.is_unlisted(path):
            return None
        is_recent = status.st_ctime_ns >= self._started_ns
        if stat.S_ISDIR(status.st_mode):
            version = version_of(str(status.st_ino), None, self._changes[path])
            kind, has_conflict = self._access.kind(path), self._outputs.has_conflict(path)
            return OriginEntry(
                kind, version, 0, status.st_mtime_ns, is_recent=is_recent, has_conflict=has_conflict
            )
        if not stat.S_ISREG(status.st_mode):
            return None
        named = status if source == path else status_of(path) or status
        return OriginEntry(
            SharedKind.FILE,
            version_of(path, status, self._changes[path]),
            status.st_size,
            status.st_mtime_ns,
            is_executable=bool(status.st_mode & stat.S_IXUSR),
            # A file system reuses the numbers of inodes.
            identity=version_of(str(named.st_ino), None, self._renamings[path]),
            is_recent=is_recent,
            has_conflict=self._outputs.has_conflict(path),
        )


def _checked(given: bytes) -> str:
    path = os.fsdecode(given)
    if path != os.path.normpath(os.sep + path.lstrip(os.sep)) or "\0" in path:
        raise ValueError("the path is not absolute and normalized")
    return path
