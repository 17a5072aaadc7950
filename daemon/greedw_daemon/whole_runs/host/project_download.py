"""Gives a host the contents of a run's project. The origin sends only those that the host lacks.

Besides its store, a host has its *own files*: the project's directory, and the spare files. The
attempt that is next can rely on them. Any other one copies them into the store first, because an
earlier command may change them when the origin is asleep.
"""

import asyncio
import os
from collections import Counter
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from greedw_daemon.datasets.program_data import (
    READ_BYTES,
    ProgramData,
    ProgramDataCopy,
    WrongContentError,
)
from greedw_daemon.store.download import DataDownload
from greedw_daemon.store.entries import data_entry, project_copy_entry
from greedw_daemon.store.packs import STREAM
from greedw_daemon.store.server import file_key
from greedw_daemon.system.file_systems import read_unnoticed
from greedw_daemon.whole_runs.context import WholeRunContext, share_text
from greedw_daemon.whole_runs.directories import HostedFiles, read_command, read_project
from greedw_daemon.whole_runs.host.spare_files import SPARE_BYTES_MIN, SpareFiles, is_as_listed
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import KIB
from greedw_p2p.record import unpack
from greedw_p2p.shipping.manifest import DataManifest, DataStream, FileContent
from greedw_p2p.whole_runs.records import RunOrder

_BLOCK_BYTES: Final = 4 * KIB
_RECORD_BYTES: Final = 512
"""The share of one path in the index and in the baseline."""


class _MovingFile:
    """A file that a starting attempt may move from the first of some paths to the next.

    Its access time shows whether the running command has read it (``input_watch``).
    """

    def __init__(self, paths: list[bytes]) -> None:
        self._paths = paths

    def read(self, start: int, nbytes: int) -> bytes:
        for path in self._paths[:-1]:
            with suppress(FileNotFoundError):
                return read_unnoticed(path, start, nbytes)
        return read_unnoticed(self._paths[-1], start, nbytes)


class OwnFiles:
    """The contents of a project that a host has outside its store. All methods block."""

    def __init__(self, state_dir: Path, order: RunOrder) -> None:
        self._state_dir = state_dir
        self._submission = order.submission
        project = read_command(state_dir, order.submission).project
        self._copy = HostedFiles.of(state_dir, order.attempt).project_copy(project)
        self._spare = SpareFiles(state_dir, self._copy.path.name)
        self.entries: Final = project_copy_entry(self._copy.path.name), *self._spare.entries()

    def reliable(self, contents: Collection[FileContent]) -> set[FileContent]:
        """Return those of some contents that the next attempt will find."""
        return {*self._spare.find(contents), *self._unchanged(contents).values()}

    def probable(self, contents: Collection[FileContent]) -> dict[FileContent, _MovingFile]:
        """Return a file for some contents, even during a run. The caller verifies its bytes."""
        root, index = self._copy.root, self._copy.read_index()
        paths = {content: [file.path] for content, file in self._spare.find(contents).items()}
        for state in self._states:
            if state.content is None or state.content not in contents:
                continue
            # An indexed file may have the size and the time of another content.
            is_new = state.path not in index.files and is_as_listed(root + state.path, state)
            if state.content in paths or is_new:
                paths.setdefault(state.content, []).append(root + state.path)
        for name, content in self._unchanged(set(contents) - paths.keys()).items():
            paths[content] = [root + name]
        return {content: _MovingFile(found) for content, found in paths.items()}

    def bytes_to_copy(self) -> int:
        """Return the disk space of the files that the next attempt will write."""
        contents = {state.content for state in self._states if state.content}
        movable = [one for one, file in self._spare.find(contents).items() if not file.is_kept]
        present = [*movable, *self._unchanged(contents).values()]
        needed = Counter(state.content for state in self._states if state.content)
        copied = sum(one.nbytes + _BLOCK_BYTES for one in (needed - Counter(present)).elements())
        return copied + _BLOCK_BYTES + len(self._states) * _RECORD_BYTES

    @cached_property
    def _states(self) -> tuple[PathState, ...]:
        return read_project(self._state_dir, self._submission).states

    def _unchanged(self, contents: Collection[FileContent]) -> dict[bytes, FileContent]:
        index = self._copy.read_index()
        found: dict[bytes, FileContent] = {}
        for name, file in index.files.items():
            if file.content is not None and file.content in contents:
                with suppress(OSError):
                    if index.unchanged(name, os.lstat(self._copy.root + name)):
                        found[name] = file.content
        return found


class ProjectDownload:
    """The transfer of one snapshot, which the runs of a sweep share."""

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

    async def complete(self, own: OwnFiles, *, may_rely: bool) -> bool:
        """Provide all contents, and return whether the store has all of them.

        Raises:
            PeerError: the origin does not deliver a file now.
            DataSetError: the files exceed this machine's limits.
        """
        if self._is_stored:
            return True
        data = await self._fetch_list()
        copy = await self._missing(data)
        relied = set[FileContent]()
        if copy.remaining_bytes >= SPARE_BYTES_MIN and may_rely:
            if relied := await asyncio.to_thread(own.reliable, copy.missing_contents):
                copy = await self._missing(data, relied)
        elif copy.remaining_bytes >= SPARE_BYTES_MIN:
            await self._store_own_files(data, copy.missing_contents, own)
            copy = await self._missing(data)
        await self._download(copy)
        self._is_stored = not relied
        return self._is_stored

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
        if not (files := await asyncio.to_thread(own.probable, missing)):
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
