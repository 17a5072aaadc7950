"""Serves the store's files to members.

A member can request a program's bundle, data stream and model files, a queued state, and a script's
results. A request has only a hash of the file's name, so no path from a member is ever opened. A
built-in model's data set may be outside the store, and is served only while a job pins it.

Each request is for one piece (a byte range). Files are looked up and read in a thread, so that a
slow disk does not block the event loop.
"""

import asyncio
import os
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import groupby, pairwise
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from greedw_daemon.checkpoints.store import STATE, CheckpointStore
from greedw_daemon.network.content import ContentPart, Send
from greedw_daemon.store.entries import PACKED, Entry, Kind, kind_of, list_entries
from greedw_daemon.store.local import LocalStore
from greedw_daemon.store.packs import STREAM, stored_stream
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.compute.shipping.manifest import DataStream
from greedw_p2p.errors import PeerError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.wire.messages import Bytes, GetBytes

PIECES_PER_BATCH: Final = 16
"""Number of pieces (1 MiB in total) read per batch."""

REQUESTS_MAX: Final = 512
"""Maximum number of queued requests per member: four times what one fetch has in flight. Further
requests are dropped."""

TRANSFERS_MAX: Final = 64
"""Number of recent transfers whose files are not looked up again for each piece."""

_KEY_PREFIX: Final = b"store"
CHECKPOINTS_KEY: Final = _KEY_PREFIX + b"checkpoints"
"""The key of a JSON object with the round of each job's newest checkpoint."""

_SERVED_NAMES: Final = {Kind.PROGRAM: (PACKED,), Kind.MODEL: ("",), Kind.DATA: (STREAM,)}


def file_key(entry: Entry, name: str) -> bytes:
    """Return the key under which members request a file."""
    return _entry_key(entry) + xxhash.xxh3_64_digest(os.fsencode(name))[:5]


def _entry_key(entry: Entry) -> bytes:
    return _KEY_PREFIX + xxhash.xxh3_64_digest(os.fsencode(entry))[:6]


class ExternalFile:
    """A file outside the store, which is served only while it is unchanged."""

    def __init__(self, path: Path) -> None:
        self._path, self._signature = path, _signature(path.stat())
        self.nbytes: Final = self._signature[0]

    def read(self, start: int, nbytes: int) -> bytes:
        """Return a range of the file; raises OSError if it is gone or has changed."""
        with self._path.open("rb", buffering=0) as file:
            if _signature(os.fstat(file.fileno())) != self._signature:
                raise OSError(f"{self._path} has changed")
            return os.pread(file.fileno(), nbytes, start)


_Source = DataStream | ExternalFile | bytes


class FileServer:
    """Answers members' requests for files."""

    def __init__(self, store: LocalStore, send: Send) -> None:
        self._store, self._send = store, send
        self._offers: dict[bytes, tuple[Entry, _Source]] = {}
        self._transfers: dict[tuple[MemberId, bytes], _Source] = {}
        self._requests: dict[MemberId, deque[GetBytes]] = {}
        self._tasks = TaskSet()

    def offer(self, entry: Entry, name: str, source: _Source) -> None:
        """Serve content from outside the store as a file of an entry, while that is pinned."""
        self._offers[file_key(entry, name)] = entry, source

    def withdraw(self, entry: Entry, name: str) -> None:
        """End an offer."""
        self._offers.pop(file_key(entry, name), None)

    def withdraw_unpinned(self) -> None:
        """End the offers of the entries that have no explicit pin."""
        offers = self._offers.copy()  # first, because an entry is pinned before it is offered
        pinned = set[Entry]().union(*self._store.pins().values())
        for key, (entry, _) in offers.items():
            if entry not in pinned:
                self._offers.pop(key, None)

    async def read_offered(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Implement ``Fetch`` for this node's own offers."""
        del holder, was_available
        request = GetBytes(digest, 0 if part is None else part.start, len(target))
        try:
            source = self._offers[digest][1]
            target[:] = (await asyncio.to_thread(_read_pieces, source, [request]))[0][1]
        except (KeyError, OSError) as error:
            raise PeerError(f"a file of this machine cannot be read: {error}") from error

    def handle_request(self, peer: MemberId, request: GetBytes) -> bool:
        """Queue a request. Return False if it is not for a file of the store."""
        if not request.digest.startswith(_KEY_PREFIX):
            return False
        queue = self._requests.get(peer)
        if queue is None:
            queue = self._requests[peer] = deque()
            self._tasks.start(self._serve(peer, queue), "serve files")
        if len(queue) < REQUESTS_MAX:
            queue.append(request)
        return True

    async def close(self) -> None:
        """Stop serving."""
        await self._tasks.close()

    async def _serve(self, peer: MemberId, queue: deque[GetBytes]) -> None:
        """Answer a member's requests in order until its queue is empty."""
        try:
            while queue:
                batch = [queue.popleft() for _ in range(min(len(queue), PIECES_PER_BATCH))]
                pieces = await asyncio.to_thread(self._read_batch, peer, batch)
                for request, (total, piece) in zip(batch, pieces, strict=True):
                    self._send(peer, Bytes(request.digest, request.offset, total), piece)
        finally:
            del self._requests[peer]

    def _read_batch(self, peer: MemberId, batch: Iterable[GetBytes]) -> list[tuple[int, bytes]]:
        """Return the file size and the piece for each request; size 0 if it is unavailable."""
        pieces: list[tuple[int, bytes]] = []
        for key, group in groupby(batch, key=lambda request: request.digest):
            requests = tuple(group)
            try:
                pieces += self._read(peer, key, requests)
            except OSError:
                pieces += [(0, b"")] * len(requests)
        return pieces

    def _read(
        self, peer: MemberId, key: bytes, requests: Sequence[GetBytes]
    ) -> list[tuple[int, bytes]]:
        """Read pieces of one file. A growing file keeps the size from the transfer's start."""
        if offer := self._offers.get(key):
            return _read_pieces(offer[1], requests)
        if requests[0].offset and (known := self._transfers.get((peer, key))):
            with suppress(OSError):  # more packs may have arrived since the lookup
                return _read_pieces(known, requests)
        self._transfers.pop((peer, key), None)
        source = self._transfers[peer, key] = self._look_up(key)
        for transfer in list(self._transfers)[:-TRANSFERS_MAX]:
            self._transfers.pop(transfer, None)
        return _read_pieces(source, requests)

    def _look_up(self, key: bytes) -> DataStream | bytes:
        """Return the stored file with a key; raises OSError."""
        store = self._store
        if key == CHECKPOINTS_KEY:
            return msgspec.json.encode(_checkpoint_rounds(store.state_dir))
        entries = list_entries(store.state_dir, *_SERVED_NAMES, Kind.QUEUE, Kind.SCRIPT)
        for entry in (entry for entry in entries if key.startswith(_entry_key(entry))):
            for name in _SERVED_NAMES.get(kind_of(entry)) or os.listdir(store.path(entry)):
                if file_key(entry, name) != key:
                    continue
                if kind_of(entry) is Kind.DATA:
                    return stored_stream(store.state_dir, entry)
                path = store.path(entry, name)
                return DataStream([(os.fsencode(path), 0, path.stat().st_size)])
        raise FileNotFoundError


def _read_pieces(source: _Source, requests: Sequence[GetBytes]) -> list[tuple[int, bytes]]:
    """Return the file size and the piece for each request; raises OSError.

    Adjacent pieces are read with one system call, because after each call the thread may have to
    wait for a busy event loop to release the GIL.
    """
    if isinstance(source, bytes):
        return [(len(source), source[one.offset :][: one.size]) for one in requests]
    if any(one.offset + one.size != following.offset for one, following in pairwise(requests)):
        return [piece for request in requests for piece in _read_pieces(source, (request,))]
    start = requests[0].offset
    content = source.read(start, sum(request.size for request in requests))
    ranges = [(request.offset - start, request.size) for request in requests]
    return [(source.nbytes, content[offset : offset + length]) for offset, length in ranges]


def _checkpoint_rounds(state_dir: Path) -> dict[str, int]:
    rounds: dict[str, int] = {}
    for stored in CheckpointStore(state_dir).list_checkpoints(
        on_damaged=lambda _path, _error: None
    ):
        with suppress(OSError):
            is_complete = (stored.path / STATE).stat().st_size == stored.manifest.state.bytes
            if is_complete and stored.checkpoint.state and (job := stored.checkpoint.entry.job):
                rounds.setdefault(job.spec.id, job.next_round)
    return rounds


def _signature(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_size, status.st_mtime_ns, status.st_ino
