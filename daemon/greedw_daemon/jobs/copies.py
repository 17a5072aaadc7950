"""Copies of committed states: for peers that fetch them, and for checkpoints.

A state goes on changing, so whoever needs one for longer gets a copy. It is made slice by slice, so
that one of hundreds of MB does not hold up heartbeats; until it is whole, the original is read, and
the worker does not write it.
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
"""Copied or hashed before the event loop gets its turn: less than a millisecond, the page faults of
new memory included."""

COPIES_MAX: Final = 2
"""Kept for peers: the newest state and one before, which somebody is still fetching."""

IDLE_S: Final = 30.0
"""A copy that nobody has asked for meanwhile is dropped."""


Read = Callable[[], tuple[memoryview, Callable[[], None]]]
"""Returns a committed state, which stays as it is until the second value is called."""


@dataclass(slots=True)
class _Kept:
    view: memoryview
    used_s: float
    copying: "asyncio.Task[None] | None" = None
    """Makes the copy; until then the original is read, and is not written."""


class ServedCopies:
    """The copies that are kept for peers, by digest: the newest ones, while somebody asks.

    ``load`` brings a state from a checkpoint on the disk, or None where none there has it.
    """

    def __init__(self, load: Callable[[StateDigest], Awaitable[memoryview | None]]) -> None:
        self._load = load
        self._kept: dict[bytes, _Kept] = {}
        self._tasks = TaskSet()

    def __len__(self) -> int:
        return len(self._kept)

    def keep(self, digest: StateDigest, read: Read) -> memoryview:
        """Keep the committed state that can be ``read``, whose digest this is; return it."""
        kept = self._kept.get(digest)
        if kept is None:
            view, done = read()
            kept = self._add(digest, view)
            kept.copying = self._tasks.start(self._replace(kept, done), "copy state")
        kept.used_s = time.monotonic()
        return kept.view

    def keep_stored(self, digest: StateDigest) -> None:
        """Keep a state that only a checkpoint on the disk has, as soon as it is read."""
        if digest not in self._kept:
            self._tasks.start(self._read(digest), "read state")

    def hold(self, digest: StateDigest, view: memoryview) -> None:
        """Keep a state that was brought here."""
        if digest not in self._kept:
            self._add(digest, view)

    def find(self, digest: bytes) -> memoryview | None:
        """Return a state that is kept, for now: ask again for each piece of it."""
        kept = self._kept.get(digest)
        if kept is None:
            return None
        kept.used_s = time.monotonic()
        return kept.view

    async def load(self, digest: StateDigest) -> memoryview | None:
        """Return a state that is on this node, kept or on the disk."""
        kept = self._kept.get(digest)
        if kept is None:
            return await self._load(digest)
        if kept.copying is not None:
            await asyncio.wait((kept.copying,))
        return kept.view

    def copy(self, read: Read) -> "asyncio.Future[memoryview]":
        """Return a copy of the committed state as it is now, when it is made."""
        view, done = read()
        whole: asyncio.Future[memoryview] = asyncio.get_running_loop().create_future()
        self._tasks.start(_deliver(view, done, whole), "copy state")
        return whole

    def expire(self) -> None:
        """Drop what nobody has asked for in a while."""
        oldest_s = time.monotonic() - IDLE_S
        for digest in [d for d, kept in self._kept.items() if kept.used_s < oldest_s]:
            del self._kept[digest]

    async def close(self) -> None:
        """Drop everything."""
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
    """Return a copy of memory, made without holding up the event loop."""
    if not source:
        return memoryview(b"")
    target = memoryview(mmap.mmap(-1, len(source)))
    await copy_slowly(target, source)
    return target.toreadonly()


async def copy_slowly(target: memoryview, source: memoryview) -> None:
    """Copy memory without holding up the event loop."""
    for start in range(0, len(source), SLICE_BYTES):
        stop = start + SLICE_BYTES
        target[start:stop] = source[start:stop]
        await asyncio.sleep(0)


async def digest_slowly(source: memoryview) -> bytes:
    """Return the digest by which states go, without holding up the event loop."""
    digest = xxhash.xxh3_128()
    for start in range(0, len(source), SLICE_BYTES):
        digest.update(source[start : start + SLICE_BYTES])
        await asyncio.sleep(0)
    return digest.digest()


async def content_digest_slowly(source: memoryview) -> ContentDigest:
    """Return the digest by which results go, without holding up the event loop."""
    digests: list[bytes] = []
    for block in blocks_of(source):
        digests.append(block_digest(block))
        await asyncio.sleep(0)
    return joined_digest(digests)


async def bring_state(
    around: JobSurroundings, copies: ServedCopies, digest: StateDigest, holder: NodeId, size: int
) -> tuple[memoryview, int]:
    """Return a state's bytes, checked, and the microseconds that they took to come.

    Raises:
        PeerError: they do not come, or are not what they should be.
    """
    held = await copies.load(digest)
    if held is not None and len(held) == size:
        return held, 0
    if holder == around.me.node:
        raise PeerError("no checkpoint on this node has it")
    try:
        buffer = memoryview(mmap.mmap(-1, max(size, 1)))[:size]
    except OSError as error:
        raise PeerError(f"no memory for its {size} bytes: {error.strerror}") from error
    began_us = monotonic_us()
    await around.fetch(holder, digest, buffer)
    elapsed_us = monotonic_us() - began_us
    check_digest(await digest_slowly(buffer), digest)
    return buffer, elapsed_us


def begins_alike(order: LoadJob) -> bool:
    """Tell whether this node can make a job's first state itself, most likely to the last bit.

    Then nothing has to be sent, if the digests agree. Word vectors are a file of the machine
    where the job was started.
    """
    spec = order.spec
    reads_vectors = spec.text is not None and bool(spec.text.embeddings)
    return not spec.first_round and not reads_vectors and order.state != NO_STATE


def check_digest(found: bytes, wanted: bytes) -> None:
    """Raise a PeerError unless bytes that came are those that were wanted."""
    if found != wanted:
        raise PeerError(f"the bytes that came have digest {found.hex()}, not {wanted.hex()}")
