"""The data of jobs on this node: at the job's own path, kept from before, or fetched.

Rules:

- A job is opened on the data at its own path, if that is the job's. Else on a copy that came from
  another member before, or comes now. A worker compares the digest of what it reads each time.
- Whom to ask, and again, is decided by the node (``greedw_p2p.node.jobs.job_data``).
- A copy that is not the job's data is removed, and its holder not asked again.
- While a job runs, data that comes leaves most of the links' time to its sums.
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
"""A part of a file has so many windows at most: between two parts, one round trip is lost."""

PART_BYTES_MIN: Final = 256 * KIB
PART_BYTES_MAX: Final = 8 * MIB

GENTLE_QUEUE_US: Final = 5_000
"""How long data may wait in a queue of the network while a job runs: sums wait behind it."""

REST_TIMES: Final = 3
"""After each part, data rests for so many times as long as that took, while a job runs. Without
rests, rounds took half as long again where all links had 100 Mbit/s."""

REST_S_MAX: Final = 10.0
"""A part that took longer did not come from a holder that was well."""

CLEAN_EVERY_US: Final = 3_600_000_000

ResultT = TypeVar("ResultT")


class Fetch(Protocol):
    """Fills memory with content that another node has, or a part of it; raises PeerError."""

    async def __call__(
        self,
        holder: NodeId,
        digest: bytes,
        target: memoryview,
        *,
        has_had: bool = False,
        part: ContentPart | None = None,
    ) -> None:
        """Fetch it."""
        ...


class DataSets:
    """Finds the data for the jobs here, and gives it to members that lack it."""

    def __init__(
        self,
        store: DataStore,
        server: DataServer,
        fetch: Fetch,
        post: Callable[[Event], None],
        *,
        is_busy: Callable[[], bool],
    ) -> None:
        """``post`` tells the node; ``is_busy`` tells whether a job runs."""
        self._store = store
        self._server = server
        self._fetch = fetch
        self._post = post
        self._is_busy = is_busy
        self._used: dict[JobId, ContentDigest] = {}
        """The data of the jobs here."""

        self._copies: dict[JobId, str] = {}
        """Which of them read a copy that came from another member, and where it is."""

        self._orders: dict[JobId, asyncio.Queue[FetchData]] = {}
        """What the node says of data that is missing here."""

        self._tasks = TaskSet()
        self._clean_in_us = 0

    def placed(self, spec: JobSpec) -> JobSpec:
        """Return the spec as a worker of this machine takes it: with the path of the data here."""
        return msgspec.structs.replace(spec, data_dir=self._copies.get(spec.id, spec.data_dir))

    async def opened(
        self, spec: JobSpec, holder: NodeId, open_it: Callable[[], Awaitable[ResultT]]
    ) -> ResultT:
        """Return what ``open_it`` does with the ``placed`` spec of a job, once its data is found.

        ``holder`` has the data for sure; this node itself stands for nobody.

        Raises:
            DataSetError: nobody has it, or this machine's owner does not want so much.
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
        """Return what ``probe`` finds at the path of a job's data, once that is found.

        Raises:
            DataSetError: as ``opened``.
        """

        async def look_here() -> DataSetFacts:
            found = await probe(self.placed(spec).data_dir)
            if found.digest != spec.data_digest:
                check_data(spec, found)
            return found

        return await self.opened(spec, holder, look_here)

    def offer(self, spec: JobSpec) -> None:
        """Give the data of a job that is open here to members that lack it."""
        if travels(spec):
            path = self.placed(spec).data_dir
            self._server.offer(spec.id, spec.kind, spec.data_digest, path)

    def withdraw(self, job: JobId) -> None:
        """Forget a job that has ended here; its data stays for the next one."""
        self._server.withdraw(job)
        self._used.pop(job, None)
        self._copies.pop(job, None)

    def ordered(self, order: FetchData) -> None:
        """Take what the node says of data that is missing here."""
        orders = self._orders.get(order.job)
        if orders is not None:
            orders.put_nowait(order)

    def tick(self, elapsed_us: int) -> None:
        """Let time pass: what nobody uses is removed when it is old."""
        self._clean_in_us -= elapsed_us
        if self._clean_in_us <= 0:
            self._clean_in_us = CLEAN_EVERY_US
            work = asyncio.to_thread(self._store.clean, tuple(self._used.values()))
            self._tasks.start(work, "clean the data")

    async def close(self) -> None:
        """End what is under way."""
        await self._tasks.close()
        await self._server.close()

    # -- inside ---------------------------------------------------------------------------------

    async def _replace(
        self,
        spec: JobSpec,
        holder: NodeId,
        source: NodeId | None,
        own: DataSetError,
        error: DataSetError,
    ) -> NodeId | None:
        """Find other data than that which a worker has refused; return where it was fetched."""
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
            told = f"what it has is other data: {error}"
            self._post(DataNotFetched(job, source, told, is_wrong=True))
        while True:
            order = await self._orders[job].get()
            if order.holder is None:
                raise DataSetError(
                    f"{own}; and no member gives it: {order.reason}", hint=own.hint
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
        """Fetch the files of a job's data from a member; return the path for a reader.

        Raises:
            PeerError: it does not have them, or no more.
            DataSetError: there is no room for them here.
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
        """Fetch the next part of a file and write it; return its bytes."""
        most = min(int(PART_WINDOWS * window.size), max(start, PART_BYTES_MIN), PART_BYTES_MAX)
        content = memoryview(bytearray(min(most, file.nbytes - start)))
        part = ContentPart(start, file.nbytes, window)
        await self._fetch(holder, file_key(data, file), content, has_had=True, part=part)
        await asyncio.to_thread(self._store.write, data, file, start, content)
        return len(content)
