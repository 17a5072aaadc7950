"""Distribution of users' programs: upload from a command, and transfer between members.

Rules:

- A program reaches a worker only through ``prepare_uploaded``, ``ensure_stored`` and
  ``localize_spec``. Each of them first checks the program permission (``ProgramFiles.check``).
  Nothing is fetched, unpacked or imported before that check.
- Only bytes with a verified digest are stored, and only stored programs are run. A path supplied by
  a member is never opened.
- The daemon itself never imports a program.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated, Any, Final

import msgspec

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.errors import DaemonError, DataSetError, Exit, PeerError
from greedw_p2p.ids import ContentDigest, NodeId
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.programs.bundle import PACKED_BYTES_MAX, digest_of

CACHED_PROGRAMS_MAX: Final = 4
"""Number of programs cached in memory for peers; equal to the maximum number of workers."""

FETCH_TIMEOUT_S: Final = 20.0
"""Time for which fetching is retried while no member has the program."""

_RETRY_S: Final = 0.5

Fetch = Callable[[NodeId, bytes, memoryview], Awaitable[None]]


class ProgramPart(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A part of a packed program that a command uploads. ``data`` is Base64 in JSON."""

    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    nbytes: Annotated[int, msgspec.Meta(ge=1, le=PACKED_BYTES_MAX)]
    offset: Annotated[int, msgspec.Meta(ge=0)]
    data: bytes

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> "ProgramPart":
        """Validate a command's arguments.

        Raises:
            DaemonError: the arguments do not describe a program part (exit 2).
        """
        try:
            return msgspec.convert(arguments, cls)
        except msgspec.ValidationError as error:
            raise DaemonError(f"program: {error}", exit_code=Exit.WRONG_USAGE) from error


class ProgramDistributor:
    """Receives, fetches and serves the programs of this node's jobs."""

    def __init__(
        self, files: ProgramFiles, fetch: Fetch, peers: Callable[[], Iterable[NodeId]]
    ) -> None:
        """``fetch`` fills a buffer with content from one of the ``peers``."""
        self._files = files
        self._fetch = fetch
        self._peers = peers
        self._uploads: dict[str, bytearray] = {}
        self._recent_programs: deque[tuple[ContentDigest, bytes]] = deque(
            maxlen=CACHED_PROGRAMS_MAX
        )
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
        async with self._write_lock:
            await asyncio.to_thread(self._files.write_packed, digest, packed, is_local=True)

    async def prepare_uploaded(self, request: JobRequest) -> tuple[JobRequest, str]:
        """Unpack an uploaded program. Return the request with its size, and the main file's path.

        Raises:
            DataSetError: the program was not uploaded, or is damaged.
        """
        digest = ContentDigest(bytes.fromhex(request.program))
        self._files.check_digest(digest)
        await self._make_room(digest)
        packed, main = await self._extract(digest)
        return msgspec.structs.replace(request, program_bytes=len(packed)), main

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
            async with self._write_lock:
                await asyncio.to_thread(self._files.write_packed, digest, packed, is_local=False)

    async def localize_spec(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker, with the path of the program's main file.

        Raises:
            DataSetError: the program is not permitted, is not stored, or cannot be unpacked.
        """
        _, main = await self._extract(self._files.check(spec))
        return msgspec.structs.replace(spec, data_dir=main)

    def content(self, digest: bytes) -> memoryview | None:
        """Return a cached packed program to serve to a member, or None."""
        return next(
            (
                memoryview(packed)
                for cached_digest, packed in self._recent_programs
                if cached_digest == digest
            ),
            None,
        )

    # -- internals ------------------------------------------------------------------------------

    async def _extract(self, digest: ContentDigest) -> tuple[bytes, str]:
        """Unpack a program and cache its packed bytes for peers."""
        async with self._write_lock:
            packed, main = await asyncio.to_thread(self._files.extract, digest)
        if self.content(digest) is None:
            self._recent_programs.append((digest, packed))
        return packed, main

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
