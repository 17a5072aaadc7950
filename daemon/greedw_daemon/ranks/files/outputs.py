"""Stores the other ranks' files on the user's machine, without overwriting anyone else's.

A rank's file has a *mark*: the fraction of its modification time is a hash of the rank, the size
and the seconds. The mark survives renaming and later runs, and any other writer destroys it.

An unmarked file whose name contains a rank's number is that rank's part of an older checkpoint, as
torchrun has written it. The rank replaces it, because rank 0 replaces the other parts. The older
version stays under another name.
"""

import errno
import filecmp
import itertools
import os
import re
import secrets
import shutil
import time
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.ranks.files.access import Access
from greedw_daemon.ranks.files.paths import REPLACEMENTS, digest_of, newest, signature, status_of
from greedw_daemon.ranks.files.records import DeliverFile, OriginReply, WriteChunk
from greedw_p2p.disk_limit import require_room
from greedw_p2p.program_errors import format_names

_SECOND_NS: Final = 10**9


class Outputs:
    """The files that the ranks above 0 have delivered during a run, including its restarts."""

    def __init__(self, access: Access) -> None:
        self.access: Final = access
        self.copies: Final[dict[str, set[str]]] = {}
        """The files with a rank in their name, by the path that the ranks have written."""

        self._backups: list[str] = []
        self._scratch = Path()
        self._received: dict[int, tuple[str, int]] = {}
        self._owners: dict[str, int] = {}
        """Ranks by a directory's path, and by signature if the file system rounds the mark."""

        self._replacements: dict[str, str] = {}

    def start(self, scratch: Path) -> None:
        """Prepare a start or restart of the run."""
        self._scratch, self._received = scratch, {}
        for key, copy in tuple(self._replacements.items()):
            self._redirect(key, copy)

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

    def commit(self, rank: int, path: str, request: DeliverFile, *, is_later: bool) -> OriginReply:
        """Store a file. ``is_later`` means that a shared disk would replace the present one."""
        try:
            return self._commit(rank, path, request, is_later=is_later)
        finally:
            self._received.pop(rank, None)
            self._staged(rank).unlink(missing_ok=True)

    def _commit(self, rank: int, path: str, request: DeliverFile, *, is_later: bool) -> OriginReply:
        status, target = status_of(path), self._target(rank, path)
        if status and status.st_size == request.size:
            with suppress(OSError):
                self.access.check_read(path)
                if digest_of(path) == request.digest:
                    self._redirect(signature(status), "")
                    if target != path:
                        Path(target).unlink(missing_ok=True)
                    return OriginReply(is_current=True)
        is_older_part = is_later and target != path and self._is_part_of(rank, path)
        present = None if is_older_part else status_of(target)
        kept = request.kept if present and present.st_size == request.kept else 0
        self.write(rank, path, WriteChunk(b"", 0, b""))
        if kept + (received := self._received[rank][1]) + len(request.tail) != request.size:
            return OriginReply(has_more=True, size=kept)
        self.write(rank, path, WriteChunk(b"", received, request.tail))
        self.make_directory(rank, os.path.dirname(path))
        if is_older_part:
            self._backups.append(
                next(n for n in _numbered(f"{path}.old") if not os.path.lexists(n))
            )
            os.rename(target := path, self._backups[-1])
        if kept:
            with open(target, "ab") as file, self._staged(rank).open("rb") as added:
                shutil.copyfileobj(added, file)
        else:
            _move(self._staged(rank), Path(target))
        self._mark(rank, target)
        self.access.add_output(target)
        if target != path:
            self.copies.setdefault(path, set()).add(target)
        if status and is_later and (target != path or self._replacements):
            self._redirect(signature(status), target if target != path else "")
        return OriginReply(
            is_aside=target != path, is_current=newest(self._scratch, path) == target
        )

    def make_directory(self, rank: int, path: str) -> None:
        """Create a directory and its parents, unless they exist."""
        if not os.path.isdir(path):
            self.make_directory(rank, os.path.dirname(path))
            self.access.check_write(path)
            os.makedirs(path, exist_ok=True)
            self._owners[path] = rank
            self.access.add_output(path)

    def remove(self, rank: int, path: str) -> None:
        """Remove a rank's own file or empty directory, and ignore any other."""
        with suppress(OSError):
            if self._owners.get(path) == rank and path not in self.access.written:
                os.rmdir(path)
        for one in (path, *self.copies.get(path, ())):
            if self._is_own(rank, one):
                os.unlink(one)

    def drop_equal_copies(self, path: str) -> None:
        """Remove the copies of a file that rank 0 has since written with the same content."""
        for copy in self.copies.get(path, ()):
            with suppress(OSError):
                if copy not in self.access.written and filecmp.cmp(path, copy, shallow=False):
                    os.unlink(copy)

    def notes(self) -> list[str]:
        """Return notes on the files that have been stored under another name."""
        kept = sorted(filter(os.path.exists, itertools.chain(*self.copies.values())))
        text = (
            "other ranks have written to files that belong to rank 0, to another rank or to you. "
            "Those files lack their changes, which are in "
        )
        backups = list(filter(os.path.exists, self._backups))
        replaced = (
            "other ranks have replaced their files of an earlier training, which are kept as "
        )
        notes = (text, kept), (replaced, backups)
        return [start + format_names(names) for start, names in notes if names]

    def _staged(self, rank: int) -> Path:
        return self._scratch / f"upload-{rank}"

    def _target(self, rank: int, path: str) -> str:
        # The rank follows the suffix, so that a pattern such as *.pt does not match the copy.
        names = itertools.chain([path], _numbered(f"{path}.rank{rank}"))
        return next(one for one in names if not os.path.lexists(one) or self._is_own(rank, one))

    def _is_part_of(self, rank: int, path: str) -> bool:
        numbers = map(int, re.findall(r"[0-9]+", os.path.basename(path)))
        return rank in numbers and path not in self.access.written and not os.path.islink(path)

    def _is_own(self, rank: int, path: str) -> bool:
        if path in self.access.written or os.path.islink(path) or not os.path.isfile(path):
            return False
        status = os.stat(path)
        marked_ns = _marked_ns(rank, status.st_size, status.st_mtime_ns // _SECOND_NS)
        return status.st_mtime_ns == marked_ns or self._owners.get(signature(status)) == rank

    def _mark(self, rank: int, path: str) -> None:
        now_ns, size = time.time_ns(), os.path.getsize(path)
        times = (_marked_ns(rank, size, now_ns // _SECOND_NS - age_s) for age_s in (0, 1))
        marked_ns = next(one for one in times if one <= now_ns)
        with suppress(PermissionError):
            os.utime(path, ns=(now_ns, marked_ns))
        if (status := os.stat(path)).st_mtime_ns != marked_ns:
            self._owners[signature(status)] = rank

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


def _marked_ns(rank: int, size: int, seconds: int) -> int:
    fraction = zlib.crc32(f"{rank} {size} {seconds}".encode()) % (_SECOND_NS - 1) + 1
    return seconds * _SECOND_NS + fraction


def _move(source: Path, target: Path) -> None:
    """Replace a file atomically, also on another file system."""
    try:
        source.replace(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        partial = target.with_name(f".greedw-{secrets.token_hex(8)}")
        try:
            shutil.copyfile(source, partial).replace(target)
        finally:
            partial.unlink(missing_ok=True)
