"""Locate a job's data set: at the submitted path, in the local store, or on another member.

Rules:

- A job uses the data at the submitted path if the digest matches. Otherwise it uses a stored copy
  or downloads one from another member. The worker verifies the digest on every read.
- The state machine (``greedw_p2p.node.jobs.job_data``) selects the source and schedules retries.
- A copy with the wrong digest is deleted, and its source is not asked again.
- A program gets a working copy of its data files, which is made from the store. Only the files
  that the store lacks are uploaded by the submitting command, or downloaded.
- While several members train, fetches are throttled to leave most bandwidth to the all-reduce.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, TypeVar

import msgspec

from greedw_daemon.datasets.program_data import ProgramData, ProgramDataCopy, WrongContentError
from greedw_daemon.datasets.server import DataServer
from greedw_daemon.datasets.store import DataStore
from greedw_daemon.store.download import DataDownload, Fetch
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.errors import DataSetError, PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.jobs.data_files import (
    LISTING_BYTES,
    DataFile,
    file_key,
    has_transferable_data,
    listing_key,
    stream_key,
    unpack_listing,
)
from greedw_p2p.jobs.job import DataSetInfo, check_data
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import FetchData
from greedw_p2p.node.events import (
    DataMissing,
    DataNotFetched,
    DataProgress,
    DataWaitEnded,
    Event,
)
from greedw_p2p.programs.manifest import Ranges
from greedw_p2p.sizes import format_size

CLEAN_EVERY_US: Final = 3_600_000_000

UPLOAD_IDLE_US: Final = 600_000_000
"""Time without a part after which an upload is abandoned. Its stored bytes are kept."""

_START_AGAIN: Final = "start the job again from the program's file"

ResultT = TypeVar("ResultT")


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
        """``post`` sends an event to the node; ``is_busy`` is as for ``DataDownload``."""
        self._store = store
        self._server = server
        self._fetch = fetch
        self._post = post
        self._is_busy = is_busy
        self._entries: dict[JobId, Collection[ContentDigest]] = {}
        """The store's entries that each local job uses."""

        self.kept: tuple[ContentDigest, ...] = ()
        """The data sets and programs of queued jobs, whose data is not deleted."""

        self._copy_paths: dict[JobId, str] = {}
        """Path of the fetched copy, for each job that uses one."""

        self._fetch_requests: dict[JobId, asyncio.Queue[FetchData]] = {}
        """The node's fetch instructions, for each job whose data is missing."""

        self._tasks = TaskSet()
        self._until_cleanup_us = 0
        self._upload: ProgramDataCopy | None = None
        self._upload_idle_us = 0
        self._upload_lock = asyncio.Lock()
        for program in store.programs():
            server.offer_program(store, program)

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
        self._entries[spec.id] = (spec.data_digest,)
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
            self._end_wait(spec.id)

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
        self._entries.pop(job, None)
        self._copy_paths.pop(job, None)

    def handle_fetch_request(self, request: FetchData) -> None:
        """Queue the node's instruction for fetching a job's missing data."""
        requests = self._fetch_requests.get(request.job)
        if requests is not None:
            requests.put_nowait(request)

    def tick(self, elapsed_us: int) -> None:
        """Advance the timer that periodically deletes old, unused data sets."""
        self._upload_idle_us += elapsed_us
        if self._upload_idle_us >= UPLOAD_IDLE_US:
            self._upload = None
        self._until_cleanup_us -= elapsed_us
        if self._until_cleanup_us <= 0:
            self._until_cleanup_us = CLEAN_EVERY_US
            work = asyncio.to_thread(self._store.clean, self._needed())
            self._tasks.start(work, "clean the data store")

    async def close(self) -> None:
        """Cancel the background tasks and stop the server."""
        await self._tasks.close()
        await self._server.close()

    # -- data of programs -----------------------------------------------------------------------

    async def begin_upload(self, data: ProgramData) -> Ranges:
        """Prepare for a local command's upload. Return the missing ranges of the data stream.

        An earlier upload is abandoned.

        Raises:
            DataSetError: this machine has no room for the data.
        """
        async with self._upload_lock:
            self._upload = None
            copy = await asyncio.to_thread(ProgramDataCopy, self._store, data)
            await asyncio.to_thread(copy.reserve, self._needed(), is_download=False)
            self._server.offer_program(self._store, data.program)
            self._upload, self._upload_idle_us = copy if copy.ranges else None, 0
            return copy.ranges

    async def continue_upload(self, program: ContentDigest, position: int, part: bytes) -> None:
        """Store the part of the missing ranges that follows the first ``position`` bytes.

        Raises:
            DataSetError: the part is out of sequence or cannot be stored, or a file has changed.
        """
        async with self._upload_lock:
            copy = self._upload
            is_next = copy is not None and (copy.program, copy.written_bytes) == (program, position)
            if copy is None or not is_next or len(part) > copy.remaining_bytes:
                raise DataSetError(
                    "the upload of the program's data was interrupted, probably by another upload",
                    hint=_START_AGAIN,
                )
            try:
                await asyncio.to_thread(copy.write, memoryview(part))
            except WrongContentError as error:
                self._upload = None
                raise DataSetError(
                    f"{error.name} has changed while it was being read", hint=_START_AGAIN
                ) from error
            self._upload_idle_us = 0
            if not copy.remaining_bytes:
                self._upload = None
                self._sync(copy)

    async def provide_program_data(self, job: JobId, data: ProgramData, holder: NodeId) -> None:
        """Complete a program's working copy, downloading the files that the store lacks.

        ``holder`` is as for ``open_with_data``.

        Raises:
            DataSetError: no member provides the data, or it exceeds this machine's limits.
        """
        copy = await self._restore(job, data)
        if not copy.ranges:
            return
        nbytes = copy.missing_bytes
        missing = DataSetError(
            f"this machine lacks {format_size(nbytes)} of the program's data", hint=_START_AGAIN
        )

        def report() -> None:
            self._post(DataProgress(job, max(nbytes - copy.remaining_bytes, 0), nbytes))

        async def download(source: NodeId) -> None:
            nonlocal copy
            while True:
                if copy.written_bytes:  # an earlier attempt has failed
                    copy = await self._restore(job, data)
                report()
                try:
                    await DataDownload(self._fetch, source, self._is_busy).run(
                        stream_key(data.program), copy.stream_bytes, copy.ranges, copy.write, report
                    )
                except WrongContentError as error:
                    if not error.is_resumed:  # otherwise the stored start may have been wrong
                        raise
                else:
                    return

        self._begin_wait(job, holder, missing)
        try:
            await self._fetch_from_members(job, download, missing)
        finally:
            self._end_wait(job)
        self._sync(copy)

    async def sync_program_data(self, job: JobId) -> None:
        """Wait until the data that was provided for a job would survive a power failure."""
        await asyncio.to_thread(self._store.sync, self._entries.get(job, ()))

    # -- internals ------------------------------------------------------------------------------

    def _needed(self) -> set[ContentDigest]:
        """Return the store's entries that must not be deleted."""
        uploaded = () if self._upload is None else self._upload.entries
        in_use = (entry for entries in self._entries.values() for entry in entries)
        return {*uploaded, *in_use, *self.kept}

    async def _restore(self, job: JobId, data: ProgramData) -> ProgramDataCopy:
        """Copy a program's stored files into its working copy, and make room for the others."""
        while True:
            copy = await asyncio.to_thread(ProgramDataCopy, self._store, data)
            self._entries[job] = copy.entries
            await asyncio.to_thread(copy.reserve, self._needed(), is_download=True)
            self._server.offer_program(self._store, data.program)
            steps = copy.restore()
            while await asyncio.to_thread(next, steps, 0):
                pass
            if not copy.has_damaged_packs:
                return copy

    def _sync(self, copy: ProgramDataCopy) -> None:
        self._tasks.start(asyncio.to_thread(self._store.sync, copy.entries), "sync the data store")

    def _begin_wait(self, job: JobId, holder: NodeId, error: DataSetError) -> None:
        self._fetch_requests.setdefault(job, asyncio.Queue())
        self._post(DataMissing(job, holder, str(error)))

    def _end_wait(self, job: JobId) -> None:
        if self._fetch_requests.pop(job, None) is not None:
            self._post(DataWaitEnded(job))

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
            self._begin_wait(job, holder, first_error)
        else:
            reason = f"the downloaded copy does not match the job's data set: {error}"
            self._post(DataNotFetched(job, source, reason, is_wrong=True))
        fetch = partial(self._fetch_files, spec)
        source, self._copy_paths[job] = await self._fetch_from_members(job, fetch, first_error)
        return source

    async def _fetch_from_members(
        self, job: JobId, fetch: Callable[[NodeId], Awaitable[ResultT]], first_error: DataSetError
    ) -> tuple[NodeId, ResultT]:
        """Try ``fetch`` on the sources that the node selects. Return the source and the result."""
        while True:
            request = await self._fetch_requests[job].get()
            if request.holder is None:
                raise DataSetError(
                    f"{first_error}; and no member provides the data: {request.reason}",
                    hint=first_error.hint,
                ) from first_error
            try:
                return request.holder, await fetch(request.holder)
            except DataSetError as store_error:
                raise DataSetError(
                    f"{first_error}; and {store_error}", hint=store_error.hint
                ) from store_error
            except PeerError as failure:
                is_wrong = isinstance(failure, WrongContentError)
                self._post(DataNotFetched(job, request.holder, str(failure), is_wrong=is_wrong))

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
        stored_bytes = await asyncio.to_thread(self._store.begin, data, listing, self._needed())

        def write(file: DataFile, content: memoryview) -> None:
            self._store.write(data, file, stored_bytes[file], content)
            stored_bytes[file] += len(content)

        def report() -> None:
            self._post(DataProgress(spec.id, sum(stored_bytes.values()), listing.nbytes))

        report()
        download = DataDownload(self._fetch, holder, self._is_busy)
        for file in listing.files:
            key, rest = file_key(data, file), (stored_bytes[file], file.nbytes - stored_bytes[file])
            await download.run(key, file.nbytes, (rest,), partial(write, file), report)
        return await asyncio.to_thread(self._store.complete, data, listing)
