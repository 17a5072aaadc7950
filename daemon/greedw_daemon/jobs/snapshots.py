"""Snapshots in the daemon: a cache for peers, and transfers from peers and checkpoints.

A snapshot never changes, so holding one needs only a file descriptor, not a copy. The daemon never
has a whole state in its own memory: it serves and receives a snapshot in parts, and reads, writes
and verifies the file in threads, so that heartbeats are not delayed.
"""

import asyncio
import mmap
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.network.content import WINDOW_BYTES_MAX, ContentPart, FetchWindow, Pending
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.snapshot_files import SnapshotFile, store_snapshot
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.errors import CheckpointError, PeerError
from greedw_p2p.ids import NO_STATE, NodeId, StateDigest

log = get_logger()

CACHED_MAX: Final = 3
"""Maximum number of snapshots for peers: the newest state and older ones still being fetched."""

IDLE_S: Final = 30.0
"""Time without a request after which a snapshot leaves the cache."""

PART_BYTES: Final = 2 * WINDOW_BYTES_MAX
"""Size of a transfer's buffer. Each part boundary costs one idle round trip."""

SnapshotFuture = asyncio.Future[Snapshot | str]
"""Future of a snapshot that is being written or verified. On failure it yields the error text."""


def completed(outcome: Snapshot | str) -> SnapshotFuture:
    """Return a future that already has its outcome."""
    future: SnapshotFuture = asyncio.get_running_loop().create_future()
    future.set_result(outcome)
    return future


@dataclass(slots=True)
class _CacheEntry:
    future: SnapshotFuture
    last_used_s: float

    @property
    def has_failed(self) -> bool:
        return self.future.done() and isinstance(self.future.result(), str)


class SnapshotCache:
    """LRU cache of the snapshots served to peers, keyed by state digest. Idle entries expire.

    ``load`` opens a state in a local checkpoint, and returns None if no checkpoint contains it.
    """

    def __init__(self, load: Callable[[StateDigest], Awaitable[Snapshot | None]]) -> None:
        self._load = load
        self._entries: dict[bytes, _CacheEntry] = {}
        self._tasks = TaskSet()

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, digest: StateDigest, future: SnapshotFuture) -> None:
        """Cache a snapshot, unless one with this digest is cached.

        Two files of one state may differ in their bytes, and a peer may be fetching the cached one.
        """
        if self.future_of(digest) is not None:
            return
        entry = _CacheEntry(future, time.monotonic())
        if not entry.has_failed:
            while len(self._entries) >= CACHED_MAX:
                del self._entries[min(self._entries, key=lambda d: self._entries[d].last_used_s)]
            self._entries[digest] = entry

    def add_from_checkpoint(self, digest: StateDigest) -> None:
        """Cache the snapshot of a local checkpoint, which is verified in the background."""
        if self.future_of(digest) is None:
            future: SnapshotFuture = asyncio.get_running_loop().create_future()
            self.add(digest, future)
            self._tasks.start(self._load_into(future, digest), "read state")

    def future_of(self, digest: bytes) -> SnapshotFuture | None:
        """Return a cached snapshot's future, and renew its entry."""
        entry = self._entries.get(digest)
        if entry is None:
            return None
        if entry.has_failed:
            del self._entries[digest]
            return None
        entry.last_used_s = time.monotonic()
        return entry.future

    def find(self, digest: bytes) -> Snapshot | Pending | None:
        """Return a cached snapshot, or ``Pending`` while it is being written or verified."""
        future = self.future_of(digest)
        if future is None:
            return None
        outcome = future.result() if future.done() else None
        return outcome if isinstance(outcome, Snapshot) else Pending()

    async def load(self, digest: StateDigest) -> Snapshot | None:
        """Return a snapshot from the cache or from a local checkpoint, or None."""
        found = self.find(digest)
        return found if isinstance(found, Snapshot) else await self._load(digest)

    def expire(self) -> None:
        """Discard the snapshots that have been complete and unused for ``IDLE_S`` seconds."""
        now_s = time.monotonic()
        for digest, entry in tuple(self._entries.items()):
            if not entry.future.done():
                entry.last_used_s = now_s
            elif entry.last_used_s < now_s - IDLE_S:
                del self._entries[digest]

    async def close(self) -> None:
        """Cancel the background tasks and discard all snapshots."""
        await self._tasks.close()
        self._entries.clear()

    async def _load_into(self, future: SnapshotFuture, digest: StateDigest) -> None:
        reason, snapshot = "it is not on this node", None
        try:
            snapshot = await self._load(digest)
        finally:
            future.set_result(snapshot or reason)
        if snapshot is None:
            log.warning("state not kept", state=digest.hex(), reason=reason)


def open_checkpoint(store: CheckpointStore, stored: StoredCheckpoint) -> Snapshot:
    """Return a checkpoint's verified snapshot. Blocks while reading it.

    Raises:
        CheckpointError: the checkpoint is damaged, or is of an older version and there is no room
            to convert it.
    """
    return _in_current_format(store, store.open(stored), stored.checkpoint.state)


def find_checkpoint(store: CheckpointStore, digest: StateDigest) -> Snapshot | None:
    """Return the verified snapshot of a state from any checkpoint. Blocks while reading it."""
    file = store.open_state(digest)
    try:
        return None if file is None else _in_current_format(store, file, digest)
    except CheckpointError as error:
        log.warning("state not kept", state=digest.hex(), reason=str(error))
        return None


def _in_current_format(store: CheckpointStore, file: Snapshot, digest: StateDigest) -> Snapshot:
    """Return the file, converted if an older version wrote it without digest and checksum."""
    return file if file.has_checksum else store_snapshot(store.root.parent, file.content(), digest)


async def obtain_state(
    context: JobContext, cache: SnapshotCache, digest: StateDigest, holder: NodeId
) -> tuple[Snapshot, int]:
    """Return a verified snapshot and its transfer time in microseconds (0 if it was local).

    Raises:
        PeerError: the snapshot cannot be fetched or stored, or is damaged.
    """
    local = await cache.load(digest)
    if local is not None:
        return local, 0
    if holder == context.me.node:
        raise PeerError("no checkpoint on this node contains the state")
    started_us = monotonic_us()
    snapshot = await fetch_snapshot(context, holder, digest, context.state_dir, state=digest)
    return snapshot, monotonic_us() - started_us


async def fetch_snapshot(
    context: JobContext,
    holder: NodeId,
    name: bytes,
    directory: Path | None,
    *,
    state: StateDigest = NO_STATE,
    was_available: bool = False,
) -> Snapshot:
    """Fetch a snapshot into a new ``SnapshotFile`` in ``directory``, and verify it.

    Args:
        context: the node's services.
        holder: the node to fetch from.
        name: the content's name: a state digest, or the entry id of published parameters.
        directory: the directory for a large snapshot; None keeps it in memory.
        state: the digest that the snapshot must have, if it is known.
        was_available: as for ``JobContext.fetch``.

    Raises:
        PeerError: the snapshot cannot be fetched or stored, or is damaged.
    """
    try:
        buffer = memoryview(mmap.mmap(-1, PART_BYTES, mmap.MAP_PRIVATE))
    except OSError as error:
        raise PeerError(f"cannot allocate a buffer for the state: {error.strerror}") from error
    part = ContentPart(0, 0, FetchWindow())
    await context.fetch(holder, name, buffer, was_available=was_available, part=part)
    try:
        file = await asyncio.to_thread(SnapshotFile, directory, part.total)
        for start in range(0, part.total, PART_BYTES):
            data = buffer[: part.total - start]
            if start:
                part.start = start
                await context.fetch(holder, name, data, was_available=True, part=part)
            await asyncio.to_thread(file.append, data, start)
    except CheckpointError as error:
        raise PeerError(f"{error}; {error.hint}") from error
    try:
        return await asyncio.to_thread(_verified, file, state)
    except CheckpointError as error:
        raise PeerError(f"the received state is damaged: {error}") from error


def _verified(file: SnapshotFile, state: StateDigest) -> Snapshot:
    snapshot = file.finish()
    snapshot.verify(state)
    return snapshot
