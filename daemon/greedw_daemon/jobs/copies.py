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

from greedw_daemon.jobs.surroundings import JobSurroundings
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import NO_STATE, ContentDigest, NodeId, StateDigest
from greedw_p2p.limits import MIB
from greedw_p2p.node.effects import LoadJob
from greedw_p2p.reduction.content import block_digest, blocks_of, joined_digest

log = get_logger()

SLICE_BYTES: Final = MIB
"""Bytes copied or hashed before yielding to the event loop. A slice takes less than 1 ms, including
the page faults of new memory."""

COPIES_MAX: Final = 2
"""Maximum number of copies for peers: the newest state and an older one still being fetched."""

IDLE_S: Final = 30.0
"""Time without a request after which a copy is discarded."""


Read = Callable[[], tuple[memoryview, Callable[[], None]]]
"""Function that pins the committed state and returns it with a callback that unpins it."""


@dataclass(slots=True)
class _Kept:
    view: memoryview
    used_s: float
    copying: "asyncio.Task[None] | None" = None
    """Task that makes the copy. Until it finishes, ``view`` is the pinned original."""


class ServedCopies:
    """LRU cache of the states served to peers, keyed by digest. Idle entries expire.

    ``load`` reads a state from a local checkpoint, and returns None if no checkpoint contains it.
    """

    def __init__(self, load: Callable[[StateDigest], Awaitable[memoryview | None]]) -> None:
        self._load = load
        self._kept: dict[bytes, _Kept] = {}
        self._tasks = TaskSet()

    def __len__(self) -> int:
        return len(self._kept)

    def keep(self, digest: StateDigest, read: Read) -> memoryview:
        """Cache and return the committed state, which ``read`` provides and ``digest`` names."""
        kept = self._kept.get(digest)
        if kept is None:
            view, done = read()
            kept = self._add(digest, view)
            kept.copying = self._tasks.start(self._replace(kept, done), "copy state")
        kept.used_s = time.monotonic()
        return kept.view

    def keep_stored(self, digest: StateDigest) -> None:
        """Load a state from a local checkpoint into the cache, in the background."""
        if digest not in self._kept:
            self._tasks.start(self._read(digest), "read state")

    def hold(self, digest: StateDigest, view: memoryview) -> None:
        """Cache a state that was fetched or loaded by the caller."""
        if digest not in self._kept:
            self._add(digest, view)

    def find(self, digest: bytes) -> memoryview | None:
        """Return a cached state, or None. The view may be replaced, so call this per piece."""
        kept = self._kept.get(digest)
        if kept is None:
            return None
        kept.used_s = time.monotonic()
        return kept.view

    async def load(self, digest: StateDigest) -> memoryview | None:
        """Return a state from the cache or from a local checkpoint, or None."""
        kept = self._kept.get(digest)
        if kept is None:
            return await self._load(digest)
        if kept.copying is not None:
            await asyncio.wait((kept.copying,))
        return kept.view

    def copy(self, read: Read) -> "asyncio.Future[memoryview]":
        """Start copying the current committed state and return a future for the copy."""
        view, done = read()
        whole: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        self._tasks.start(_deliver(view, done, whole), "copy state")
        return whole

    def expire(self) -> None:
        """Discard the copies that have not been requested for ``IDLE_S`` seconds."""
        oldest_s = time.monotonic() - IDLE_S
        for digest in [d for d, kept in self._kept.items() if kept.used_s < oldest_s]:
            del self._kept[digest]

    async def close(self) -> None:
        """Cancel the background tasks and discard all copies."""
        await self._tasks.close()
        self._kept.clear()

    def _add(self, digest: bytes, view: memoryview) -> _Kept:
        while len(self._kept) >= COPIES_MAX:
            del self._kept[min(self._kept, key=lambda d: self._kept[d].used_s)]
        kept = self._kept[digest] = _Kept(view, time.monotonic())
        return kept

    async def _replace(self, kept: _Kept, done: Callable[[], None]) -> None:
        try:
            kept.view = await copied(kept.view)
        finally:
            done()

    async def _read(self, digest: StateDigest) -> None:
        view = await self._load(digest)
        if view is None:
            log.warning("state not kept", state=digest.hex(), reason="it is not on this node")
        elif digest not in self._kept:
            self._add(digest, view)


async def _deliver(
    view: memoryview, done: Callable[[], None], whole: "asyncio.Future[memoryview]"
) -> None:
    try:
        copy = await copied(view)
        if not whole.done():
            whole.set_result(copy)
    finally:
        whole.cancel()
        done()


async def copied(source: memoryview) -> memoryview:
    """Return a read-only copy of a buffer, yielding to the event loop between slices."""
    if not source:
        return memoryview(b"")
    target = memoryview(mmap.mmap(-1, len(source)))
    await copy_slowly(target, source)
    return target.toreadonly()


async def copy_slowly(target: memoryview, source: memoryview) -> None:
    """Copy a buffer, yielding to the event loop between slices."""
    for start in range(0, len(source), SLICE_BYTES):
        stop = start + SLICE_BYTES
        target[start:stop] = source[start:stop]
        await asyncio.sleep(0)


async def digest_slowly(source: memoryview) -> bytes:
    """Return the digest that identifies a state, yielding to the event loop between slices."""
    digest = xxhash.xxh3_128()
    for start in range(0, len(source), SLICE_BYTES):
        digest.update(source[start : start + SLICE_BYTES])
        await asyncio.sleep(0)
    return digest.digest()


async def content_digest_slowly(source: memoryview) -> ContentDigest:
    """Return the digest that identifies a result, yielding to the event loop between blocks."""
    digests: list[bytes] = []
    for block in blocks_of(source):
        digests.append(block_digest(block))
        await asyncio.sleep(0)
    return joined_digest(digests)


async def bring_state(
    around: JobSurroundings, copies: ServedCopies, digest: StateDigest, holder: NodeId, size: int
) -> tuple[memoryview, int]:
    """Return a verified state and its transfer time in microseconds (0 if it was local).

    Raises:
        PeerError: the state cannot be fetched, or its digest does not match.
    """
    held = await copies.load(digest)
    if held is not None and len(held) == size:
        return held, 0
    if holder == around.me.node:
        raise PeerError("no checkpoint on this node contains the state")
    try:
        buffer = memoryview(mmap.mmap(-1, max(size, 1)))[:size]
    except OSError as error:
        raise PeerError(f"cannot allocate {size} bytes for the state: {error.strerror}") from error
    began_us = monotonic_us()
    await around.fetch(holder, digest, buffer)
    elapsed_us = monotonic_us() - began_us
    check_digest(await digest_slowly(buffer), digest)
    return buffer, elapsed_us


def begins_alike(order: LoadJob) -> bool:
    """Return whether this node can probably compute a job's initial state bit for bit.

    If the digests then match, no state transfer is needed. A job with pretrained embeddings does
    not qualify, because their file exists only on the submitting machine.
    """
    spec = order.spec
    reads_vectors = spec.text is not None and bool(spec.text.embeddings)
    return not spec.first_round and not reads_vectors and order.state != NO_STATE


def check_digest(found: bytes, wanted: bytes) -> None:
    """Raise PeerError unless the digest of the received bytes is the expected one."""
    if found != wanted:
        raise PeerError(f"the received bytes have digest {found.hex()}, expected {wanted.hex()}")
