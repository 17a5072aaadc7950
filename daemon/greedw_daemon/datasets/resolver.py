"""Locate a job's data set: at the submitted path, in the local store, or on another member.

Rules:

- A job uses the data at the submitted path if the digest matches. Otherwise it uses a stored copy
  or downloads one from another member. The worker verifies the digest on every read.
- The state machine (``greedw_p2p.cluster.node.scheduling.job_data``) selects the source and
  schedules retries.
- A copy with the wrong digest is deleted, and its source is not asked again.
- A program gets a working copy of its data files, which is made from the store. Only the files
  that the store lacks are uploaded by the submitting command, or downloaded.
- While several members train, fetches are throttled to leave most bandwidth to the all-reduce.

A built-in model's data set is stored under the digest of its parsed contents::

    data/<digest>/listing     the names and sizes of its files
                  files/      its files, identical to those of the source member
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import msgspec

from greedw_daemon.datasets.program_data import ProgramData, ProgramDataCopy, WrongContentError
from greedw_daemon.store.download import DataDownload, Fetch
from greedw_daemon.store.entries import (
    COMPLETE,
    Entry,
    data_entry,
    job_entries,
)
from greedw_daemon.store.file_store import FileStore
from greedw_daemon.store.packs import STREAM, stored_stream
from greedw_daemon.store.server import ExternalFile, file_key
from greedw_daemon.store.working_copy import remove_unfinished_files
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.node.effects import FetchData
from greedw_p2p.cluster.node.events import (
    DataMissing,
    DataNotFetched,
    DataProgress,
    DataWaitEnded,
    Event,
)
from greedw_p2p.compute.jobs.data_files import (
    LISTING_BYTES,
    SINGLE_FILE_NAME,
    DataFile,
    DataListing,
    has_transferable_data,
    list_data_files,
    pack_listing,
    unpack_listing,
)
from greedw_p2p.compute.jobs.job import DataSetInfo, check_data
from greedw_p2p.compute.shipping.manifest import Ranges
from greedw_p2p.data.paths import path_text
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError, PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.sizes import format_size

UPLOAD_IDLE_US: Final = 600_000_000
"""Time without a part after which an upload is abandoned. Its stored bytes are kept."""

_START_AGAIN: Final = "start the job again from the program's file"

_LISTING: Final = "listing"
_FILES: Final = "files"

ResultT = TypeVar("ResultT")

log = get_logger()


@dataclass(slots=True)
class _Upload:
    """An uploaded program that has no job yet. ``copy`` is set while its data is incomplete."""

    copy: ProgramDataCopy | None = None
    idle_us: int = 0


class DataSetResolver:
    """Locates the data sets of local jobs and serves them to members that lack them."""

    def __init__(
        self,
        store: FileStore,
        fetch: Fetch,
        post: Callable[[Event], None],
        *,
        is_busy: Callable[[], bool],
    ) -> None:
        """``post`` sends an event to the node; ``is_busy`` is as for ``DataDownload``."""
        self._store = store
        self._fetch = fetch
        self._post = post
        self._is_busy = is_busy
        self._writers: list[ContentDigest] = []
        """The programs whose working copies are being written for jobs."""

        self._copy_paths: dict[JobId, str] = {}
        """Path of the fetched copy, for each job that uses one."""

        self._fetch_requests: dict[JobId, asyncio.Queue[FetchData]] = {}
        """The node's fetch instructions, for each job whose data is missing."""

        self._tasks = TaskSet()
        self._uploads: dict[ContentDigest, _Upload] = {}
        self._upload_lock = asyncio.Lock()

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
        self.pin(spec.id, job_entries(spec))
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
            self.pin(spec.id, job_entries(spec))
            work = asyncio.to_thread(self._offer_files, self.localize_spec(spec))
            self._tasks.start(work, f"list the data of {spec.id}")

    def pin(self, job: JobId, entries: Collection[Entry]) -> None:
        """Pin entries for a job's worker, until ``withdraw``."""
        self._store.pin(f"worker {job}", entries)

    def withdraw(self, job: JobId) -> None:
        """Release a job that has ended on this node. Its data stays stored for later jobs."""
        self._store.release(f"worker {job}")
        self._copy_paths.pop(job, None)

    def handle_fetch_request(self, request: FetchData) -> None:
        """Queue the node's instruction for fetching a job's missing data."""
        requests = self._fetch_requests.get(request.job)
        if requests is not None:
            requests.put_nowait(request)

    def tick(self, elapsed_us: int) -> None:
        """Advance the timers of idle uploads."""
        if self._upload_lock.locked():  # the commands are waiting for this daemon
            return
        for program, upload in tuple(self._uploads.items()):
            upload.idle_us += elapsed_us
            if upload.idle_us >= UPLOAD_IDLE_US:
                upload.copy = None
                self.end_upload(program)

    async def close(self) -> None:
        """Cancel the background tasks."""
        await self._tasks.close()

    # -- data of programs -----------------------------------------------------------------------

    async def begin_upload(self, data: ProgramData) -> Ranges:
        """Prepare for a local command's upload. Return the missing ranges of the data stream.

        Commands that upload the same program at the same time share one upload.

        Raises:
            DataSetError: this machine has no room for the data.
        """
        async with self._upload_lock:
            upload, owner = (
                self._uploads.setdefault(data.program, _Upload()),
                _uploader(data.program),
            )
            upload.idle_us = 0
            self._store.pin(owner, data.entries)
            if upload.copy is None and data.manifest:
                copy = await asyncio.to_thread(ProgramDataCopy, self._store, data, is_upload=True)
                self._store.pin(owner, copy.packs)
                await asyncio.to_thread(copy.reserve)
                upload.copy = copy if copy.ranges else None
                if not copy.ranges:
                    del copy  # a large manifest should be in memory only once
                    await self._prepare_serving(data.program)
            self._uploads[data.program] = upload  # another command's submission may have ended it
            return () if upload.copy is None else upload.copy.ranges

    async def continue_upload(self, program: ContentDigest, position: int, part: bytes) -> None:
        """Store the part of the missing ranges that follows the first ``position`` bytes.

        Raises:
            DataSetError: the part is out of sequence or cannot be stored, or a file has changed.
        """
        async with self._upload_lock:
            upload = self._uploads.get(program)
            if upload is None or (copy := upload.copy) is None:
                return  # another command has ended the upload; the job reports any missing data
            new = memoryview(part)[max(copy.written_bytes - position, 0) :]
            if position > copy.written_bytes or len(new) > copy.remaining_bytes:
                raise DataSetError(
                    "the upload of the program's data was interrupted", hint=_START_AGAIN
                )
            upload.idle_us = 0
            try:
                await asyncio.to_thread(copy.write, new)
            except (WrongContentError, DataSetError) as error:
                upload.copy = None
                if isinstance(error, DataSetError):
                    raise
                raise DataSetError(
                    f"{error.name} has changed while it was being read", hint=_START_AGAIN
                ) from error
            if not copy.remaining_bytes:
                upload.copy = None
                self._sync(copy)
                del copy  # a large manifest should be in memory only once
                await self._prepare_serving(program)

    def end_upload(self, program: ContentDigest) -> None:
        """Release the files of a complete upload, once its submission has pinned them."""
        if program in self._uploads and self._uploads[program].copy is None:
            del self._uploads[program]
            self._store.release(_uploader(program))

    async def provide_program_data(self, job: JobId, data: ProgramData, holder: NodeId) -> None:
        """Complete a program's working copy, downloading the files that the store lacks.

        ``holder`` is as for ``open_with_data``.

        Raises:
            DataSetError: no member provides the data, or it exceeds this machine's limits.
        """
        self.pin(job, data.entries)
        self._writers.append(data.program)
        try:
            await self._provide_program_data(job, data, holder)
        finally:
            self._writers.remove(data.program)

    # -- internals ------------------------------------------------------------------------------

    async def _provide_program_data(self, job: JobId, data: ProgramData, holder: NodeId) -> None:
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
                        file_key(data_entry(data.program), STREAM),
                        copy.stream_bytes,
                        copy.ranges,
                        copy.write,
                        report,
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

    async def _restore(self, job: JobId, data: ProgramData) -> ProgramDataCopy:
        """Copy a program's stored files into its working copy, and make room for the others."""
        while True:
            copy = await asyncio.to_thread(ProgramDataCopy, self._store, data)
            self.pin(job, copy.packs)
            async with self._upload_lock:
                if self._writers.count(data.program) == 1 and data.program not in self._uploads:
                    await asyncio.to_thread(remove_unfinished_files, data.directory)
            await asyncio.to_thread(copy.reserve)
            steps = copy.restore()
            while await asyncio.to_thread(next, steps, 0):
                pass
            if not copy.has_damaged_packs:
                return copy

    async def _prepare_serving(self, program: ContentDigest) -> None:
        """Look up an uploaded program's files now, as a member's request could time out on it."""
        await asyncio.to_thread(stored_stream, self._store.state_dir, data_entry(program))

    def _sync(self, copy: ProgramDataCopy) -> None:
        self._tasks.start(asyncio.to_thread(self._store.sync, copy.packs), "sync the data")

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
        job, entry = spec.id, data_entry(spec.data_digest)
        was_copy = self._copy_paths.pop(job, None) is not None
        if was_copy:
            await asyncio.to_thread(self._store.delete, entry)
        elif stored_path := await asyncio.to_thread(self._stored_path, entry):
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
        entry = data_entry(spec.data_digest)
        packed_listing = bytearray(LISTING_BYTES)
        await self._fetch(
            holder, file_key(entry, _LISTING), memoryview(packed_listing), was_available=True
        )
        listing = unpack_listing(spec.kind, bytes(packed_listing))
        stored_bytes = await asyncio.to_thread(self._begin_data_set, entry, listing)

        def write(file: DataFile, content: memoryview) -> None:
            self._store.write(entry, f"{_FILES}/{file.name}", stored_bytes[file], content)
            stored_bytes[file] += len(content)

        def report() -> None:
            self._post(DataProgress(spec.id, sum(stored_bytes.values()), listing.nbytes))

        report()
        download = DataDownload(self._fetch, holder, self._is_busy)
        for file in listing.files:
            key = file_key(entry, file.served_name)
            rest = stored_bytes[file], file.nbytes - stored_bytes[file]
            await download.run(key, file.nbytes, (rest,), partial(write, file), report)
        await asyncio.to_thread(self._store.sync, [entry])
        await asyncio.to_thread(self._store.put, entry, COMPLETE, b"", is_record=True)
        return await asyncio.to_thread(self._stored_path, entry)

    def _begin_data_set(self, entry: Entry, listing: DataListing) -> dict[DataFile, int]:
        """Prepare to receive a data set and return the bytes already stored of each file."""
        store, packed = self._store, pack_listing(listing)
        store.check_size(listing.nbytes)
        with suppress(OSError):
            if store.path(entry, _LISTING).read_bytes() != packed:
                store.delete(entry)
        store.delete(entry, COMPLETE)
        store.put(entry, _LISTING, packed, is_record=True)
        stored_bytes: dict[DataFile, int] = {}
        with store.writing():
            store.path(entry, _FILES).mkdir(exist_ok=True)
            for file in listing.files:
                (path := store.path(entry, _FILES) / file.name).touch()
                stored_bytes[file] = min(path.stat().st_size, file.nbytes)
        store.make_room(listing.nbytes - sum(stored_bytes.values()))
        return stored_bytes

    def _stored_path(self, entry: Entry) -> str:
        """Return a complete data set's only file or its directory; empty if it is not stored."""
        if not self._store.path(entry, COMPLETE).exists():
            return ""
        single = self._store.path(entry, _FILES) / SINGLE_FILE_NAME
        return path_text(single if single.exists() else single.parent)

    def _offer_files(self, spec: JobSpec) -> None:
        server, entry = self._store.server, data_entry(spec.data_digest)
        try:
            listing, paths = list_data_files(spec.kind, spec.data_dir)
            for file in listing.files:
                server.offer(entry, file.served_name, ExternalFile(paths[file.name]))
            server.offer(entry, _LISTING, pack_listing(listing))
        except (OSError, DataSetError) as error:
            log.warning("data cannot be given to members", job=spec.id, reason=str(error))
        server.withdraw_unpinned()  # the job may have ended meanwhile


def _uploader(program: ContentDigest) -> str:
    return f"upload {program.hex()}"
