"""Gives a host the contents of a run's project. The origin sends only those that the host lacks.

Suppose that the last run has left an unchanged ``data.bin`` among the host's ``OwnFiles``, and that
the store lacks it. The origin never sends it again, but its use depends on the attempt's turn:

- The next attempt uses the file where it is (``complete_for_next``).
- A later attempt first copies it into the store (``store_all``). Otherwise an earlier command could
  overwrite it while the origin is asleep.
"""

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager, suppress
from typing import Final

from greedw_daemon.datasets.program_data import (
    READ_BYTES,
    ProgramData,
    ProgramDataCopy,
    WrongContentError,
)
from greedw_daemon.store.download import DataDownload
from greedw_daemon.store.entries import data_entry
from greedw_daemon.store.packs import STREAM
from greedw_daemon.store.server import file_key
from greedw_daemon.whole_runs.context import WholeRunContext, share_text
from greedw_daemon.whole_runs.host.own_files import OwnFiles
from greedw_daemon.whole_runs.host.spare_files import SPARE_BYTES_MIN
from greedw_p2p.cluster.whole_runs.records import RunOrder
from greedw_p2p.compute.shipping.manifest import DataManifest, DataStream, FileContent
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import KIB
from greedw_p2p.record import unpack

_BLOCK_BYTES: Final = 4 * KIB


class ProjectDownload:
    """The transfer of one snapshot, which the runs of a sweep share.

    Its methods raise PeerError if the origin does not deliver a file now, and DataSetError if the
    files exceed this machine's limits.
    """

    def __init__(self, order: RunOrder, context: WholeRunContext) -> None:
        self.copy_bytes = 0
        """The disk space of a whole copy."""

        self._order = order
        self._context = context
        self._copy: ProgramDataCopy | None = None
        self._source = ""
        self._is_stored = False

    def activity(self) -> str:
        """Describe the current work."""
        if (copy := self._copy) is None:
            return "the list of its files"
        done = copy.missing_bytes - copy.remaining_bytes
        return f"its files: {share_text(done, copy.missing_bytes)}{self._source}"

    async def complete_for_next(self, own: OwnFiles) -> bool:
        """Fetch the contents that the host has nowhere. Return whether the store has all."""
        if self._is_stored:
            return True
        data = await self._fetch_list()
        copy = await self._missing(data)
        in_place = set[FileContent]()
        if copy.remaining_bytes >= SPARE_BYTES_MIN:
            in_place = await asyncio.to_thread(own.find_unchanged, copy.missing_contents)
        if in_place:
            copy = await self._missing(data, in_place)
        await self._download(copy)
        self._is_stored = not in_place
        return self._is_stored

    async def store_all(self, own: OwnFiles) -> None:
        """Put all contents into the store, from the host's own files or else from the origin."""
        if self._is_stored:
            return
        data = await self._fetch_list()
        copy = await self._missing(data)
        if copy.remaining_bytes >= SPARE_BYTES_MIN:
            await self._store_own_files(data, copy.missing_contents, own)
            copy = await self._missing(data)
        await self._download(copy)
        self._is_stored = True

    async def _fetch_list(self) -> ProgramData:
        context, order = self._context, self._order
        program = await context.programs.fetch_whole(order.attempt, order.submission.project)
        manifest = await asyncio.to_thread(unpack, program.manifest, DataManifest)
        nbytes = manifest.nbytes
        if not context.is_on_this_machine(order.attempt.origin):
            context.store.check_size(nbytes)
        self.copy_bytes = nbytes + len(manifest.files) * _BLOCK_BYTES
        digest, is_shared = order.submission.project.digest, order.submission.is_shared
        return ProgramData(digest, program.manifest, program.directory, has_workers=is_shared)

    async def _missing(
        self, data: ProgramData, omitted: Collection[FileContent] = ()
    ) -> ProgramDataCopy:
        self._copy = None
        store = self._context.store
        return await asyncio.to_thread(
            ProgramDataCopy, store, data, is_upload=True, omitted=omitted
        )

    async def _store_own_files(
        self, data: ProgramData, missing: frozenset[FileContent], own: OwnFiles
    ) -> None:
        if not (files := await asyncio.to_thread(own.sources_to_copy, missing)):
            return
        copy = await self._missing(data, missing - files.keys())
        stream = DataStream((files.get(one, b""), 0, one.nbytes) for one in copy.contents)

        def write(start: int, nbytes: int) -> None:
            copy.write(memoryview(stream.read(start, nbytes)))

        # The origin sends the files that a command has changed meanwhile.
        with suppress(OSError, WrongContentError):
            async with self._storing(copy, ", from its earlier runs"):
                for first, nbytes in copy.ranges:
                    for start in range(first, first + nbytes, READ_BYTES):
                        await asyncio.to_thread(
                            write, start, min(READ_BYTES, first + nbytes - start)
                        )

    async def _download(self, copy: ProgramDataCopy) -> None:
        context, origin = self._context, self._order.attempt.origin
        if copy.remaining_bytes and origin == context.me.node:
            raise DataSetError("its files are no longer stored", hint="submit the run again")
        async with self._storing(copy, ""):
            download = DataDownload(context.fetch, origin, is_busy=lambda: False)
            key = file_key(data_entry(copy.program), STREAM)
            await download.run(key, copy.stream_bytes, copy.ranges, copy.write, lambda: None)

    @asynccontextmanager
    async def _storing(self, copy: ProgramDataCopy, source: str) -> AsyncGenerator[None]:
        store = self._context.store
        self._copy, self._source = copy, source
        with store.pinning(*copy.packs):
            await asyncio.to_thread(copy.reserve)
            yield
            if copy.missing_bytes:
                await asyncio.to_thread(store.sync, copy.packs)
        self._copy = None
