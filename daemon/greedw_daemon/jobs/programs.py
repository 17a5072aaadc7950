"""Distribution of users' programs: upload from a command, and transfer between members.

Rules:

- A program reaches a worker only through ``prepare_uploaded``, ``ensure_stored``,
  ``prepare_directory`` and ``localize_spec``. Each of them first checks the program permission
  (``ProgramFiles.check``). Nothing is fetched, unpacked or imported before that check.
- Only bytes with a verified digest are stored, and only stored programs are run. A path supplied by
  a member is never opened.
- The daemon itself never imports a program.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, Final, Self

import msgspec

from greedw_daemon.datasets.program_data import ProgramData
from greedw_daemon.datasets.resolver import DataSetResolver
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.network.content import Pending
from greedw_daemon.programs.files import ExtractedProgram, ProgramFiles
from greedw_p2p.errors import DaemonError, DataSetError, Exit, PeerError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.programs.bundle import PACKED_BYTES_MAX, digest_of
from greedw_p2p.programs.manifest import Ranges

CACHED_PROGRAMS_MAX: Final = 4
"""Number of programs cached in memory for peers; equal to the maximum number of workers."""

FETCH_TIMEOUT_S: Final = 20.0
"""Time for which fetching is retried while no member has the program."""

_RETRY_S: Final = 0.5

Fetch = Callable[[NodeId, bytes, memoryview], Awaitable[None]]
_HexDigest = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]


class _UploadCall(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    digest: _HexDigest

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Validate a command's arguments.

        Raises:
            DaemonError: the arguments do not describe a part of a program (exit 2).
        """
        try:
            return msgspec.convert(arguments, cls)
        except msgspec.ValidationError as error:
            raise DaemonError(f"program: {error}", exit_code=Exit.WRONG_USAGE) from error


class ProgramPart(_UploadCall, frozen=True):
    """A part of a packed program that a command uploads. ``data`` is Base64 in JSON."""

    nbytes: Annotated[int, msgspec.Meta(ge=1, le=PACKED_BYTES_MAX)]
    offset: Annotated[int, msgspec.Meta(ge=0)]
    data: bytes


class ProgramDataPart(_UploadCall, frozen=True):
    """A part of an uploaded program's data, which follows ``position`` bytes of earlier parts.

    A part without a body starts the upload.
    """

    position: Annotated[int, msgspec.Meta(ge=0)] = 0
    body: bytes = b""


class ProgramDistributor:
    """Receives, fetches and serves the programs of this node's jobs."""

    def __init__(
        self,
        files: ProgramFiles,
        data_sets: DataSetResolver,
        fetch: Fetch,
        peers: Callable[[], Iterable[NodeId]],
    ) -> None:
        """``fetch`` fills a buffer with content from one of the ``peers``."""
        self._files = files
        self._data_sets = data_sets
        self._fetch = fetch
        self._peers = peers
        self._uploads: dict[str, bytearray] = {}
        self._recent_programs: deque[tuple[ContentDigest, bytes]] = deque(
            maxlen=CACHED_PROGRAMS_MAX
        )
        self._stored: set[bytes] = set(files.digests())
        self._reading: tuple[bytes, asyncio.Future[bytes | None]] | None = None
        """The digest and the content of the program that a peer last requested from disk."""

        self._write_lock = asyncio.Lock()
        self.kept: tuple[ContentDigest, ...] = ()
        """The programs of queued jobs, which are not deleted."""

    # -- local submission -----------------------------------------------------------------------

    async def upload(self, part: ProgramPart) -> None:
        """Receive the next part of a program that is being submitted on this machine.

        Raises:
            DaemonError: the part is out of sequence, or the complete program has the wrong digest.
            DataSetError: the program cannot be stored.
        """
        received = bytearray() if part.offset == 0 else self._uploads.pop(part.digest, bytearray())
        if part.offset != len(received) or part.offset + len(part.data) > part.nbytes:
            raise DaemonError("program: a part is missing", hint="start the job again")
        received += part.data
        if len(received) < part.nbytes:
            while len(self._uploads) >= CACHED_PROGRAMS_MAX:
                del self._uploads[next(iter(self._uploads))]
            self._uploads[part.digest] = received
            return
        packed = bytes(received)
        digest = digest_of(packed)
        if digest.hex() != part.digest:
            raise DaemonError(
                "program: the uploaded bytes do not match the digest", hint="start the job again"
            )
        await self._store(digest, packed, is_local=True)

    async def upload_data(self, part: ProgramDataPart) -> Ranges:
        """Receive the data of an uploaded program.

        Returns:
            For the part that starts the upload, the ranges of the data stream that this machine
                lacks. The following parts hold the bytes of these ranges.

        Raises:
            DaemonError: the part is out of sequence, a file has changed, or the disk is too full.
        """
        digest = ContentDigest(bytes.fromhex(part.digest))
        try:
            if part.body:
                await self._data_sets.continue_upload(digest, part.position, part.body)
                return ()
            self._files.check_digest(digest)
            program = await self._extract(digest)
            data = ProgramData(digest, program.manifest, program.directory)
            return await self._data_sets.begin_upload(data)
        except DataSetError as error:
            raise DaemonError(str(error), hint=error.hint, exit_code=Exit.INCOMPATIBLE) from error

    async def prepare_uploaded(
        self, request: JobRequest, job: JobId, me: NodeId
    ) -> tuple[JobRequest, str]:
        """Unpack an uploaded program. Return the request with its size, and the main file's path.

        Raises:
            DataSetError: the program or its data was not uploaded, or is damaged.
        """
        digest = ContentDigest(bytes.fromhex(request.program))
        self._files.check_digest(digest)
        await self._make_room(digest)
        program = await self._prepare_directory(job, digest, me)
        return msgspec.structs.replace(request, program_bytes=len(program.packed)), program.main

    # -- programs of jobs -----------------------------------------------------------------------

    async def ensure_stored(self, spec: JobSpec, holder: NodeId) -> None:
        """Fetch a job's program from the holder or any other member, unless it is stored.

        Raises:
            DataSetError: the program is not permitted on this machine, or cannot be fetched.
        """
        digest = self._files.check(spec)
        if await asyncio.to_thread(self._files.read_packed, digest) is None:
            packed = await self._fetch_from_peers(spec, digest, holder)
            await self._make_room(digest)
            await self._store(digest, packed, is_local=False)

    async def prepare_directory(self, spec: JobSpec, holder: NodeId) -> None:
        """Put a stored program's files and data into its working directory, for a new worker.

        Files that an earlier worker has changed are restored, and missing data is fetched.
        ``holder`` is a member known to have the data, or this node's own id if none is known.

        Raises:
            DataSetError: the program is not permitted, is not stored, or cannot be unpacked; or its
                data is unavailable or exceeds this machine's limits.
        """
        await self._prepare_directory(spec.id, self._files.check(spec), holder)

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

    def content(self, digest: bytes) -> memoryview | Pending | None:
        """Return a packed program to serve to a member, or None if it is not stored."""
        for cached_digest, packed in self._recent_programs:
            if cached_digest == digest:
                return memoryview(packed)
        if digest not in self._stored:
            return None
        if self._reading is None or self._reading[0] != digest:
            if self._reading is None or self._reading[1].done():
                read = asyncio.to_thread(self._files.read_packed, ContentDigest(digest))
                self._reading = digest, asyncio.ensure_future(read)
            return Pending()
        if not self._reading[1].done():
            return Pending()
        if (stored := self._reading[1].result()) is None:
            self._stored.discard(digest)
            self._reading = None
        return None if stored is None else memoryview(stored)

    # -- internals ------------------------------------------------------------------------------

    async def _store(self, digest: ContentDigest, packed: bytes, *, is_local: bool) -> None:
        async with self._write_lock:
            await asyncio.to_thread(self._files.write_packed, digest, packed, is_local=is_local)
        self._stored.add(digest)

    async def _prepare_directory(
        self, job: JobId, digest: ContentDigest, holder: NodeId
    ) -> ExtractedProgram:
        program = await self._extract(digest)
        if program.manifest:
            data = ProgramData(digest, program.manifest, program.directory)
            await self._data_sets.provide_program_data(job, data, holder)
        return program

    async def _extract(self, digest: ContentDigest) -> ExtractedProgram:
        """Unpack a program and cache its packed bytes for peers."""
        async with self._write_lock:
            program = await asyncio.to_thread(self._files.extract, digest)
        if all(cached_digest != digest for cached_digest, _ in self._recent_programs):
            self._recent_programs.append((digest, program.packed))
        return program

    async def _make_room(self, incoming: ContentDigest) -> None:
        """Delete unused programs, except recent ones, whose jobs may have no checkpoint yet."""
        needed = incoming, *self.kept, *(digest for digest, _ in self._recent_programs)
        async with self._write_lock:
            await asyncio.to_thread(self._files.remove_unneeded, needed)

    async def _fetch_from_peers(
        self, spec: JobSpec, digest: ContentDigest, holder: NodeId
    ) -> bytes:
        """Fetch a packed program, trying all peers: on a joining node, ``holder`` is its own id."""
        nbytes = 0 if spec.program is None else spec.program.nbytes
        if not 0 < nbytes <= PACKED_BYTES_MAX:
            raise DataSetError(f"the program of {spec.id} has an invalid size of {nbytes:,} bytes")
        deadline_s = time.monotonic() + FETCH_TIMEOUT_S
        reason = "no member is connected"
        while True:
            peers = list(self._peers())
            for node in sorted(peers, key=lambda node: node != holder):
                buffer = bytearray(nbytes)
                try:
                    await self._fetch(node, digest, memoryview(buffer))
                except PeerError as error:
                    reason = str(error)
                    continue
                packed = bytes(buffer)
                if digest_of(packed) == digest:
                    return packed
                reason = "the received bytes do not match the digest"
            if time.monotonic() > deadline_s:
                raise DataSetError(
                    f"cannot fetch the program of {spec.id} from any member: {reason}",
                    hint="start the job again from the program's file: greedw train FILE",
                )
            await asyncio.sleep(_RETRY_S)
