"""Copies of committed states, for state transfers to peers and for checkpoints.

Training overwrites the committed state, so a reader that needs it for longer gets a copy. The copy
is made in slices, so that a state of hundreds of MB does not delay heartbeats. Until the copy is
complete, readers use the original, and the worker does not overwrite it.
"""

import asyncio
import mmap
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import xxhash

from greedw_daemon.jobs.context import JobContext
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NO_STATE, ContentDigest, NodeId, StateDigest
from greedw_p2p.limits import MIB
from greedw_p2p.node.effects import LoadJob
from greedw_p2p.reduction.content import block_digest, blocks_of, combine_digests

log = get_logger()

SLICE_BYTES: Final = MIB
"""Bytes copied or hashed before yielding to the event loop. A slice takes less than 1 ms, including
the page faults of new memory."""

COPIES_MAX: Final = 2
"""Maximum number of copies for peers: the newest state and an older one still being fetched."""

IDLE_S: Final = 30.0
"""Time without a request after which a copy is discarded."""


PinState = Callable[[], tuple[memoryview, Callable[[], None]]]
"""Function that pins the committed state and returns it with a callback that unpins it."""


@dataclass(slots=True)
class _CachedState:
    view: memoryview
    last_used_s: float
    copy_task: "asyncio.Task[None] | None" = None
    """Task that makes the copy. Until it finishes, ``view`` is the pinned original."""


class StateCache:
    """LRU cache of the states served to peers, keyed by digest. Idle entries expire.

    ``load`` reads a state from a local checkpoint, and returns None if no checkpoint contains it.
    """

    def __init__(self, load: Callable[[StateDigest], Awaitable[memoryview | None]]) -> None:
        self._load = load
        self._entries: dict[bytes, _CachedState] = {}
        self._tasks = TaskSet()

    def __len__(self) -> int:
        return len(self._entries)

    def add_committed(self, digest: StateDigest, pin: PinState) -> memoryview:
        """Cache and return the committed state, which ``pin`` provides and ``digest`` names."""
        entry = self._entries.get(digest)
        if entry is None:
            view, unpin = pin()
            entry = self._insert(digest, view)
            entry.copy_task = self._tasks.start(self._replace_with_copy(entry, unpin), "copy state")
        entry.last_used_s = time.monotonic()
        return entry.view

    def add_from_checkpoint(self, digest: StateDigest) -> None:
        """Load a state from a local checkpoint into the cache, in the background."""
        if digest not in self._entries:
            self._tasks.start(self._load_into_cache(digest), "read state")

    def add(self, digest: StateDigest, view: memoryview) -> None:
        """Cache a state that was fetched or loaded by the caller."""
        if digest not in self._entries:
            self._insert(digest, view)

    def find(self, digest: bytes) -> memoryview | None:
        """Return a cached state, or None.

        The view may be replaced, so call again for each piece.
        """
        entry = self._entries.get(digest)
        if entry is None:
            return None
        entry.last_used_s = time.monotonic()
        return entry.view

    async def load(self, digest: StateDigest) -> memoryview | None:
        """Return a state from the cache or from a local checkpoint, or None."""
        entry = self._entries.get(digest)
        if entry is None:
            return await self._load(digest)
        if entry.copy_task is not None:
            await asyncio.wait((entry.copy_task,))
        return entry.view

    def copy(self, pin: PinState) -> "asyncio.Future[memoryview]":
        """Start copying the current committed state and return a future for the copy."""
        view, unpin = pin()
        future: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        self._tasks.start(_copy_into_future(view, unpin, future), "copy state")
        return future

    def expire(self) -> None:
        """Discard the copies that have not been requested for ``IDLE_S`` seconds."""
        oldest_s = time.monotonic() - IDLE_S
        for digest in [d for d, entry in self._entries.items() if entry.last_used_s < oldest_s]:
            del self._entries[digest]

    async def close(self) -> None:
        """Cancel the background tasks and discard all copies."""
        await self._tasks.close()
        self._entries.clear()

    def _insert(self, digest: bytes, view: memoryview) -> _CachedState:
        while len(self._entries) >= COPIES_MAX:
            del self._entries[min(self._entries, key=lambda d: self._entries[d].last_used_s)]
        entry = self._entries[digest] = _CachedState(view, time.monotonic())
        return entry

    async def _replace_with_copy(self, entry: _CachedState, unpin: Callable[[], None]) -> None:
        try:
            entry.view = await sliced_copy(entry.view)
        finally:
            unpin()

    async def _load_into_cache(self, digest: StateDigest) -> None:
        view = await self._load(digest)
        if view is None:
            log.warning("state not kept", state=digest.hex(), reason="it is not on this node")
        elif digest not in self._entries:
            self._insert(digest, view)


async def _copy_into_future(
    view: memoryview, unpin: Callable[[], None], future: "asyncio.Future[memoryview]"
) -> None:
    try:
        copy = await sliced_copy(view)
        if not future.done():
            future.set_result(copy)
    finally:
        future.cancel()
        unpin()


async def sliced_copy(source: memoryview) -> memoryview:
    """Return a read-only copy of a buffer, yielding to the event loop between slices."""
    if not source:
        return memoryview(b"")
    target = memoryview(mmap.mmap(-1, len(source)))
    await sliced_copy_into(target, source)
    return target.toreadonly()


async def sliced_copy_into(target: memoryview, source: memoryview) -> None:
    """Copy a buffer, yielding to the event loop between slices."""
    for start in range(0, len(source), SLICE_BYTES):
        stop = start + SLICE_BYTES
        target[start:stop] = source[start:stop]
        await asyncio.sleep(0)


async def sliced_state_digest(source: memoryview) -> bytes:
    """Return the digest that identifies a state, yielding to the event loop between slices."""
    digest = xxhash.xxh3_128()
    for start in range(0, len(source), SLICE_BYTES):
        digest.update(source[start : start + SLICE_BYTES])
        await asyncio.sleep(0)
    return digest.digest()


async def sliced_content_digest(source: memoryview) -> ContentDigest:
    """Return the digest that identifies a result, yielding to the event loop between blocks."""
    digests: list[bytes] = []
    for block in blocks_of(source):
        digests.append(block_digest(block))
        await asyncio.sleep(0)
    return combine_digests(digests)


async def obtain_state(
    context: JobContext, cache: StateCache, digest: StateDigest, holder: NodeId, size: int
) -> tuple[memoryview, int]:
    """Return a verified state and its transfer time in microseconds (0 if it was local).

    Raises:
        PeerError: the state cannot be fetched, or its digest does not match.
    """
    local = await cache.load(digest)
    if local is not None and len(local) == size:
        return local, 0
    if holder == context.me.node:
        raise PeerError("no checkpoint on this node contains the state")
    try:
        buffer = memoryview(mmap.mmap(-1, max(size, 1)))[:size]
    except OSError as error:
        raise PeerError(f"cannot allocate {size} bytes for the state: {error.strerror}") from error
    started_us = monotonic_us()
    await context.fetch(holder, digest, buffer)
    elapsed_us = monotonic_us() - started_us
    check_digest(await sliced_state_digest(buffer), digest)
    return buffer, elapsed_us


def can_initialize_locally(request: LoadJob) -> bool:
    """Return whether this node can probably compute a job's initial state bit for bit.

    If the digests then match, no state transfer is needed. A job with pretrained embeddings does
    not qualify, because their file exists only on the submitting machine.
    """
    spec = request.spec
    reads_vectors = spec.text is not None and bool(spec.text.embeddings)
    return not spec.first_round and not reads_vectors and request.state != NO_STATE


def check_digest(actual: bytes, expected: bytes) -> None:
    """Raise PeerError unless the digest of the received bytes is the expected one."""
    if actual != expected:
        raise PeerError(f"the received bytes have digest {actual.hex()}, expected {expected.hex()}")
