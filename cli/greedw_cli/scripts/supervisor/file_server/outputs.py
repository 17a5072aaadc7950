"""Stores the other ranks' files on the user's machine, without destroying anyone else's.

A change to someone else's file goes to a *copy* with the rank in its name. Readers get that copy if
the change follows the file's last one, and otherwise there is a conflict. Two kinds of changes go
to the file itself: appended bytes, and changes under a lock. At the end, a copy that readers would
get takes the file's name. The run fails if a file still lacks changes that one disk would have.

A rank's file has a *mark*: the last five digits of its modification time are a hash of the rank,
the size and the other digits. The mark survives renaming and later runs, and any other writer
destroys it.

An unmarked file whose name contains a rank's number is that rank's part of an older checkpoint, as
torchrun has written it. The rank replaces it, because rank 0 replaces the other parts. The older
version stays under another name, as does a file of the user that a rank locks and changes. Listings
omit these copies and backups. They get a mark of their own at the end, so later runs omit them too.
"""

import errno
import filecmp
import itertools
import mmap
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from greedw_cli.scripts.rank_files import paths
from greedw_cli.scripts.rank_files.conflicts import (
    REMOVAL_HINT,
    Conflict,
    Conflicts,
    Write,
    WriteOrder,
)
from greedw_cli.scripts.rank_files.paths import (
    REPLACEMENTS,
    digest_of,
    newest,
    signature,
    status_of,
)
from greedw_cli.scripts.rank_files.records import (
    DeliverFile,
    DeliverLink,
    OriginReply,
    Remove,
    WriteChunk,
)
from greedw_cli.scripts.supervisor.file_server.access import Access
from greedw_daemon.system.file_systems import rename_without_replacing
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.file_layout import is_within, replace_prefix
from greedw_p2p.disk_limit import require_room


class Circumstances(NamedTuple):
    """The relation of a delivery to the file that readers of its path get now.

    Attributes:
        is_later: the rank has seen the file's last change, so a shared disk would take this one.
        is_same_file: the rank has changed its copy in place.
        is_locked: the rank has a lock on the file itself.
        is_in_turn: the rank holds or has just acquired any lock.
        is_busy: rank 0 has the file open, and would write over bytes that are added to it.
        checked: the signature of the file to which the other attributes apply.
    """

    is_later: bool = False
    is_same_file: bool = False
    is_locked: bool = False
    is_in_turn: bool = False
    is_busy: bool = False
    checked: str = ""


class Outputs:
    """The files that the ranks above 0 have delivered during a run, including its restarts."""

    def __init__(self, access: Access) -> None:
        self.access: Final = access
        self.copies: Final[dict[str, set[str]]] = {}
        """The files with a rank in their name, by the path that the ranks have written."""

        self.conflicts: Final = Conflicts()
        self.order: WriteOrder
        self._backups: list[str] = []
        self._unlisted: set[str] = set()
        self._scratch = Path()
        self._received: dict[int, tuple[str, int]] = {}
        self._owners: dict[str, int] = {}
        """Ranks by a path that they have created, and by signature if the mark is rounded."""

        self._replacements: dict[str, str] = {}
        self._replaced: dict[str, tuple[str, Write]] = {}
        """For each path whose readers get a copy, its own signature and the copy's delivery."""

        self._appended: set[str] = set()
        self._new_names: set[str] = set()
        """The paths to which rank 0 has renamed files that may have a copy."""

        self._updates: set[str] = set()
        """The signature of each copy in which a rank has changed only a part of a file."""

    def start(self, scratch: Path) -> None:
        """Prepare a start or restart of the run."""
        self._scratch, self._received, self.order = scratch, {}, WriteOrder(scratch)
        self.conflicts.start(scratch)
        for key, copy in tuple(self._replacements.items()):
            self._redirect(key, copy)
        for path in itertools.chain(self._backups, *self.copies.values()):
            self._unlist(path)

    def write(self, rank: int, path: str, request: WriteChunk) -> None:
        """Store a chunk. A rank delivers one file at a time."""
        staged, (previous, nbytes) = self._staged(rank), self._received.get(rank, ("", 0))
        if previous != path:
            staged.unlink(missing_ok=True)
            staged.touch()
            nbytes = 0
        require_room(staged, max(request.offset - nbytes, 0) + len(request.data))
        with staged.open("r+b") as file:
            file.seek(request.offset)
            file.write(request.data)
        self._received[rank] = path, nbytes + len(request.data)

    def commit(self, rank: int, path: str, request: DeliverFile, now: Circumstances) -> OriginReply:
        """Store a file."""
        if os.path.islink(path) and self.access.is_from_run(path):  # its target may be the user's
            raise OSError(errno.EBUSY, "it is a link; write to its target instead")
        try:
            self.write(rank, path, WriteChunk(b"", 0, b""))
            if request.is_append and self._may_append(rank, path, now):
                return self._append(rank, path, request, now)
            return self._commit(rank, path, request, now)
        finally:
            self._received.pop(rank, None)
            self._staged(rank).unlink(missing_ok=True)

    def _may_append(self, rank: int, path: str, now: Circumstances) -> bool:
        if now.is_busy and not now.is_in_turn:
            return False
        conflict = self.conflicts.get(path)
        if conflict and conflict.is_removal and self._is_part_of(rank, path):
            return False  # the rank has started its part afresh
        is_known = path in self.access.written or self.access.may_read(path)
        return is_known or not os.path.lexists(path) or self.is_own(rank, path)

    def _append(
        self, rank: int, path: str, request: DeliverFile, now: Circumstances
    ) -> OriginReply:
        if not self._complete(rank, path, request, request.kept):
            return OriginReply(has_more=True, size=request.kept)
        source = newest(self._scratch, path)
        is_new = not os.path.lexists(source)
        is_own = is_new or self.is_own(rank, source)
        if is_new:
            self.forget(path)
        self.make_directory(rank, os.path.dirname(path))
        _append(self._staged(rank), source)
        is_current = os.path.getsize(source) == request.size and (is_new or now.is_later)
        if is_own and os.path.getsize(source) == request.size:
            self._mark(rank, source, request.mtime_ns)
            self.access.add_output(source)
        self._appended.add(path)
        self.order.record_delivery(source, rank, request.collectives)
        return OriginReply(is_current=is_current)

    def _complete(self, rank: int, path: str, request: DeliverFile, kept: int) -> bool:
        """Stage a delivery's tail, and return whether all bytes after ``kept`` have arrived."""
        if kept + (received := self._received[rank][1]) + len(request.tail) != request.size:
            return False
        self.write(rank, path, WriteChunk(b"", received, request.tail))
        return True

    def _commit(
        self, rank: int, path: str, request: DeliverFile, now: Circumstances
    ) -> OriginReply:
        status, source = status_of(path), newest(self._scratch, path)
        if not status:
            self.forget(path)
        elif now.is_later and request.base is None:
            self._end_conflict(path, rank, request.collectives)
        if equal := self._equal_file(path, source, request, now):
            self._keep_equal(rank, path, equal)
            if now.is_later:
                self._touch(rank, equal, request)
            return OriginReply(is_current=True)
        is_rival = bool(status) and not now.is_later and not self.is_own(rank, source)
        if is_rival and not request.size:  # the truncation may as well have been the first write
            return OriginReply()
        is_in_turn = self._is_in_turn(source, request, now)
        target = source if is_in_turn else self._target(rank, path)
        is_older_part = (
            now.is_later and target not in {path, source} and self._is_part_of(rank, path)
        )
        present = None if is_older_part or is_in_turn else status_of(target)
        is_grown = present and present.st_size == request.kept and not request.is_append
        if not self._complete(rank, path, request, kept := request.kept if is_grown else 0):
            return OriginReply(has_more=True, size=kept)
        self.make_directory(rank, os.path.dirname(path))
        earlier = self.order.last_delivery(source)
        if is_older_part:
            os.rename(target := path, self._backup_name(path))
        elif is_in_turn and self._is_users(rank, target):
            require_room(self._staged(rank), os.path.getsize(target))
            shutil.copy2(target, self._backup_name(target))
        self._update_listing(target, path)
        if kept:
            _append(self._staged(rank), target)
        elif target == source and os.path.exists(target) and (now.is_same_file or now.is_locked):
            if not (now.is_busy and request.base):
                _overwrite(self._staged(rank), target)
            elif not _write_changes(self._staged(rank), target, now.checked):
                return OriginReply(has_more=True)  # the next attempt meets the change of rank 0
        elif status or target != path:
            _move(self._staged(rank), Path(target), os.replace)
        elif not _move_to_free_name(self._staged(rank), Path(target)):
            return OriginReply(has_more=True)  # the next attempt meets the file of rank 0
        self._mark(rank, target, request.mtime_ns)
        self.access.add_output(target)
        self._appended.discard(path)
        self.order.record_delivery(target, rank, request.collectives)
        write = Write(rank, request.collectives, time.time_ns())
        if target != path:
            self.copies.setdefault(path, set()).add(target)
            if request.base and not request.is_append:
                self._updates.add(signature(status_of(target)))
        elif not self.conflicts.get(path):
            self._remove_copies(rank, path)
        if is_rival:
            writers = {source: earlier.rank if earlier else 0, target: rank}
            self.conflicts.add(path, writers, write, is_whole=not request.base)
        elif status and now.is_later and (target != path or self._replacements):
            self._replace(path, signature(status), target, write)
        return OriginReply(
            is_aside=target != path, is_current=newest(self._scratch, path) == target
        )

    def _update_listing(self, target: str, path: str) -> None:
        """Omit a delivery from listings if it goes to a copy."""
        if target != path:
            self._unlist(target)
        else:
            Path(self._unlisted_marker(path)).unlink(missing_ok=True)

    def _equal_file(self, path: str, source: str, request: DeliverFile, now: Circumstances) -> str:
        """Return the file that makes a delivery unnecessary, if there is one."""
        for file in dict.fromkeys([path] * now.is_later + [source]):
            if (status := status_of(file)) and status.st_size == request.size:
                is_known = not request.size or self.access.may_read(path)
                if is_known and digest_of(file, request.size) == request.digest:
                    return file
        return ""

    def _keep_equal(self, rank: int, path: str, equal: str) -> None:
        """Give a path's readers a file that has the delivered content."""
        if equal == path:
            self._redirect(signature(status_of(path)), "")
            self._replaced.pop(path, None)
        if (copy := self._target(rank, path)) not in {path, equal}:
            Path(copy).unlink(missing_ok=True)

    def _touch(self, rank: int, file: str, request: DeliverFile) -> None:
        """Apply a delivery that changes only a file's time."""
        if self.is_own(rank, file):
            self._mark(rank, file, request.mtime_ns)
        else:
            with suppress(OSError):
                os.utime(file, ns=(request.mtime_ns, request.mtime_ns))
        self.order.record_delivery(file, rank, request.collectives)

    def _is_in_turn(self, source: str, request: DeliverFile, now: Circumstances) -> bool:
        """Return whether a lock lets a rank change a file that is not its own."""
        if not (now.is_later and now.is_in_turn and self.access.may_read(source)):
            return False
        is_free = not now.is_busy or request.base is not None
        is_output = self.access.is_from_run(source) or source in self.access.written
        return now.is_locked or (is_free and is_output)

    def _is_users(self, rank: int, path: str) -> bool:
        is_from_run = self.access.is_from_run(path) or self.is_own(rank, path)
        return not is_from_run and os.path.getsize(path) > 0

    def _backup_name(self, path: str) -> str:
        self._backups.append(next(n for n in _numbered(f"{path}.old") if not os.path.lexists(n)))
        return self._unlist(self._backups[-1])

    def _unlist(self, path: str) -> str:
        """Omit a copy or backup from the run's listings, and return its path."""
        marker = Path(self._unlisted_marker(path))
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
        self._unlisted.add(marker.name)
        return path

    def _unlisted_marker(self, path: str) -> str:
        directory, name = os.path.split(path)
        return f"{paths.unlisted_markers(self._scratch, directory)}/{name}"

    def is_unlisted(self, path: str) -> bool:
        """Return whether a file is a copy or backup, of this run or an earlier one."""
        is_named = os.path.basename(path) in self._unlisted
        is_of_run = is_named and os.path.exists(self._unlisted_marker(path))
        return is_of_run or paths.is_earlier_copy(path)

    def mark_copies(self) -> None:
        """Let later runs recognize the copies and backups."""
        for path in filter(self.is_unlisted, itertools.chain(self._backups, *self.copies.values())):
            if (owner := paths.copy_owner(path)) is not None and not os.path.islink(path):
                with suppress(OSError):
                    self._mark(owner, path)

    def _replace(self, path: str, key: str, target: str, write: Write) -> None:
        """Make ``target`` the file that the readers of a path get."""
        self._redirect(key, target if target != path else "")
        self._replaced.pop(path, None)
        if target != path:
            self._replaced[path] = key, write
            self.conflicts.mark(path)

    def _end_conflict(self, path: str, rank: int, collectives: int) -> None:
        if not (conflict := self.conflicts.get(path)):
            return
        if conflict.is_removal or self.order.follows(conflict.last, rank, collectives):
            self.conflicts.end(path)

    def before_overwrite(self, path: str) -> None:
        """Save another rank's version of a file, if rank 0 replaces it without synchronizing."""
        source, ended = newest(self._scratch, path), self.order.collectives.ended
        self._end_conflict(path, 0, ended)
        key, _ = self._replaced.pop(path, ("", None))
        if key:
            self._redirect(key, "")
        last = self.order.last_delivery(source)
        if not last or self.order.follows(last, 0, ended) or path in self._appended:
            return
        if not os.path.getsize(source) or os.path.islink(path):
            return
        if source == path:
            os.rename(path, source := self._unlist(self._copy_name(last.rank, path)))
            self.access.add_output(source)
            self.copies.setdefault(path, set()).add(source)
        self.conflicts.add(path, {path: 0, source: last.rank}, last, is_whole=True)

    def move(self, old: str, new: str) -> list[str]:
        """Follow an entry that rank 0 has renamed, and return the paths that have changed."""

        def moved(path: str) -> str:
            return replace_prefix(path, {old: new}) or path

        changed = [moved(path) for path in self.copies if is_within(path, old)]
        if os.path.isdir(new):  # the copies and backups have moved with it
            for path in [one for one in self.copies if is_within(one, old)]:
                self.copies[moved(path)] = set(map(moved, self.copies.pop(path)))
            for key, copy in tuple(self._replacements.items()):
                if is_within(copy, old):
                    self._redirect(key, moved(copy))
            self._replaced = {moved(path): found for path, found in self._replaced.items()}
            self._backups = list(map(moved, self._backups))
        for path in changed:
            self.conflicts.mark(path)
        self._new_names = set(map(moved, self._new_names)) | set(changed)
        return changed + self.conflicts.move(old, new, self.order.collectives.ended)

    def forget(self, path: str) -> None:
        """End the conflict of a file that has been removed."""
        self.conflicts.end(path)
        self.on_new_name(path)

    def on_new_name(self, path: str) -> None:
        """Take note that a path may name another file than before, whatever its inode."""
        self._replaced.pop(path, None)
        self.conflicts.end_removal(path)

    def has_conflict(self, path: str) -> bool:
        """Return whether a file may have a conflict."""
        if path in self._replaced and (status := status_of(path)):
            key, write = self._replaced[path]
            # Rank 0 has gone on writing through an open descriptor, without the copy's changes.
            is_changed = key != signature(status) and key.startswith(f"{status.st_ino}-")
            if is_changed and (copy := self._replacements.get(key)):
                del self._replaced[path]
                self.conflicts.add(path, {path: 0, copy: write.rank}, write, is_whole=False)
        return self.conflicts.get(path) is not None

    def read_problem(self, rank: int, path: str, collectives: int, *, is_open: bool) -> str:
        """Return the reason why a rank must not read a file or directory, if there is one."""
        real = os.path.realpath(path)
        replaced = [one for one in self._replaced if is_within(os.path.realpath(one), real)]
        for one in replaced:
            self.has_conflict(one)
        for one, conflict in self.conflicts.within(path).items():
            if conflict.is_removal and not self._follows_removal(conflict, rank, collectives):
                continue
            is_own = conflict.is_whole and rank in conflict.writers.values() and one == real
            if is_own and not self.order.follows(conflict.last, rank, collectives):
                continue
            if os.path.exists(one) and conflict.has_different_versions():
                return conflict.describe(one)
            self.conflicts.end(one)
        # A native reader of a directory, or an open descriptor, cannot be given the copy.
        for one in replaced if is_open or os.path.isdir(path) else ():
            if one in self._replaced and (copy := newest(self._scratch, one)) != one:
                return (
                    f"{one} cannot be read, because it lacks the changes of rank "
                    f"{self._replaced[one][1].rank}, which are in {os.path.basename(copy)}"
                )
        return ""

    def removal_problem(self, rank: int, path: str, collectives: int, *, is_listed: bool) -> str:
        """Return the reason why a rank must not find a path or its entries, if there is one."""
        found = [path]
        with suppress(OSError):
            found += [os.path.join(path, name) for name in os.listdir(path)] if is_listed else []
        for one in filter(os.path.exists, found):
            conflict = self.conflicts.get(one)
            if (
                conflict
                and conflict.is_removal
                and self._follows_removal(conflict, rank, collectives)
            ):
                return conflict.describe(one)
        return ""

    def _follows_removal(self, conflict: Conflict, rank: int, collectives: int) -> bool:
        """The remover's mirror hides the entry until the next collective."""
        if rank == conflict.last.rank:
            return conflict.last.collectives < collectives
        return self.order.follows(conflict.last, rank, collectives)

    def create(self, rank: int, path: str, *, is_directory: bool, link: str = "") -> None:
        """Create an empty entry or a symbolic link; raises FileExistsError."""
        if link and not os.path.lexists(path):
            self.access.check_link(path, link)
        self.make_directory(rank, os.path.dirname(path))
        if link:
            os.symlink(link, path)
        elif is_directory:
            os.mkdir(path)
        else:
            os.close(os.open(path, os.O_CREAT | os.O_EXCL, 0o666))
            self._mark(rank, path)
        self._owners[path] = rank
        self.access.written.discard(path)
        if not link:  # the conflicts of its target remain
            self.forget(path)

    def replace_link(self, rank: int, path: str, request: DeliverLink) -> None:
        """Create a symbolic link, or replace one atomically."""
        link = os.fsdecode(request.link)
        if os.path.islink(path):
            if os.readlink(path) == link:
                return
            self._check_link_removal(path)
        elif os.path.lexists(path):
            raise OSError(
                errno.EBUSY, "a link of a rank above 0 cannot replace a file; let rank 0 create it"
            )
        self.access.check_link(path, link)
        self.make_directory(rank, os.path.dirname(path))
        os.symlink(link, partial := _partial_name(Path(path)))
        partial.replace(path)
        self.access.add_output(path)
        self.order.record_delivery(path, rank, request.collectives)

    def _check_link_removal(self, path: str) -> None:
        """A rank may remove an older link if it could also create it again."""
        try:
            if not self.access.is_from_run(path):
                self.access.check_link(path, os.readlink(path))
        except PermissionError as error:
            text = f"only rank 0 can remove this link; {REMOVAL_HINT}"
            raise OSError(errno.EBUSY, text) from error

    def make_directory(self, rank: int, path: str) -> None:
        """Create a directory and its parents, unless they exist."""
        self.conflicts.end_removal(path)
        if not os.path.isdir(path):
            self.make_directory(rank, os.path.dirname(path))
            self.access.check_write(path, may_be_hidden=True)  # the entry in it has been checked
            os.makedirs(path, exist_ok=True)
            self._owners[path] = rank
            self.access.add_output(path)

    def remove(self, rank: int, path: str, request: Remove, *, is_seen: bool) -> bool:
        """Remove an entry of the run or an empty directory, and return whether it is gone.

        A removal that does not follow the entry's last change may as well have come before it, so
        it is ignored. ``is_seen`` means that the rank has read that change, or has waited for it.
        """
        source, collectives = newest(self._scratch, path), request.collectives
        is_later = is_seen or self.order.follows_last_change(source, rank, collectives)
        if os.path.islink(path):
            if is_later := self.order.follows_last_change(path, rank, collectives):
                self._check_link_removal(path)
                os.unlink(path)
                self.order.record_delivery(os.path.dirname(path), rank, collectives)
            return is_later
        self._remove_copies(rank, path)
        if source != path and not os.path.exists(source):
            self._replace(path, signature(status_of(path)), path, Write(rank, collectives, 0))
        if not os.path.lexists(path):
            return False
        is_directory = os.path.isdir(path)
        is_own = self._owners.get(path) == rank if is_directory else self.is_own(rank, path)
        if not (is_own or is_later) or not self.access.is_visible(
            path, self.access.kind(os.path.dirname(path))
        ):
            return False
        is_kept = not (is_own or is_directory or self._is_output(path))
        for file in tuple(self.copies) if is_directory else ():
            if os.path.dirname(file) == path and not os.path.lexists(file):
                self._remove_all_copies(file)
        try:
            if not is_kept:
                (os.rmdir if is_directory else os.unlink)(path)
        except OSError:
            is_kept = not is_directory or self._has_kept_files(path)
            if not is_kept:  # another rank has added an entry
                return False
        # The removal of the directory follows this change.
        self.order.record_delivery(os.path.dirname(path), rank, collectives)
        if is_kept:
            write = Write(rank, collectives, time.time_ns())
            self.conflicts.add_removal(path, write, os.fsdecode(request.target))
            return False
        self._remove_all_copies(path)
        self._owners.pop(path, None)
        self.forget(path)
        return True

    def _has_kept_files(self, directory: str) -> bool:
        """Return whether a directory has files that its remover cannot see any more."""
        conflicts = self.conflicts.within(directory).items()
        return any(one.is_removal and os.path.exists(inner) for inner, one in conflicts) or all(
            self.is_unlisted(os.path.join(directory, name)) for name in os.listdir(directory)
        )

    def _is_output(self, path: str) -> bool:
        """Return whether the run has written a file. One that it has only moved keeps its time."""
        created = [one for one in Path(path).parents if self.access.is_from_run(str(one))]
        # The run may have linked a directory of the user.
        if any(one.is_symlink() for one in created):
            return False
        is_created = bool(created) or self.access.is_from_run(path)
        return is_created and self.access.is_recent(os.lstat(path))

    def move_problem(self, rank: int, path: str, target: str) -> str:
        """Return an error if a rank renames a file that another one has already taken."""
        conflict = self.conflicts.get(path)
        if conflict and conflict.is_removal and conflict.last.rank != rank:
            is_taken = conflict.renamed_to not in {"", target}
        else:
            is_taken = not os.path.lexists(path) and self.is_own(rank, target)
        return f"rank {rank} and another rank have both renamed or removed it" * is_taken

    def _remove_all_copies(self, path: str) -> None:
        for copy in filter(self.is_unlisted, self.copies.pop(path, ())):
            Path(copy).unlink(missing_ok=True)

    def _remove_copies(self, rank: int, path: str) -> None:
        for copy in self.copies.get(path, ()):
            if self.is_own(rank, copy):
                os.unlink(copy)

    def drop_equal_copies(self, path: str) -> None:
        """Remove the copies of a file that rank 0 has since written with the same content."""
        for copy in self.copies.get(path, ()):
            with suppress(OSError):
                if copy not in self.access.written and filecmp.cmp(path, copy, shallow=False):
                    os.unlink(copy)

    def complete(self) -> str:
        """Give each file its last version, and return an error if one still lacks changes."""
        for path in tuple(self._replaced):
            self.has_conflict(path)
        lacking = {
            path: copy
            for path, conflict in self.conflicts.within(os.sep).items()
            if os.path.exists(path) and conflict.has_different_versions()
            for copy in conflict.writers
            if copy != path and signature(status_of(copy)) in self._updates
        }
        for path in sorted({*self.copies, *self._new_names}):
            copy = newest(self._scratch, path)
            if copy == path or not os.path.exists(copy) or os.path.realpath(path) in lacking:
                continue
            try:
                self._promote(path, copy)
            except OSError:
                lacking[path] = copy
        if not lacking:
            return ""
        path, copy = min(lacking.items())
        return f"{path} lacks the changes of another rank, which are in {os.path.basename(copy)}"

    def _promote(self, path: str, copy: str) -> None:
        """Let a copy replace a shared file, which gets a backup; raises OSError."""
        self.access.check_read(path)
        real, key = os.path.realpath(path), signature(status_of(path))
        shutil.copymode(real, copy)
        os.rename(real, self._backup_name(real))
        shutil.move(copy, real)
        self._redirect(key, "")
        self._replaced.pop(path, None)

    def notes(self) -> list[str]:
        """Return notes on the files that have been stored under another name."""
        kept = sorted(filter(os.path.exists, itertools.chain(*self.copies.values())))
        text = (
            "other ranks have written to files that belong to rank 0, to another rank or to you. "
            "Those files lack their changes, which are in "
        )
        backups = list(filter(os.path.exists, self._backups))
        replaced = "other ranks have replaced earlier files, which are kept as "
        removed = "only rank 0 can remove your files. Other ranks have tried to remove "
        notes = (text, kept), (replaced, backups), (removed, sorted(self.conflicts.removals()))
        return [start + format_names(names) for start, names in notes if names]

    def _staged(self, rank: int) -> Path:
        return self._scratch / f"upload-{rank}"

    def _target(self, rank: int, path: str) -> str:
        is_free = not os.path.lexists(path) or self.is_own(rank, path)
        return path if is_free else self._copy_name(rank, path)

    def _copy_name(self, rank: int, path: str) -> str:
        # The rank follows the suffix, so that a pattern such as *.pt does not match the copy.
        names = _numbered(f"{path}.rank{rank}")
        return next(one for one in names if not os.path.lexists(one) or self.is_own(rank, one))

    def _is_part_of(self, rank: int, path: str) -> bool:
        numbers = map(int, re.findall(r"[0-9]+", os.path.basename(path)))
        return rank in numbers and path not in self.access.written and not os.path.islink(path)

    def is_own(self, rank: int, path: str) -> bool:
        """Return whether a file has only the content that a rank has delivered."""
        is_contested = path in self.access.written and self._owners.get(path) != rank
        if is_contested or os.path.islink(path) or not os.path.isfile(path):
            return False
        status = os.stat(path)
        owners = (rank, ~rank) if paths.copy_owner(path) == ~rank else (rank,)
        is_marked = any(paths.is_marked(owner, status) for owner in owners)
        return is_marked or self._owners.get(signature(status)) in owners

    def is_own_tree(self, rank: int, path: str) -> bool:
        """Return whether a file is a rank's own, or a directory has no other content."""
        if os.path.islink(path) or not os.path.isdir(path):
            return self.is_own(rank, path)
        with suppress(OSError), os.scandir(path) as entries:
            return all(self.is_own_tree(rank, entry.path) for entry in entries)
        return False

    def _mark(self, owner: int, path: str, time_ns: int | None = None) -> None:
        """Mark a file, and give it a time or keep its own."""
        status = os.stat(path)
        time_ns = status.st_mtime_ns if time_ns is None else time_ns
        marked_ns = paths.marked_ns(owner, status.st_size, time_ns)
        with suppress(PermissionError):
            os.utime(path, ns=(status.st_atime_ns, marked_ns))
        if (status := os.stat(path)).st_mtime_ns != marked_ns:
            self._owners[signature(status)] = owner

    def _redirect(self, key: str, copy: str) -> None:
        """Make the readers of the file with a signature get a copy, or else the file itself."""
        link = self._scratch / REPLACEMENTS / key
        link.unlink(missing_ok=True)
        self._replacements.pop(key, None)
        if copy:
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(copy)
            self._replacements[key] = copy


def _numbered(name: str) -> Iterator[str]:
    return (name + f"-{n}" * (n > 1) for n in itertools.count(1))


def _append(source: Path, target: str) -> None:
    """Append in one write, so that the lines of rank 0 do not get between the bytes."""
    with open(target, "ab", buffering=0) as file, source.open("rb") as added:
        if size := source.stat().st_size:
            with mmap.mmap(added.fileno(), 0, access=mmap.ACCESS_READ) as data:
                done = file.write(data)
                while done < size:
                    done += file.write(data[done:])


def _overwrite(source: Path, target: str) -> None:
    """Replace a file's content, but keep its locks and open descriptors."""
    with open(target, "r+b") as file, source.open("rb") as content:
        shutil.copyfileobj(content, file)
        file.truncate()


def _write_changes(source: Path, target: str, checked: str) -> bool:
    """Keep the bytes that rank 0 writes meanwhile. Return False if it has already written some."""
    from greedw_cli.scripts.supervisor.file_server.changed_bytes import ChangedBytes  # noqa: PLC0415 - it imports numpy

    changes = ChangedBytes(source, target)
    if signature(status_of(target)) != checked:
        return False
    changes.apply()
    return True


def _partial_name(target: Path) -> Path:
    return target.with_name(f".greedw-{secrets.token_hex(8)}")


def _move_to_free_name(source: Path, target: Path) -> bool:
    """Return False if rank 0 has just created the target, which it may have opened and locked."""
    try:
        _move(source, target, rename_without_replacing)
    except FileExistsError:
        return False
    return True


def _move(source: Path, target: Path, rename: Callable[[str, str], None]) -> None:
    """Rename a file atomically, also to another file system."""
    try:
        rename(str(source), str(target))
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        partial = _partial_name(target)
        try:
            shutil.copyfile(source, partial)
            rename(str(partial), str(target))
        finally:
            partial.unlink(missing_ok=True)
