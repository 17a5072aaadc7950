"""Serve the data of jobs to members that lack it.

Of a built-in model, a member can request only the listing (file names and sizes) and the files of a
data set that a local job has opened, using keys derived from the data set's digest. Of a program,
it can request the stored parts of the data stream, using a key derived from the program's digest.
No job needs to be open for that, because a member that resumes a job loads it before all others.

Each request is for one piece (a byte range). Batches of pieces are read in a thread, so that a slow
disk does not block the event loop.
"""

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path
from typing import Final

from greedw_daemon.datasets.store import DataStore
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest, JobId, MemberId
from greedw_p2p.jobs.data_files import (
    LISTING_BYTES,
    file_key,
    list_data_files,
    listing_key,
    pack_listing,
    stream_key,
)
from greedw_p2p.programs.manifest import DataStream
from greedw_p2p.wire.messages import Bytes, ContentMessage, GetBytes

PIECES_PER_BATCH: Final = 16
"""Number of pieces (1 MiB in total) read per batch."""

REQUESTS_MAX: Final = 512
"""Maximum number of queued requests per member: four times what one fetch has in flight. Further
requests are dropped."""

RELOCATE_S: Final = 1.0
"""Minimum interval between two searches of the store for a program's data."""

log = get_logger()

Send = Callable[[MemberId, ContentMessage, bytes], None]
Signature = tuple[int, int, int]
"""A file's size, modification time and inode number, used to detect changes."""


@dataclass(frozen=True, slots=True)
class _File:
    path: Path
    signature: Signature

    def read(self, start: int, nbytes: int) -> tuple[int, bytes]:
        """Return the file's size and a range of it; size 0 if the file is gone or changed."""
        with suppress(OSError), self.path.open("rb", buffering=0) as opened:
            if _signature(os.fstat(opened.fileno())) == self.signature:
                return self.signature[0], os.pread(opened.fileno(), nbytes, start)
        return 0, b""


class _StoredStream:
    """A program's data stream, whose parts are located in the store on the first request."""

    def __init__(self, store: DataStore, program: ContentDigest) -> None:
        self._store, self._program = store, program
        self._stream = DataStream(())
        self._next_search_s = 0.0

    def read(self, start: int, nbytes: int) -> tuple[int, bytes]:
        """Return the stream's size and a range of it; size 0 if the range is not stored."""
        total, content = self._read(start, nbytes)
        if total or time.monotonic() < self._next_search_s:
            return total, content
        contents = self._store.manifest_of(self._program).paths_by_content()
        locations = self._store.locate(contents)
        self._stream = DataStream(
            (at.path, at.offset, one.nbytes) if (at := locations.get(one)) else (b"", 0, one.nbytes)
            for one in contents
        )
        self._next_search_s = time.monotonic() + RELOCATE_S
        return self._read(start, nbytes)

    def _read(self, start: int, nbytes: int) -> tuple[int, bytes]:
        stream = self._stream
        try:
            return stream.nbytes, stream.read(start, nbytes)
        except OSError:
            return 0, b""


@dataclass(frozen=True, slots=True)
class _ServedDataSet:
    """A data set that a local job has opened: its listing, and its files by key."""

    key: bytes
    listing: bytes
    files: dict[bytes, _File]


class DataServer:
    """Answers members' requests for the data sets of local jobs and stored programs."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._served: dict[JobId, _ServedDataSet] = {}
        self._streams: dict[bytes, _StoredStream] = {}
        self._requests: dict[MemberId, deque[GetBytes]] = {}
        self._tasks = TaskSet()

    def offer(self, job: JobId, kind: str, data: ContentDigest, data_dir: str) -> None:
        """Serve the data set that a job has opened at ``data_dir``, until ``withdraw``."""
        self._tasks.start(self._offer(job, kind, data, data_dir), f"list the data of {job}")

    def offer_program(self, store: DataStore, program: ContentDigest) -> None:
        """Serve as much of a program's data as the store has at the time of each request."""
        self._streams[stream_key(program)] = _StoredStream(store, program)

    def withdraw(self, job: JobId) -> None:
        """Stop serving a job's data set."""
        self._served.pop(job, None)

    def handle_request(self, peer: MemberId, request: GetBytes) -> bool:
        """Answer or queue a request. Return False if its key belongs to no served data set."""
        listing = next((o.listing for o in self._served.values() if o.key == request.digest), None)
        if listing is not None:
            piece = listing[request.offset : request.offset + request.size]
            self._send(peer, Bytes(request.digest, request.offset, LISTING_BYTES), piece)
            return True
        if self._file_of(request.digest) is None:
            return False
        queue = self._requests.get(peer)
        if queue is None:
            queue = self._requests[peer] = deque()
            self._tasks.start(self._serve(peer, queue), "serve data")
        if len(queue) < REQUESTS_MAX:
            queue.append(request)
        return True

    async def close(self) -> None:
        """Stop serving."""
        await self._tasks.close()

    async def _offer(self, job: JobId, kind: str, data: ContentDigest, data_dir: str) -> None:
        def scan() -> _ServedDataSet:
            listing, paths = list_data_files(kind, data_dir)
            files = {
                file_key(data, file): _File(paths[file.name], _signature(paths[file.name].stat()))
                for file in listing.files
            }
            return _ServedDataSet(listing_key(data), pack_listing(listing), files)

        try:
            self._served[job] = await asyncio.to_thread(scan)
        except (OSError, DataSetError) as error:
            log.warning("data cannot be given to members", job=job, reason=str(error))

    def _read(self, requests: Iterable[GetBytes]) -> list[tuple[int, bytes]]:
        """Return the file size and the requested piece for each request."""
        return [
            piece
            for key, group in groupby(requests, key=lambda request: request.digest)
            for piece in _read_pieces(self._file_of(key), tuple(group))
        ]

    def _file_of(self, key: bytes) -> _File | _StoredStream | None:
        files = (offer.files.get(key) for offer in tuple(self._served.values()))
        return next((file for file in files if file is not None), self._streams.get(key))

    async def _serve(self, peer: MemberId, queue: deque[GetBytes]) -> None:
        """Answer a member's requests in order until its queue is empty."""
        try:
            while queue:
                batch = [queue.popleft() for _ in range(min(len(queue), PIECES_PER_BATCH))]
                pieces = await asyncio.to_thread(self._read, batch)
                for request, (total, piece) in zip(batch, pieces, strict=True):
                    self._send(peer, Bytes(request.digest, request.offset, total), piece)
        finally:
            del self._requests[peer]


def _read_pieces(
    file: _File | _StoredStream | None, requests: Sequence[GetBytes]
) -> list[tuple[int, bytes]]:
    """Return the file size and the piece for each request; size 0 if the file is gone or changed.

    Adjacent pieces are read with one system call, because after each call the thread may have to
    wait for a busy event loop to release the GIL.
    """
    if any(one.offset + one.size != following.offset for one, following in pairwise(requests)):
        return [piece for request in requests for piece in _read_pieces(file, (request,))]
    start, nbytes = requests[0].offset, sum(request.size for request in requests)
    total, content = (0, b"") if file is None else file.read(start, nbytes)
    ranges = [(request.offset - start, request.size) for request in requests]
    return [(total, content[offset : offset + length]) for offset, length in ranges]


def _signature(file_stat: os.stat_result) -> Signature:
    return file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ino
