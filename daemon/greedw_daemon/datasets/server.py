"""Serve the data sets of local jobs to members that lack them.

A member can request only the listing (file names and sizes) and the files of a data set that a
local job has opened, using keys derived from the data set's digest. Each request is for one piece
(a byte range). Batches of pieces are read in a thread, so that a slow disk does not block the event
loop.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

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
)
from greedw_p2p.wire.messages import Bytes, ContentMessage, GetBytes

PIECES_PER_BATCH: Final = 16
"""Number of pieces (1 MiB in total) read per batch."""

REQUESTS_MAX: Final = 512
"""Maximum number of queued requests per member: four times what one fetch has in flight. Further
requests are dropped."""

log = get_logger()

Send = Callable[[MemberId, ContentMessage, bytes], None]
Signature = tuple[int, int, int]
"""A file's size, modification time and inode number, used to detect changes."""


@dataclass(frozen=True, slots=True)
class _File:
    path: Path
    signature: Signature


@dataclass(frozen=True, slots=True)
class _ServedDataSet:
    """A data set that a local job has opened: its listing, and its files by key."""

    key: bytes
    listing: bytes
    files: dict[bytes, _File]


class DataServer:
    """Answers members' requests for the data sets of local jobs."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._served: dict[JobId, _ServedDataSet] = {}
        self._requests: dict[MemberId, deque[GetBytes]] = {}
        self._tasks = TaskSet()

    def offer(self, job: JobId, kind: str, data: ContentDigest, data_dir: str) -> None:
        """Serve the data set that a job has opened at ``data_dir``, until ``withdraw``."""
        self._tasks.start(self._offer(job, kind, data, data_dir), f"list the data of {job}")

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

    def _file_of(self, key: bytes) -> _File | None:
        files = (offer.files.get(key) for offer in self._served.values())
        return next((file for file in files if file is not None), None)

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


def _read_pieces(file: _File | None, requests: Sequence[GetBytes]) -> list[tuple[int, bytes]]:
    """Return the file size and the piece for each request; size 0 if the file is gone or changed.

    Adjacent pieces are read with one system call, because after each call the thread may have to
    wait for a busy event loop to release the GIL.
    """
    start = requests[0].offset
    size = sum(request.size for request in requests)
    if any(request.offset >= start + size or request.offset < start for request in requests):
        return [piece for request in requests for piece in _read_pieces(file, (request,))]
    unavailable = [(0, b"")] * len(requests)
    if file is None:
        return unavailable
    try:
        with file.path.open("rb", buffering=0) as opened:
            if _signature(os.fstat(opened.fileno())) != file.signature:
                return unavailable
            content = os.pread(opened.fileno(), size, start)
    except OSError:
        return unavailable
    ranges = [(request.offset - start, request.size) for request in requests]
    return [(file.signature[0], content[offset : offset + length]) for offset, length in ranges]


def _signature(file_stat: os.stat_result) -> Signature:
    return file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ino
