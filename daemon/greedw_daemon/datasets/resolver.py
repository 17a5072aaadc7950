"""Locate a job's data set: at the submitted path, in the local store, or on another member.

Rules:

- A job uses the data at the submitted path if the digest matches. Otherwise it uses a stored copy
  or downloads one from another member. The worker verifies the digest on every read.
- The state machine (``greedw_p2p.node.jobs.job_data``) selects the source and schedules retries.
- A copy with the wrong digest is deleted, and its source is not asked again.
- While a job is running, fetches are throttled to leave most of the bandwidth to the all-reduce.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypeVar

import msgspec

from greedw_daemon.datasets.server import DataServer
from greedw_daemon.datasets.store import DataStore
from greedw_daemon.network.content import QUEUE_US_MAX, ContentPart, FetchWindow
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import DataSetError, PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.jobs.data_files import (
    LISTING_BYTES,
    DataFile,
    file_key,
    has_transferable_data,
    listing_key,
    unpack_listing,
)
from greedw_p2p.jobs.job import DataSetInfo, check_data
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.node.effects import FetchData
from greedw_p2p.node.events import (
    DataMissing,
    DataNotFetched,
    DataProgress,
    DataWaitEnded,
    Event,
)

PART_WINDOWS: Final = 16
"""Maximum size of a file part, as a multiple of the congestion window (``FetchWindow``). The link
is idle for one round trip between two parts."""

PART_BYTES_MIN: Final = 256 * KIB
PART_BYTES_MAX: Final = 8 * MIB

THROTTLED_QUEUE_US: Final = 5_000
"""Maximum queueing delay that a fetch may cause while a job is running, since all-reduce traffic
waits in the same network queue."""

PAUSE_FACTOR: Final = 3
"""Pause after each part while a job is running, as a multiple of the part's transfer time. Without
pauses, rounds took 50% longer on 100 Mbit/s links."""

PAUSE_S_MAX: Final = 10.0
"""Maximum pause between two parts of a download. Only a very slow sender reaches this limit."""

CLEAN_EVERY_US: Final = 3_600_000_000

ResultT = TypeVar("ResultT")


class Fetch(Protocol):
    """Function that fetches content from another node into a buffer; raises PeerError."""

    async def __call__(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        was_available: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with the content, or with the given ``part`` of it."""
        ...


class DataSetResolver:
    """Locates the data sets of local jobs and serves them to members that lack them."""

    def __init__(
        self,
        store: DataStore,
        server: DataServer,
        fetch: Fetch,
        post: Callable[[Event], None],
        *,
        is_busy: Callable[[], bool],
    ) -> None:
        """``post`` sends an event to the node; ``is_busy`` returns whether a job is running."""
        self._store = store
        self._server = server
        self._fetch = fetch
        self._post = post
        self._is_busy = is_busy
        self._digests: dict[JobId, ContentDigest] = {}
        """Data set digest of each local job."""

        self.kept: tuple[ContentDigest, ...] = ()
        """The data sets of queued jobs, which are not deleted."""

        self._copy_paths: dict[JobId, str] = {}
        """Path of the fetched copy, for each job that uses one."""

        self._fetch_requests: dict[JobId, asyncio.Queue[FetchData]] = {}
        """The node's fetch instructions, for each job whose data is missing."""

        self._tasks = TaskSet()
        self._until_cleanup_us = 0

    def localize_spec(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker, with the local path of the data."""
        return msgspec.structs.replace(spec, data_dir=self._copy_paths.get(spec.id, spec.data_dir))

    async def open_with_data(
        self, spec: JobSpec, holder: NodeId, open_job: Callable[[], Awaitable[ResultT]]
    ) -> ResultT:
        """Retry ``open_job`` until it succeeds, fetching the data if needed; return its result.

        ``open_job`` must use the spec that ``localize_spec`` returns. ``holder`` is a member known
        to have the data, or this node's own id if none is known.

        Raises:
            DataSetError: no member provides the data, or it exceeds this machine's limits.
        """
        if not has_transferable_data(spec):
            return await open_job()
        self._digests[spec.id] = spec.data_digest
        first_error: DataSetError | None = None
        source: NodeId | None = None
        try:
            while True:
                try:
                    return await open_job()
                except DataSetError as error:
                    first_error = first_error or error
                    source = await self._replace_data(spec, holder, source, first_error, error)
        finally:
            if self._fetch_requests.pop(spec.id, None) is not None:
                self._post(DataWaitEnded(spec.id))

    async def probe_data(
        self, spec: JobSpec, holder: NodeId, probe: Callable[[str], Awaitable[DataSetInfo]]
    ) -> DataSetInfo:
        """Locate a job's data and return the result of ``probe`` on its path.

        Raises:
            DataSetError: as for ``open_with_data``.
        """

        async def probe_local() -> DataSetInfo:
            data_info = await probe(self.localize_spec(spec).data_dir)
            if data_info.digest != spec.data_digest:
                check_data(spec, data_info)
            return data_info

        return await self.open_with_data(spec, holder, probe_local)

    def offer(self, spec: JobSpec) -> None:
        """Serve the data of an open job to members that lack it."""
        if has_transferable_data(spec):
            path = self.localize_spec(spec).data_dir
            self._server.offer(spec.id, spec.kind, spec.data_digest, path)

    def withdraw(self, job: JobId) -> None:
        """Release a job that has ended on this node. Its data stays stored for later jobs."""
        self._server.withdraw(job)
        self._digests.pop(job, None)
        self._copy_paths.pop(job, None)

    def handle_fetch_request(self, request: FetchData) -> None:
        """Queue the node's instruction for fetching a job's missing data."""
        requests = self._fetch_requests.get(request.job)
        if requests is not None:
            requests.put_nowait(request)

    def tick(self, elapsed_us: int) -> None:
        """Advance the timer that periodically deletes old, unused data sets."""
        self._until_cleanup_us -= elapsed_us
        if self._until_cleanup_us <= 0:
            self._until_cleanup_us = CLEAN_EVERY_US
            work = asyncio.to_thread(self._store.clean, (*self._digests.values(), *self.kept))
            self._tasks.start(work, "clean the data store")

    async def close(self) -> None:
        """Cancel the background tasks and stop the server."""
        await self._tasks.close()
        await self._server.close()

    # -- internals ------------------------------------------------------------------------------

    async def _replace_data(
        self,
        spec: JobSpec,
        holder: NodeId,
        source: NodeId | None,
        first_error: DataSetError,
        error: DataSetError,
    ) -> NodeId | None:
        """Replace data that the worker rejected. Return the source, or None for a stored copy."""
        job, data = spec.id, spec.data_digest
        was_copy = self._copy_paths.pop(job, None) is not None
        if was_copy:
            await asyncio.to_thread(self._store.drop, data)
        elif stored_path := await asyncio.to_thread(self._store.find, data):
            self._copy_paths[job] = stored_path
            return None
        if source is None:
            self._fetch_requests.setdefault(job, asyncio.Queue())
            self._post(DataMissing(job, holder, str(first_error)))
        else:
            reason = f"the downloaded copy does not match the job's data set: {error}"
            self._post(DataNotFetched(job, source, reason, is_wrong=True))
        while True:
            request = await self._fetch_requests[job].get()
            if request.holder is None:
                raise DataSetError(
                    f"{first_error}; and no member provides the data: {request.reason}",
                    hint=first_error.hint,
                ) from first_error
            try:
                self._copy_paths[job] = await self._fetch_files(spec, request.holder)
            except DataSetError as store_error:
                raise DataSetError(
                    f"{first_error}; and {store_error}", hint=store_error.hint
                ) from store_error
            except PeerError as failure:
                self._post(DataNotFetched(job, request.holder, str(failure), is_wrong=False))
            else:
                return request.holder

    async def _fetch_files(self, spec: JobSpec, holder: NodeId) -> str:
        """Fetch a job's data files from a member and return the path to read them from.

        Raises:
            PeerError: the member does not have the files, or the transfer fails.
            DataSetError: this machine has no room for them.
        """
        data = spec.data_digest
        packed_listing = bytearray(LISTING_BYTES)
        await self._fetch(holder, listing_key(data), memoryview(packed_listing), was_available=True)
        listing = unpack_listing(spec.kind, bytes(packed_listing))
        digests_in_use = (*self._digests.values(), *self.kept)
        stored_bytes = await asyncio.to_thread(self._store.begin, data, listing, digests_in_use)
        self._post(DataProgress(spec.id, sum(stored_bytes.values()), listing.nbytes))
        window = FetchWindow()
        for file in listing.files:
            while stored_bytes[file] < file.nbytes:
                is_throttled, started_us = self._is_busy(), monotonic_us()
                window.queue_us = THROTTLED_QUEUE_US if is_throttled else QUEUE_US_MAX
                stored_bytes[file] += await self._fetch_part(
                    data, file, stored_bytes[file], holder, window
                )
                self._post(DataProgress(spec.id, sum(stored_bytes.values()), listing.nbytes))
                if is_throttled and sum(stored_bytes.values()) < listing.nbytes:
                    elapsed_s = (monotonic_us() - started_us) / 1e6
                    await asyncio.sleep(min(PAUSE_FACTOR * elapsed_s, PAUSE_S_MAX))
        return await asyncio.to_thread(self._store.complete, data, listing)

    async def _fetch_part(
        self, data: ContentDigest, file: DataFile, start: int, holder: NodeId, window: FetchWindow
    ) -> int:
        """Fetch and write the next part of a file. Return its size in bytes."""
        limit = min(int(PART_WINDOWS * window.size), max(start, PART_BYTES_MIN), PART_BYTES_MAX)
        content = memoryview(bytearray(min(limit, file.nbytes - start)))
        part = ContentPart(start, file.nbytes, window)
        await self._fetch(holder, file_key(data, file), content, was_available=True, part=part)
        await asyncio.to_thread(self._store.write, data, file, start, content)
        return len(content)
