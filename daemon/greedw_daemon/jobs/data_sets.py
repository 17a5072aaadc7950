"""Locate a job's data set: at the job's own path, in the local store, or at a member.

Rules:

- A job uses the data at its own path if the digest matches. Otherwise it uses a stored copy, or
  fetches one from another member. The worker verifies the digest every time it reads the data.
- The node decides which member to ask and when to retry (``greedw_p2p.node.jobs.job_data``).
- A copy with the wrong digest is deleted, and its source is not asked again.
- While a job is running, fetches are throttled to leave most of the bandwidth to the all-reduce.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypeVar

import msgspec

from greedw_daemon.jobs.data_serving import DataServer
from greedw_daemon.jobs.data_store import DataStore
from greedw_daemon.network.content import QUEUE_US_MAX, ContentPart, FetchWindow
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import DataSetError, PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.jobs.data_files import (
    LISTING_BYTES,
    DataFile,
    file_key,
    listing_key,
    travels,
    unpack_listing,
)
from greedw_p2p.jobs.job import DataSetFacts, check_data
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.node.effects import FetchData
from greedw_p2p.node.events import (
    DataComing,
    DataMissing,
    DataNotFetched,
    DataSettled,
    Event,
)

PART_WINDOWS: Final = 16
"""Maximum size of a file part, in fetch windows. Each part boundary costs one idle round trip."""

PART_BYTES_MIN: Final = 256 * KIB
PART_BYTES_MAX: Final = 8 * MIB

GENTLE_QUEUE_US: Final = 5_000
"""Maximum queueing delay that a fetch may cause while a job is running, since all-reduce traffic
waits in the same network queue."""

REST_TIMES: Final = 3
"""Pause after each part while a job is running, as a multiple of the part's transfer time. Without
pauses, rounds took 50% longer on 100 Mbit/s links."""

REST_S_MAX: Final = 10.0
"""Maximum pause. A part that would call for a longer one came from an unhealthy holder."""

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
        has_had: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fill ``target`` with the content, or with the given ``part`` of it."""
        ...


class DataSets:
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
        self._used: dict[JobId, ContentDigest] = {}
        """Data set digest of each local job."""

        self._copies: dict[JobId, str] = {}
        """Path of the fetched copy, for each job that uses one."""

        self._orders: dict[JobId, asyncio.Queue[FetchData]] = {}
        """The node's fetch instructions, for each job whose data is missing."""

        self._tasks = TaskSet()
        self._clean_in_us = 0

    def placed(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker, with the local path of the data."""
        return msgspec.structs.replace(spec, data_dir=self._copies.get(spec.id, spec.data_dir))

    async def opened(
        self, spec: JobSpec, holder: NodeId, open_it: Callable[[], Awaitable[ResultT]]
    ) -> ResultT:
        """Call ``open_it`` until it accepts the data, fetching it if needed; return the result.

        ``open_it`` must use the spec that ``placed`` returns. ``holder`` is a member known to have
        the data, or this node's own id if none is known.

        Raises:
            DataSetError: no member provides the data, or it exceeds this machine's limits.
        """
        if not travels(spec):
            return await open_it()
        self._used[spec.id] = spec.data_digest
        own: DataSetError | None = None
        source: NodeId | None = None
        try:
            while True:
                try:
                    return await open_it()
                except DataSetError as error:
                    own = own or error
                    source = await self._replace(spec, holder, source, own, error)
        finally:
            if self._orders.pop(spec.id, None) is not None:
                self._post(DataSettled(spec.id))

    async def look(
        self, spec: JobSpec, holder: NodeId, probe: Callable[[str], Awaitable[DataSetFacts]]
    ) -> DataSetFacts:
        """Locate a job's data and return the result of ``probe`` on its path.

        Raises:
            DataSetError: as for ``opened``.
        """

        async def look_here() -> DataSetFacts:
            found = await probe(self.placed(spec).data_dir)
            if found.digest != spec.data_digest:
                check_data(spec, found)
            return found

        return await self.opened(spec, holder, look_here)

    def offer(self, spec: JobSpec) -> None:
        """Serve the data of an open job to members that lack it."""
        if travels(spec):
            path = self.placed(spec).data_dir
            self._server.offer(spec.id, spec.kind, spec.data_digest, path)

    def withdraw(self, job: JobId) -> None:
        """Release a job that has ended on this node. Its data stays stored for later jobs."""
        self._server.withdraw(job)
        self._used.pop(job, None)
        self._copies.pop(job, None)

    def ordered(self, order: FetchData) -> None:
        """Queue the node's instruction for fetching a job's missing data."""
        orders = self._orders.get(order.job)
        if orders is not None:
            orders.put_nowait(order)

    def tick(self, elapsed_us: int) -> None:
        """Advance the timer that periodically deletes old, unused data sets."""
        self._clean_in_us -= elapsed_us
        if self._clean_in_us <= 0:
            self._clean_in_us = CLEAN_EVERY_US
            work = asyncio.to_thread(self._store.clean, tuple(self._used.values()))
            self._tasks.start(work, "clean the data store")

    async def close(self) -> None:
        """Cancel the background tasks and stop the server."""
        await self._tasks.close()
        await self._server.close()

    # -- internals ------------------------------------------------------------------------------

    async def _replace(
        self,
        spec: JobSpec,
        holder: NodeId,
        source: NodeId | None,
        own: DataSetError,
        error: DataSetError,
    ) -> NodeId | None:
        """Replace data that the worker rejected. Return the source, or None for a stored copy."""
        job, data = spec.id, spec.data_digest
        was_copy = self._copies.pop(job, None) is not None
        if was_copy:
            await asyncio.to_thread(self._store.drop, data)
        elif kept := await asyncio.to_thread(self._store.find, data):
            self._copies[job] = kept
            return None
        if source is None:
            self._orders.setdefault(job, asyncio.Queue())
            self._post(DataMissing(job, holder, str(own)))
        else:
            told = f"its copy is not the job's data: {error}"
            self._post(DataNotFetched(job, source, told, is_wrong=True))
        while True:
            order = await self._orders[job].get()
            if order.holder is None:
                raise DataSetError(
                    f"{own}; and no member provides the data: {order.reason}", hint=own.hint
                ) from own
            try:
                self._copies[job] = await self._fetched(spec, order.holder)
            except DataSetError as refused:
                raise DataSetError(f"{own}; and {refused}", hint=refused.hint) from refused
            except PeerError as failure:
                self._post(DataNotFetched(job, order.holder, str(failure), is_wrong=False))
            else:
                return order.holder

    async def _fetched(self, spec: JobSpec, holder: NodeId) -> str:
        """Fetch a job's data files from a member and return the path to read them from.

        Raises:
            PeerError: the member does not have the files, or the transfer fails.
            DataSetError: this machine has no room for them.
        """
        data = spec.data_digest
        told = bytearray(LISTING_BYTES)
        await self._fetch(holder, listing_key(data), memoryview(told), has_had=True)
        listing = unpack_listing(spec.kind, bytes(told))
        used = tuple(self._used.values())
        here = await asyncio.to_thread(self._store.begin, data, listing, used)
        self._post(DataComing(spec.id, sum(here.values()), listing.nbytes))
        window = FetchWindow()
        for file in listing.files:
            while here[file] < file.nbytes:
                is_gentle, began_us = self._is_busy(), monotonic_us()
                window.queue_us = GENTLE_QUEUE_US if is_gentle else QUEUE_US_MAX
                here[file] += await self._bring_part(data, file, here[file], holder, window)
                self._post(DataComing(spec.id, sum(here.values()), listing.nbytes))
                if is_gentle and sum(here.values()) < listing.nbytes:
                    took_s = (monotonic_us() - began_us) / 1e6
                    await asyncio.sleep(min(REST_TIMES * took_s, REST_S_MAX))
        return await asyncio.to_thread(self._store.complete, data, listing)

    async def _bring_part(
        self, data: ContentDigest, file: DataFile, start: int, holder: NodeId, window: FetchWindow
    ) -> int:
        """Fetch and write the next part of a file. Return its size in bytes."""
        most = min(int(PART_WINDOWS * window.size), max(start, PART_BYTES_MIN), PART_BYTES_MAX)
        content = memoryview(bytearray(min(most, file.nbytes - start)))
        part = ContentPart(start, file.nbytes, window)
        await self._fetch(holder, file_key(data, file), content, has_had=True, part=part)
        await asyncio.to_thread(self._store.write, data, file, start, content)
        return len(content)
