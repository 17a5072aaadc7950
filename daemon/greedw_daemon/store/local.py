"""The file store on this machine's disk: writing, pins, the owner's limits and eviction.

Only unpinned entries are evicted: ``keep-data`` days after their last use, or earlier, least
recently used first, to keep ``free-disk`` free. An entry's modification time is its last use.

All methods are thread-safe. They block, except for pinning and releasing in memory.
"""

import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from greedw_daemon.checkpoints.files import make_parents
from greedw_daemon.cluster.state_files import remove_tree, sync_directory, write_file
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.store.entries import COMPLETE, Entry, Kind, kind_of, list_entries
from greedw_daemon.store.implied_pins import implied_pins
from greedw_daemon.store.packs import manifest_in, with_packs
from greedw_daemon.store.project_copies import ProjectCopy
from greedw_daemon.store.split_packs import CONTENTS
from greedw_daemon.store.working_copy import remove_working_copy
from greedw_daemon.system.file_systems import sync_file_system, write_before_sync
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, RECORDS_BYTES, missing_bytes, publish_limit
from greedw_p2p.errors import NO_ROOM, NO_ROOM_HINT, Cause, DataSetError, StateDirError
from greedw_p2p.sizes import format_size

GRACE_S: Final = 600.0
"""Minimum time for which programs and results stay after their last use. A job's worker may exit
before the checkpoint that pins them is written. A start of the daemon counts as a use, because it
does not know the running job yet."""

_KINDS_WITH_GRACE: Final = Kind.PROGRAM, Kind.MODEL, Kind.SCRIPT
_TRANSIENT_KINDS: Final = Kind.WORKING_COPY, Kind.QUEUE, Kind.PROJECT_COPY
"""Kinds that are evicted first, because keeping them saves few transfers."""

_PINS: Final = "pins"
_TEMPORARY: Final = ".tmp-"

log = get_logger()


class NoRoomError(DataSetError):
    """A write would leave less free disk space than the machine's owner requires."""

    DEFAULT_CAUSE = Cause.NO_ROOM


class LocalStore:
    """The entries in one state directory. A failed write raises DataSetError."""

    def __init__(
        self,
        state_dir: Path,
        name: str = "this machine",
        limits: Callable[[], DataLimits] | None = None,
    ) -> None:
        """``name`` is the machine's name in messages; ``limits`` returns the current limits.

        A store without limits never evicts to make room. Commands use it, because they do not know
        the daemon's pins. It obeys the limit that the daemon has published.
        """
        self.state_dir: Final = state_dir
        self.name: Final = name
        self._limits = limits or (lambda: DataLimits(0, 0, 0))
        self._is_daemon, self._opened_s = limits is not None, time.time()
        self._pins: dict[str, frozenset[Entry]] = {}
        for path in (state_dir / _PINS).glob("[!.]*"):
            with suppress(OSError, ValueError):
                self._pins[unquote(path.name)] = frozenset(map(Entry, path.read_text().split()))
        self._durable_owners = set(self._pins)
        self._released_s: dict[Entry, float] = {}
        """Times of use that are not on disk yet."""

        self._claimed_bytes, self._claim_lock = 0, threading.RLock()
        self._pin_lock, self._eviction_lock = threading.Lock(), threading.Lock()

    def path(self, entry: Entry, name: str = "") -> Path:
        """Return the path of an entry, or of a file in it."""
        return self.state_dir / entry / name

    # -- pins -----------------------------------------------------------------------------------

    def pin(self, owner: str, entries: Iterable[Entry], *, is_durable: bool = False) -> None:
        """Protect entries, which need not exist yet, until ``owner`` releases all its pins.

        A durable pin also holds after a restart, unless the disk is too full to record it.
        """
        with self._pin_lock:
            before = self._pins.get(owner, frozenset())
            pinned = self._pins[owner] = before.union(entries)
        if is_durable and (pinned != before or owner not in self._durable_owners):
            try:
                make_parents(self.state_dir / _PINS)
                write_file(self._pin_path(owner), "\n".join(sorted(pinned)).encode())
                self._durable_owners.add(owner)
            except (OSError, StateDirError) as error:
                log.warning("pin not recorded", owner=owner, reason=str(error))

    def release(self, owner: str) -> None:
        """Remove an owner's pins, if any. The retention period of their entries starts now."""
        with self._pin_lock:
            self._released_s |= dict.fromkeys(self._pins.pop(owner, ()), time.time())
        if owner in self._durable_owners:
            self._durable_owners.discard(owner)
            with suppress(OSError):
                self._pin_path(owner).unlink()

    def release_durable(self, entry: Entry) -> None:
        """Release the owners that pin an entry durably."""
        for owner, entries in self.pins().items():
            if owner in self._durable_owners and entry in entries:
                self.release(owner)

    @contextmanager
    def pinning(self, *entries: Entry) -> Generator[None]:
        """Pin entries for the duration of a block."""
        owner = f"operation {secrets.token_hex(8)}"
        self.pin(owner, entries)
        try:
            yield
        finally:
            self.release(owner)

    def pins(self) -> dict[str, frozenset[Entry]]:
        """Return the explicit pins by owner."""
        with self._pin_lock:
            return dict(self._pins)

    def pinned(self) -> set[Entry]:
        """Return all entries that must not be evicted."""
        return self._with_implied(self.pins())

    def _with_implied(self, pins: dict[str, frozenset[Entry]]) -> set[Entry]:
        groups = *pins.values(), *implied_pins(self.state_dir).values()
        return with_packs(self.state_dir, set[Entry]().union(*groups))

    # -- files ----------------------------------------------------------------------------------

    def put(
        self, entry: Entry, name: str, source: Path | bytes, *, is_record: bool = False
    ) -> Path:
        """Store a file atomically and durably, as a hard link if possible, and return its path.

        ``is_record`` is as for ``make_room``.

        Raises:
            NoRoomError: a copy is needed, and does not fit within the limits.
        """
        path = self.path(entry, name)
        with self.pinning(entry), self.writing(), self.temporary_file(path.parent) as temporary:
            make_parents(path.parent)
            if isinstance(source, bytes):
                self.make_room(len(source), is_record=is_record)
                temporary.write_bytes(source)
            elif not link_file(source, temporary):
                self.make_room(source.stat().st_size, is_record=is_record)
                with self.claiming(source.stat().st_size):
                    shutil.copyfile(source, temporary)
            temporary.chmod(0o600)
            _sync_file(temporary)
            temporary.replace(path)
            sync_directory(path.parent)
        return path

    def write(self, entry: Entry, name: str, start: int, part: memoryview) -> None:
        """Write a part of a file in a pinned entry, without a sync; raises NoRoomError."""
        path = self.path(entry, name)
        with self.writing():
            self.make_room(len(part))
            if not start:  # a later part must not recreate a file that was deleted as damaged
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.touch(0o600)
            with path.open("r+b") as file:
                file.seek(start)
                write_before_sync(file, part)

    def sync(self, entries: Iterable[Entry]) -> None:
        """Make the files that ``write`` has stored in some entries survive a power failure."""
        entries = with_packs(self.state_dir, set(entries))
        if any(os.path.isdir(self.path(entry, CONTENTS)) for entry in entries):
            with suppress(OSError):  # a million single syncs would take hours
                _sync_file(self.state_dir, sync_file_system)
            return
        for entry in entries:
            for directory, _, names in os.walk(self.path(entry)):
                for name in (*names, ""):
                    with suppress(OSError):
                        _sync_file(Path(directory, name))

    def delete(self, entry: Entry, name: str = "") -> None:
        """Delete a file of an entry, or the whole entry, even if it is pinned."""
        remove_tree(self.path(entry, name))

    @contextmanager
    def temporary_file(self, directory: Path) -> Generator[Path]:
        """Yield an unused path in a directory, and delete its file afterward."""
        path = _temporary_path(directory)
        try:
            yield path
        finally:
            remove_tree(path)

    @contextmanager
    def writing(self) -> Generator[None]:
        """Convert a failed write into a DataSetError."""
        try:
            yield
        except OSError as error:
            raise DataSetError(
                f"{self.name} cannot store the job's data in {self.state_dir}: "
                f"{error.strerror or error}",
                hint="check the directory's permissions and free space; greedw clean frees space",
            ) from error

    # -- limits ---------------------------------------------------------------------------------

    def room(self) -> int:
        """Return the bytes that fit within ``free-disk`` without evicting; may be negative."""
        return self._free_bytes() - self._reserve_bytes()

    def evict_for(self, nbytes: int) -> int:
        """Evict unpinned entries until ``nbytes`` fit, and return the bytes that still do not."""
        if nbytes <= 0:
            return 0
        if not self._is_daemon:
            return missing_bytes(self.state_dir, nbytes)
        if self.room() < nbytes:
            # An unpinned script entry is small, and records a release that a peer may have missed.
            kinds = [kind for kind in Kind if kind is not Kind.SCRIPT]
            self.evict(kinds, lambda entry: not self._is_in_grace(entry) and self.room() < nbytes)
        return max(nbytes - self.room(), 0)

    def make_room(self, nbytes: int, *, is_record: bool = False) -> None:
        """Evict unpinned entries until ``nbytes`` fit within ``free-disk``.

        A small file that ``is_record`` always fits (``greedw_p2p.disk_limit``).

        Raises:
            NoRoomError: they do not fit. The message names the machine and the sizes.
        """
        if missing := self.evict_for(0 if is_record and nbytes <= RECORD_BYTES_MAX else nbytes):
            free = self._free_bytes()
            raise NoRoomError(
                f"{self.name} {NO_ROOM}: {format_size(nbytes)} are needed, "
                f"{format_size(free)} are free on the disk of {self.state_dir}, and "
                f"{format_size(free + missing - nbytes)} must stay free",
                hint=NO_ROOM_HINT,
            )

    @contextmanager
    def claiming(self, nbytes: int) -> Generator[None]:
        """Keep other writers from taking the space of an admitted write while it is in progress."""
        self._claim(nbytes)
        try:
            yield
        finally:
            self._claim(-nbytes)

    def publish_limit(self) -> None:
        """Tell this machine's workers and scripts how much space must stay free."""
        if self._is_daemon:
            with self._claim_lock:
                publish_limit(self.state_dir, self._reserve_bytes())

    def check_size(self, nbytes: int) -> None:
        """Raise DataSetError unless the owner accepts data of this size from other members."""
        accepted = self._limits().accepted_bytes
        if nbytes <= accepted:
            return
        limit_text = (
            f"accepts at most {format_size(accepted)} per job" if accepted else "accepts no data"
        )
        raise DataSetError(
            f"the job's data is {format_size(nbytes)}, but {self.name} {limit_text} from other "
            "members",
            hint=(
                f"raise the limit on {self.name} with greedwd --accept-data SIZE, or copy the "
                "data there"
            ),
        )

    # -- eviction -------------------------------------------------------------------------------

    def expire(self) -> None:
        """Evict the entries that have not been used for ``keep-data`` days."""
        self._record_uses(dict.fromkeys(self.pinned(), time.time()))
        oldest_s = time.time() - self._limits().retention_s
        self.evict(Kind, lambda e: self._last_used_s(e) <= oldest_s and not self._is_in_grace(e))

    def evict(
        self, kinds: Iterable[Kind], is_due: Callable[[Entry], bool] = lambda _entry: True
    ) -> None:
        """Delete the unpinned entries of some kinds that are due, least recently used first."""
        with self._eviction_lock:
            self.record_releases()
            entries = list_entries(self.state_dir, *kinds)
            entries.sort(key=lambda e: (kind_of(e) not in _TRANSIENT_KINDS, self._last_used_s(e)))
            pins, pinned = None, set[Entry]()
            for entry in entries:
                while entry not in pinned and is_due(entry):
                    if self._remove(entry, pins):
                        break
                    pinned = self._with_implied(pins := self.pins())

    def record_releases(self) -> None:
        """Write the times of the recent releases to disk."""
        with self._pin_lock:
            released_s, self._released_s = self._released_s, {}
        self._record_uses(released_s)

    def remove_leftovers(self) -> None:
        """Delete the temporary files of an earlier process. Call it before any write."""
        parents = {"", *(f"{kind}/" for kind in Kind), *(f"{Path(kind).parent}/" for kind in Kind)}
        for parent in parents - {f"{Kind.WORKING_COPY}/", f"{Kind.PROJECT_COPY}/"}:
            for path in self.state_dir.glob(f"{parent}{_TEMPORARY}*"):
                remove_tree(path)

    # -- internals ------------------------------------------------------------------------------

    def _remove(self, entry: Entry, pins: dict[str, frozenset[Entry]] | None) -> bool:
        """Delete an entry, unless the explicit pins are no longer ``pins``."""
        path, is_project_copy = self.path(entry), kind_of(entry) is Kind.PROJECT_COPY
        with self._pin_lock:
            if pins != self._pins:
                return False
            if not is_project_copy:
                with suppress(OSError):  # on a full disk, the entry is deleted in place
                    path = path.rename(_temporary_path(path.parent))
        if is_project_copy:
            with suppress(OSError):
                ProjectCopy(path.parent).evict()
            return True
        link = path if kind_of(entry) is Kind.WORKING_COPY else path / Path(Kind.WORKING_COPY).name
        if link.is_symlink():
            remove_working_copy(link.resolve(), manifest_in(link.parent))
        remove_tree(path)
        if self._is_daemon and kind_of(entry) not in _TRANSIENT_KINDS:
            event = "program removed" if kind_of(entry) is Kind.PROGRAM else "data removed"
            log.info(event, path=str(self.path(entry)))
        return True

    def wait_for_eviction(self) -> None:
        """Wait for an eviction in progress, as a working copy is not deleted atomically."""
        with self._eviction_lock:
            pass

    def _record_uses(self, times_s: dict[Entry, float]) -> None:
        for entry, used_s in times_s.items():
            with suppress(OSError):
                os.utime(self._timestamp_path(entry), (used_s, used_s), follow_symlinks=False)

    def _last_used_s(self, entry: Entry) -> float:
        try:
            return self._released_s.get(entry) or self._timestamp_path(entry).lstat().st_mtime
        except OSError:
            return 0.0

    def _timestamp_path(self, entry: Entry) -> Path:
        marker = self.path(entry, COMPLETE)
        return marker if kind_of(entry) is Kind.DATA and marker.exists() else self.path(entry)

    def _is_in_grace(self, entry: Entry) -> bool:
        is_recent = time.time() - max(self._last_used_s(entry), self._opened_s) < GRACE_S
        return is_recent and kind_of(entry) in _KINDS_WITH_GRACE

    def _claim(self, nbytes: int) -> None:
        with self._claim_lock:
            self._claimed_bytes += nbytes
            self.publish_limit()

    def _reserve_bytes(self) -> int:
        return self._limits().free_bytes + RECORDS_BYTES + self._claimed_bytes

    def _free_bytes(self) -> int:
        with self.writing():
            return shutil.disk_usage(self.state_dir).free

    def _pin_path(self, owner: str) -> Path:
        return self.state_dir / _PINS / quote(owner, safe="")


def _temporary_path(directory: Path) -> Path:
    return directory / f"{_TEMPORARY}{secrets.token_hex(8)}"


def link_file(source: Path, target: Path) -> bool:
    """Create a hard link; return False if the file must be copied."""
    with source.open("rb") as file, suppress(OSError):
        # With a directory descriptor, Python calls linkat, which can also name an unnamed file.
        os.link(source.absolute(), target, src_dir_fd=file.fileno(), follow_symlinks=True)
        return True
    return False


def _sync_file(path: Path, sync: Callable[[int], None] | None = None) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        (sync or os.fsync)(descriptor)
    finally:
        os.close(descriptor)
