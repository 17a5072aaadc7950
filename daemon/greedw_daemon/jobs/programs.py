"""Distribution of users' programs: upload from a command, and transfer between members.

Rules:

- A program reaches a worker only through ``prepare_uploaded``, ``prepare_announced``,
  ``fetch_whole``, ``ensure_stored``, ``prepare_directory`` and ``localize_spec``. Each of them
  first checks the program permission (``ProgramFiles.check``). Nothing is fetched, unpacked or
  imported before that.
- Only bytes with a verified digest are stored, and only stored programs are run. A path supplied by
  a member is never opened.
- The daemon itself never imports a program.
"""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.datasets.program_data import ProgramData
from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.programs.credentials import ProgramCredentials
from greedw_daemon.programs.files import ExtractedProgram, ProgramFiles, Uploader
from greedw_daemon.store.entries import (
    PACKED,
    data_entry,
    program_entries,
    program_entry,
)
from greedw_daemon.store.file_store import FileStore
from greedw_p2p.cluster.whole_runs.records import AttemptId, StoredBytes
from greedw_p2p.compute.shipping.bundle import PACKED_BYTES_MAX, digest_of
from greedw_p2p.compute.shipping.manifest import Ranges
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, DataSetError, Exit, PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.record import DIGEST_BYTES
from greedw_p2p.wire.messages import JobExpected

PARTIAL_UPLOADS_MAX: Final = 64
"""Number of incomplete bundles that are kept in memory: one for each control connection."""

PARTIAL_UPLOADS_BYTES_MAX: Final = 8 * PACKED_BYTES_MAX

FETCH_TIMEOUT_S: Final = 20.0
"""Time for which fetching is retried while no member has the program."""


class UploadPart(msgspec.Struct, frozen=True):
    """The validated arguments of an ``Upload`` call."""

    digest: str
    nbytes: int
    position: int
    body: bytes
    uploader: Uploader = Uploader.OWNER
    has_workers: bool = True


class ProgramDistributor:
    """Receives and fetches the programs of this node's jobs."""

    def __init__(self, store: FileStore, files: ProgramFiles, data_sets: DataSetResolver) -> None:
        self._store = store
        self._files = files
        self._data_sets = data_sets
        self._partial_uploads: dict[ContentDigest, bytearray] = {}
        self.credentials: Final = ProgramCredentials(store, files)
        self._write_lock = asyncio.Lock()

    # -- local submission -----------------------------------------------------------------------

    async def upload(self, part: UploadPart) -> Ranges:
        """Receive the next part of a program that is being submitted on this machine.

        Returns:
            For the last part of the packed program, the ranges of the data stream that this machine
                lacks. The following parts hold the bytes of these ranges.

        Raises:
            DaemonError: the part is out of sequence, a file has changed, or the disk is too full.
        """
        digest = ContentDigest(bytes.fromhex(part.digest))
        try:
            if part.position >= part.nbytes:
                position = part.position - part.nbytes
                await self._data_sets.continue_upload(digest, position, part.body)
                return ()
            with self._store.pinning(program_entry(digest)):
                async with self._write_lock:
                    if not await asyncio.to_thread(self._receive_packed, digest, part):
                        return ()
                program = await self._extract(digest)
                data = ProgramData(digest, program.manifest, program.directory, part.has_workers)
                return await self._data_sets.begin_upload(data)
        except DataSetError as error:
            raise DaemonError(str(error), hint=error.hint, exit_code=Exit.INCOMPATIBLE) from error

    async def record_interpreter(self, digest: ContentDigest, python: bytes) -> None:
        """Choose the interpreter of an uploaded program's local workers; raises DataSetError."""
        async with self._write_lock:
            await asyncio.to_thread(self._files.record_interpreter, digest, python)

    @contextmanager
    def submitting(self, request: JobRequest) -> Generator[None]:
        """Pin an uploaded program and its data while their submission waits for earlier ones."""
        digest = ContentDigest(bytes.fromhex(request.program))
        with self._store.pinning(*((program_entry(digest), data_entry(digest)) if digest else ())):
            self._data_sets.end_upload(digest)
            yield

    async def prepare_uploaded(
        self, request: JobRequest, job: JobId, me: NodeId
    ) -> tuple[JobRequest, str]:
        """Unpack an uploaded program. Return the request with its size, and the main file's path.

        Raises:
            DataSetError: the program or its data was not uploaded, or is damaged.
        """
        digest = ContentDigest(bytes.fromhex(request.program))
        self._files.check_digest(digest)
        await self.credentials.obtain(digest)
        program = await self._prepare_directory(job, digest, me)
        return msgspec.structs.replace(request, program_bytes=len(program.packed)), program.main

    # -- programs of jobs -----------------------------------------------------------------------

    async def ensure_stored(self, spec: JobSpec, holder: NodeId) -> None:
        """Fetch a job's program from the holder or any other member, unless it is stored.

        Raises:
            DataSetError: the program is not permitted on this machine, or cannot be fetched.
        """
        nbytes = 0 if spec.program is None else spec.program.nbytes
        await self._ensure_stored(spec.id, self._files.check(spec), nbytes, holder)

    async def prepare_announced(self, message: JobExpected, holder: NodeId) -> str:
        """Fetch and unpack an announced program with its data, and return its main file's path.

        Raises:
            DataSetError: as for ``ensure_stored`` and ``prepare_directory``.
        """
        if len(message.program) != DIGEST_BYTES:
            raise DataSetError(f"{message.job} specifies no program")
        self._files.check_digest(message.program)
        await self._ensure_stored(message.job, message.program, message.program_bytes, holder)
        return (await self._prepare_directory(message.job, message.program, holder)).main

    async def fetch_whole(self, attempt: AttemptId, program: StoredBytes) -> ExtractedProgram:
        """Fetch and unpack a program of a whole run, without its data; raises DataSetError."""
        self._files.check_digest(program.digest)
        await self._ensure_stored(attempt.run, program.digest, program.nbytes, attempt.origin)
        return await self._extract(program.digest)

    async def prepare_directory(self, spec: JobSpec, holder: NodeId) -> None:
        """Put a stored program's files and data into its working directory, for a new worker.

        Files that an earlier worker has changed are restored, and missing data is fetched.
        ``holder`` is a member known to have the data, or this node's own id if none is known.

        Raises:
            DataSetError: the program is not permitted, is not stored, or cannot be unpacked; or its
                data is unavailable or exceeds this machine's limits.
        """
        await self._prepare_directory(spec.id, self._files.check(spec), holder)

    async def credentials_for(self, main: str) -> dict[str, bytes]:
        """Return the credentials of the program with this main file; raises DataSetError."""
        return await self.credentials.obtain(self._files.digest_at(main), FETCH_TIMEOUT_S)

    async def secrets_in(self, main: str) -> set[bytes]:
        """Return the credentials in the arguments and files of the program with this main file."""
        return await asyncio.to_thread(self._files.secrets_in, self._files.digest_at(main))

    async def interpreter_for(self, directory: Path) -> str:
        """Return the recorded interpreter of the program in a directory; raises DataSetError."""
        digest = self._files.digest_at(str(directory))
        return await asyncio.to_thread(self._files.interpreter_of, digest)

    def directory_of(self, main: str) -> Path:
        """Return the working directory of the program with this main file."""
        return self._files.working_directory(self._files.digest_at(main))

    def working_directory(self, spec: JobSpec) -> Path:
        """Return the directory of a job's program; raises DataSetError if it is not permitted."""
        return self._files.working_directory(self._files.check(spec))

    async def localize_spec(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker, with the path of the program's main file.

        Raises:
            DataSetError: the program is not permitted.
        """
        main = await asyncio.to_thread(self._files.main_path, self._files.check(spec))
        return msgspec.structs.replace(spec, data_dir=main)

    # -- internals ------------------------------------------------------------------------------

    def _receive_packed(self, digest: ContentDigest, part: UploadPart) -> bool:
        """Add a part of a packed program. Return whether it is the last one, and then store it.

        Several commands may upload the same program at a time, so a part may arrive repeatedly.
        """
        uploads, stop = self._partial_uploads, part.position + len(part.body)
        received = uploads.pop(digest, None) or bytearray(self._files.read_packed(digest) or b"")
        if part.position > len(received) or stop > part.nbytes:
            raise DaemonError("program: a part is missing", hint="start the job again")
        received[part.position : stop] = part.body
        if stop < part.nbytes:
            uploads[digest] = received
            while (
                len(uploads) > PARTIAL_UPLOADS_MAX
                or sum(map(len, uploads.values())) > PARTIAL_UPLOADS_BYTES_MAX
            ):
                del uploads[next(iter(uploads))]
            return False
        if digest_of(packed := bytes(received)) != digest:
            raise DaemonError(
                "program: the uploaded bytes do not match the digest", hint="start the job again"
            )
        self._store.make_room(len(packed))
        self._files.write_packed(digest, packed, is_local=True, uploader=part.uploader)
        return True

    async def _prepare_directory(
        self, job: JobId, digest: ContentDigest, holder: NodeId
    ) -> ExtractedProgram:
        self._data_sets.pin(job, program_entries(digest, job))
        program = await self._extract(digest)
        if program.manifest:
            data = ProgramData(digest, program.manifest, program.directory)
            await self._data_sets.provide_program_data(job, data, holder)
        return program

    async def _extract(self, digest: ContentDigest) -> ExtractedProgram:
        async with self._write_lock:
            return await asyncio.to_thread(self._files.extract, digest, self._store.make_room)

    async def _ensure_stored(
        self, job: JobId, digest: ContentDigest, nbytes: int, holder: NodeId
    ) -> None:
        with self._store.pinning(program_entry(digest)):
            if await asyncio.to_thread(self._files.read_packed, digest) is None:
                await self._fetch(job, digest, nbytes, holder)

    async def _fetch(self, job: JobId, digest: ContentDigest, nbytes: int, holder: NodeId) -> None:
        """Fetch a packed program, trying all peers: on a joining node, ``holder`` is its own id."""
        if not 0 < nbytes <= PACKED_BYTES_MAX:
            raise DataSetError(f"the program of {job} has an invalid size of {nbytes:,} bytes")

        def verify(path: Path) -> None:
            if digest_of(path.read_bytes()) != digest:
                raise PeerError("the received bytes do not match the digest")

        try:
            await self._store.fetch(
                program_entry(digest),
                PACKED,
                verify=verify,
                holder=holder,
                retry_for_s=FETCH_TIMEOUT_S,
                nbytes_max=nbytes,
            )
        except PeerError as error:
            raise DataSetError(
                f"cannot fetch the program of {job} from any machine: {error}",
                hint="start the job again from the program's file: greedw train FILE",
            ) from error
