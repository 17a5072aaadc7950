"""Assembly of a program's data on this machine, from the store and from received bytes.

Stored contents are copied into the working copy. Missing contents are grouped into new packs, and
their bytes are written to a pack and to the working copy as they arrive. The same missing contents
always form the same packs, so an interrupted transfer resumes at the end of the stored bytes.

All functions and methods block.
"""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_daemon.store.entries import (
    COMPLETE,
    Entry,
    Kind,
    data_entry,
    program_entry,
    working_copy_entry,
)
from greedw_daemon.store.local import LocalStore
from greedw_daemon.store.packs import INDEX, MANIFEST, PACK, PackIndex, locate, manifest_in
from greedw_daemon.store.working_copy import ContentVerifier, WorkingCopy
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import DataSetError, MalformedMessageError, PeerError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.record import digest, pack
from greedw_p2p.shipping.manifest import DataManifest, DataStream, FileContent, Ranges

PACK_BYTES_MAX: Final = 64 * MIB
"""Maximum size of a pack with several contents. A pack is kept while any content of it is in use,
so this bounds the space that one file can pin."""

READ_BYTES: Final = 8 * MIB
_BLOCK_BYTES: Final = 4 * KIB
"""Disk space that a file may need in addition to its size."""

log = get_logger()


@dataclass(frozen=True, slots=True)
class ProgramData:
    """A program's digest, its packed manifest, and its working directory."""

    program: ContentDigest
    manifest: bytes
    directory: Path

    @property
    def entries(self) -> tuple[Entry, ...]:
        """The store's entries of the program, its manifest and its working copy."""
        program = self.program
        return program_entry(program), data_entry(program), working_copy_entry(program)


class WrongContentError(PeerError):
    """The received bytes of a file do not have the digest that the manifest lists."""

    def __init__(self, path: bytes, *, is_resumed: bool) -> None:
        self.name: Final = path.decode(errors="backslashreplace")
        self.is_resumed: Final = is_resumed
        """Whether an earlier transfer supplied some of the bytes."""
        super().__init__(f"the received bytes of {self.name} do not match its digest")


@dataclass(slots=True)
class _NewPack:
    """A pack to receive. ``resumed_bytes`` of its ``stored_bytes`` are from an earlier transfer."""

    index: PackIndex
    entry: Entry
    nbytes: int
    resumed_bytes: int
    stored_bytes: int


class ProgramDataCopy:
    """One attempt to complete a program's data. After an error, start a new attempt."""

    def __init__(self, store: LocalStore, data: ProgramData, *, only_packs: bool = False) -> None:
        """Find out which contents are stored, and which files of the working copy are intact.

        The caller pins ``data.entries`` before, and ``packs`` afterward. ``only_packs`` leaves the
        working copy to a later attempt.

        Raises:
            DataSetError: the manifest is invalid, or the state directory cannot be written.
        """
        try:
            manifest = DataManifest.decode(data.manifest)
        except MalformedMessageError as error:
            raise DataSetError(str(error)) from error
        self.program: Final = data.program
        self._store, self._nbytes = store, manifest.nbytes
        self._only_packs = only_packs
        self._working_copy = (ContentVerifier if only_packs else WorkingCopy)(data.directory)
        entry, copy_entry = data_entry(data.program), working_copy_entry(data.program)
        if manifest_in(store.path(entry)) != manifest or not manifest.files:
            store.put(entry, MANIFEST, data.manifest, is_record=True)
        store.wait_for_eviction()
        with store.writing():
            store.path(entry, COMPLETE).touch()
            with suppress(FileExistsError):
                target = os.path.relpath(data.directory.resolve(), store.path(entry).resolve())
                store.path(copy_entry).symlink_to(target)
            self._working_copy.make_directories(manifest)
        self._paths = manifest.paths_by_content()
        self._locations = locate(store.state_dir, self._paths)
        self._missing = deque(c for c in self._paths if c.nbytes and c not in self._locations)
        self._stale = [
            content
            for content, paths in self._paths.items()
            if (content in self._locations or not content.nbytes)
            and not all(self._working_copy.is_intact(path, content) for path in paths)
        ]
        self._packs = deque(map(self._new_pack, _group(self._missing)))
        stored_packs = {location.pack for location in self._locations.values()}
        self.packs: Final = {*stored_packs, *(new.entry for new in self._packs)}
        self.stream_bytes: Final = sum(content.nbytes for content in self._paths)
        self.missing_bytes: Final = sum(new.nbytes for new in self._packs)
        """Size of the contents that are in no complete pack."""

        self.ranges: Final = self._missing_ranges()
        """The ranges of the data stream that ``write`` expects."""

        self.remaining_bytes = sum(nbytes for _, nbytes in self.ranges)
        self.written_bytes = 0
        self.has_damaged_packs = False
        """Whether ``restore`` has deleted a pack, so that more contents are missing."""

    def reserve(self, *, is_download: bool) -> None:
        """Check the owner's limits and make room.

        Raises:
            DataSetError: the data exceeds the limit for downloads, or the disk is too full.
        """
        if is_download and self.ranges:
            self._store.check_size(self._nbytes)
        copy_bytes = sum(
            (content.nbytes + _BLOCK_BYTES) * len(self._paths[content])
            for content in (*self._stale, *self._missing)
        )
        if copy_bytes:
            self._store.evict([Kind.WORKING_COPY])  # each version of a program has its own
            self._store.make_room(self.remaining_bytes + (0 if self._only_packs else copy_bytes))

    def restore(self) -> Iterator[int]:
        """Copy the stored contents that the working copy lacks. Damaged packs are deleted.

        Yields:
            The number of bytes copied, after each part, so that the caller can stop.

        Raises:
            DataSetError: the working copy cannot be written.
        """
        by_pack: dict[Entry, list[FileContent]] = {}
        for content in self._stale:
            if content.nbytes:
                by_pack.setdefault(self._locations[content].pack, []).append(content)
                continue
            with self._store.writing():
                if not self._working_copy.append(content, self._paths[content], memoryview(b"")):
                    raise DataSetError("the program's data has an empty file with a wrong digest")
        for entry, contents in by_pack.items():
            locations = ((self._locations[content], content.nbytes) for content in contents)
            stream = DataStream((at.path, at.offset, nbytes) for at, nbytes in locations)
            try:
                yield from self._copy_stream(stream, deque(contents))
            except (OSError, WrongContentError) as error:
                log.warning("stored data is damaged", reason=str(error))
                self._drop(entry)
                self.has_damaged_packs = True

    def write(self, part: memoryview) -> None:
        """Store the next bytes of ``ranges``.

        Raises:
            WrongContentError: a file has the wrong digest. Its pack is deleted.
            DataSetError: the disk is too full, or a write fails.
        """
        self.written_bytes += len(part)
        self.remaining_bytes -= len(part)
        while part:
            new = self._packs[0]
            size = min(len(part), new.nbytes - new.stored_bytes)
            try:
                self._write_to_pack(new, part[:size])
            except WrongContentError as error:
                self._drop(new.entry)
                path = self._paths[self._missing[0]][0]
                raise WrongContentError(path, is_resumed=new.resumed_bytes > 0) from error
            if new.stored_bytes == new.nbytes:
                # No sync is needed, because a pack's contents are verified on every use.
                self._store.write(new.entry, INDEX, 0, memoryview(pack(new.index)))
                self._store.write(new.entry, COMPLETE, 0, memoryview(b""))
                self._packs.popleft()
            part = part[size:]

    def _write_to_pack(self, new: _NewPack, part: memoryview) -> None:
        if new.stored_bytes == new.resumed_bytes > 0:
            path = os.fsencode(self._store.path(new.entry, PACK))
            with self._store.writing():
                for _ in self._copy_stream(
                    DataStream([(path, 0, new.stored_bytes)]), self._missing
                ):
                    pass
        self._store.write(new.entry, PACK, new.stored_bytes, part)
        new.stored_bytes += len(part)
        self._copy_part(part, self._missing)

    def _copy_stream(self, stream: DataStream, contents: deque[FileContent]) -> Iterator[int]:
        """Pass a stream to ``_copy_part`` and yield each part's size; a failed read is OSError."""
        for start in range(0, stream.nbytes, READ_BYTES):
            part = stream.read(start, READ_BYTES)
            self._copy_part(memoryview(part), contents)
            yield len(part)

    def _copy_part(self, part: memoryview, contents: deque[FileContent]) -> None:
        """Write the next bytes of ``contents`` to the working copy, and pop the finished ones."""
        working_copy = self._working_copy
        with self._store.writing():
            while part:
                content, paths = contents[0], self._paths[contents[0]]
                size = min(len(part), content.nbytes - working_copy.position)
                if not working_copy.append(content, paths, part[:size]):
                    raise WrongContentError(paths[0], is_resumed=False)
                if not working_copy.position:
                    contents.popleft()
                part = part[size:]

    def _drop(self, entry: Entry) -> None:
        self._working_copy.discard()
        self._store.delete(entry)

    def _new_pack(self, contents: list[FileContent]) -> _NewPack:
        index, nbytes = PackIndex(tuple(contents)), sum(content.nbytes for content in contents)
        entry = data_entry(digest(index))
        try:
            # The last byte is always transferred, because its arrival completes the pack.
            stored_bytes = min(self._store.path(entry, PACK).stat().st_size, nbytes - 1)
        except OSError:
            stored_bytes = 0
        return _NewPack(index, entry, nbytes, stored_bytes, stored_bytes)

    def _missing_ranges(self) -> Ranges:
        skipped_bytes: dict[FileContent, int] = {}
        for new in self._packs:
            stored_bytes = new.stored_bytes
            for content in new.index.contents:
                skipped_bytes[content] = min(stored_bytes, content.nbytes)
                stored_bytes -= skipped_bytes[content]
        ranges: list[tuple[int, int]] = []
        stop = 0
        for content in self._paths:
            start, stop = stop + skipped_bytes.get(content, content.nbytes), stop + content.nbytes
            if start < stop:
                if ranges and sum(ranges[-1]) == start:
                    start = ranges.pop()[0]
                ranges.append((start, stop - start))
        return ranges


def restore_stored_files(store: LocalStore, data: ProgramData) -> bool:
    """Copy a program's stored data into its working copy. Return whether nothing is missing.

    A command may call this function while the daemon uses the store.

    Raises:
        DataSetError: the manifest is invalid, or the working copy cannot be written.
    """
    copy = ProgramDataCopy(store, data)
    for _ in copy.restore():
        pass
    return not copy.missing_bytes and not copy.has_damaged_packs


def _group(contents: Iterable[FileContent]) -> Iterator[list[FileContent]]:
    """Split contents into the packs that will hold them."""
    group: list[FileContent] = []
    nbytes = 0
    for content in contents:
        if group and nbytes + content.nbytes > PACK_BYTES_MAX:
            yield group
            group, nbytes = [], 0
        group.append(content)
        nbytes += content.nbytes
    if group:
        yield group
