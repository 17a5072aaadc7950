"""Assembly of a program's data on this machine, from the store and from received bytes.

Missing contents are grouped into new packs. The same missing contents always form the same packs,
so an interrupted transfer resumes at the end of the stored bytes.

- A download is written to the packs and to the working copy. A program that changes its files
  therefore cannot damage the store.
- An upload is written only to packs, because the user's own files take space on this machine too.
  Its packs are split, and a worker gets hard links to their files, except for those that the
  program is known to change. If it changes another one, that pack is deleted at its next use, and
  is uploaded or downloaded again. Data without workers needs no file for each content.

All functions and methods block.
"""

import os
from collections import deque
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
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
from greedw_daemon.store.packs import (
    INDEX,
    MANIFEST,
    PACK,
    PACK_BYTES_MAX,
    PackIndex,
    PackLocation,
    extent_of,
    locate,
)
from greedw_daemon.store.split_packs import SplitPack
from greedw_daemon.store.working_copy import ContentVerifier, WorkingCopy, is_intact
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.compute.shipping.manifest import DataManifest, DataStream, FileContent, Ranges
from greedw_p2p.errors import DataSetError, MalformedMessageError, PeerError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.record import digest, pack

PACK_CONTENTS_MAX: Final = 16_384
"""Bounds the directory of a split pack."""

SPLIT_BYTES_MIN: Final = 8 * MIB
"""Less data is not worth sharing with the workers."""

_LINKS_PER_PART: Final = 1024

READ_BYTES: Final = 8 * MIB
_BLOCK_BYTES: Final = 4 * KIB
"""Disk space that a file may need in addition to its size."""

log = get_logger()


@dataclass(frozen=True, slots=True)
class ProgramData:
    """A program's digest, its packed manifest, and its working directory.

    The project of a whole run ``has_workers`` only as part of a shared training.
    """

    program: ContentDigest
    manifest: bytes
    directory: Path
    has_workers: bool = True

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
    source: bytes | SplitPack
    nbytes: int
    resumed_bytes: int
    stored_bytes: int


class _ContentPaths:
    """The paths of each content. A list for each would cause long garbage collections."""

    def __init__(self, manifest: DataManifest) -> None:
        self.first: Final[dict[FileContent, bytes]] = {}
        self.modified: Final = set[FileContent]()
        """The contents whose first path the program is known to change."""

        self._others: Final[dict[FileContent, list[bytes]]] = {}
        modified = set(manifest.modified)
        for file in manifest.files:
            if self.first.setdefault(file.content, file.path) != file.path:
                self._others.setdefault(file.content, []).append(file.path)
            elif file.path in modified:
                self.modified.add(file.content)

    def __getitem__(self, content: FileContent) -> list[bytes]:
        return [self.first[content], *self._others.get(content, ())]


class ProgramDataCopy:
    """One attempt to complete a program's data. After an error, start a new attempt."""

    def __init__(
        self,
        store: LocalStore,
        data: ProgramData,
        *,
        is_upload: bool = False,
        omitted: Container[FileContent] = (),
    ) -> None:
        """Find out which contents are stored, and which files of the working copy are intact.

        The caller pins ``data.entries`` before, and ``packs`` afterward. An upload leaves the
        working copy to a later attempt. The ``omitted`` contents stay missing.

        Raises:
            DataSetError: the manifest is invalid, or the state directory cannot be written.
        """
        try:
            manifest = DataManifest.decode(data.manifest)
        except MalformedMessageError as error:
            raise DataSetError(str(error)) from error
        self.program: Final = data.program
        self._store, self._nbytes = store, manifest.nbytes
        self._is_upload = is_upload
        self._working_copy = (ContentVerifier if is_upload else WorkingCopy)(data.directory)
        entry, copy_entry = data_entry(data.program), working_copy_entry(data.program)
        if not _has_bytes(store.path(entry, MANIFEST), data.manifest):
            store.put(entry, MANIFEST, data.manifest, is_record=True)
        store.wait_for_eviction()
        with store.writing():
            store.path(entry, COMPLETE).touch()
            with suppress(FileExistsError):
                target = os.path.relpath(data.directory.resolve(), store.path(entry).resolve())
                store.path(copy_entry).symlink_to(target)
            self._working_copy.make_directories(manifest)
        self._paths = _ContentPaths(manifest)
        self._locations = self._locate_intact()
        absent = (one for one, at in self._locations.items() if one.nbytes and not at)
        self._missing = deque(one for one in absent if one not in omitted)
        self._stale = [] if is_upload else list(self._stale_contents())
        disk_bytes = self._nbytes + len(manifest.files) * _BLOCK_BYTES
        self._splits_packs = is_upload and data.has_workers and disk_bytes >= SPLIT_BYTES_MIN
        self._packs = deque(map(self._new_pack, _group(self._missing)))
        stored_packs = {at.pack for at in self._locations.values() if at}
        self.packs: Final = {*stored_packs, *(new.entry for new in self._packs)}
        self.stream_bytes: Final = sum(content.nbytes for content in self._locations)
        self.missing_bytes: Final = sum(new.nbytes for new in self._packs)
        """Size of the contents that are in no complete pack."""

        self.ranges: Final = self._missing_ranges()
        """The ranges of the data stream that ``write`` expects."""

        self.remaining_bytes = sum(nbytes for _, nbytes in self.ranges)
        self.written_bytes = 0
        self.has_damaged_packs = False
        """Whether ``restore`` has deleted a pack, so that more contents are missing."""

    @property
    def contents(self) -> Iterable[FileContent]:
        """The contents in the order of the data stream."""
        return self._locations.keys()

    @property
    def missing_contents(self) -> frozenset[FileContent]:
        """The contents that ``write`` still expects."""
        return frozenset(self._missing)

    def reserve(self) -> None:
        """Check the owner's limits and make room.

        Raises:
            DataSetError: the data exceeds the limit for downloads, or the disk is too full.
        """
        if self._is_upload:
            new_files = len(self._missing) if self._splits_packs else 0
            self._store.make_room(self.remaining_bytes + new_files * _BLOCK_BYTES)
            return
        if self.ranges:
            self._store.check_size(self._nbytes)
        if self._stale or self._missing:
            self._store.evict([Kind.WORKING_COPY])  # each version of a program has its own
            copy_bytes = sum(map(self._copy_bytes, (*self._stale, *self._missing)))
            self._store.make_room(self.remaining_bytes + copy_bytes)

    def restore(self) -> Iterator[int]:
        """Add the stored contents that the working copy lacks. Damaged packs are deleted.

        Yields:
            The number of bytes added, after each part, so that the caller can stop.

        Raises:
            DataSetError: the working copy cannot be written.
        """
        by_pack: dict[Entry, list[FileContent]] = {}
        linked: list[FileContent] = []
        for content in self._stale:
            if self._link_source(content):
                linked.append(content)
            elif at := self._locations[content]:
                by_pack.setdefault(at.pack, []).append(content)
            else:
                self._write_empty(content)
        for start in range(0, len(linked), _LINKS_PER_PART):
            yield self._link(linked[start : start + _LINKS_PER_PART])
        for entry, contents in by_pack.items():
            stream = DataStream(extent_of(one, self._locations[one]) for one in contents)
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
                self._complete(self._packs.popleft())
            part = part[size:]

    def _locate_intact(self) -> dict[FileContent, PackLocation | None]:
        """Locate the contents, after deleting the packs that were changed or cut short.

        A download verifies the other packs when it copies them.
        """
        locations = locate(self._store.state_dir, self._paths.first)
        size_of = cache(_size_of)

        def is_changed(content: FileContent, at: PackLocation) -> bool:
            if isinstance(at.source, SplitPack):
                return not is_intact(at.source.path_at(at.offset), content)
            return self._is_upload and size_of(at.source) < at.offset + content.nbytes

        changed = {at.pack for content, at in locations.items() if at and is_changed(content, at)}
        if not changed:
            return locations
        for entry in changed:
            log.warning("stored data is damaged", reason=f"a file of {entry} has been changed")
            self._store.delete(entry)
        return {one: None if at and at.pack in changed else at for one, at in locations.items()}

    def _stale_contents(self) -> Iterator[FileContent]:
        """Yield the contents that the working copy lacks, and that need no transfer."""
        for content, at in self._locations.items():
            intact = (self._working_copy.is_intact(path, content) for path in self._paths[content])
            if (at or not content.nbytes) and not all(intact):
                yield content

    def _link_source(self, content: FileContent) -> bytes:
        """Return the stored file that the working copy may share; empty if there is none."""
        at = self._locations[content]
        if at and isinstance(at.source, SplitPack) and content not in self._paths.modified:
            return at.source.path_at(at.offset)
        return b""

    def _copy_bytes(self, content: FileContent) -> int:
        copies = len(self._paths[content]) - bool(self._link_source(content))
        return copies * (content.nbytes + _BLOCK_BYTES)

    def _link(self, contents: list[FileContent]) -> int:
        with self._store.writing():
            for content in contents:
                self._working_copy.link(self._link_source(content), self._paths[content])
        return sum(content.nbytes for content in contents)

    def _write_empty(self, content: FileContent) -> None:
        with self._store.writing():
            if not self._working_copy.append(content, self._paths[content], memoryview(b"")):
                raise DataSetError("the program's data has an empty file with a wrong digest")

    def _complete(self, new: _NewPack) -> None:
        if isinstance(new.source, SplitPack):
            if self._store.path(new.entry, COMPLETE).exists():
                return  # by a concurrent upload; new marks could hide its worker's changes
            with self._store.writing():
                new.source.mark_verified(new.index.contents)
        # The sync comes later. Each use checks a copy's digest, and a link's size and time.
        self._store.write(new.entry, INDEX, 0, memoryview(pack(new.index)))
        self._store.write(new.entry, COMPLETE, 0, memoryview(b""))

    def _write_to_pack(self, new: _NewPack, part: memoryview) -> None:
        with self._store.writing():
            if new.stored_bytes == new.resumed_bytes > 0:
                stored = DataStream([(new.source, 0, new.stored_bytes)])
                for _ in self._copy_stream(stored, self._missing):
                    pass
            if isinstance(new.source, SplitPack):
                self._store.make_room(len(part))
                if not new.source.write(new.stored_bytes, part):
                    raise WrongContentError(self._paths.first[self._missing[0]], is_resumed=True)
            else:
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
        index = PackIndex(tuple(contents), self._splits_packs)
        nbytes = sum(content.nbytes for content in contents)
        entry = data_entry(digest(index))
        source = index.source(self._store.path(entry))
        found = _size_of(source) if isinstance(source, bytes) else source.stored_bytes()
        # The last byte is always transferred, because its arrival completes the pack.
        stored_bytes = min(found, nbytes - 1)
        return _NewPack(index, entry, source, nbytes, stored_bytes, stored_bytes)

    def _missing_ranges(self) -> Ranges:
        resumed_bytes: dict[FileContent, int] = {}
        for new in self._packs:
            stored_bytes = new.stored_bytes
            for content in new.index.contents if stored_bytes else ():
                resumed_bytes[content] = min(stored_bytes, content.nbytes)
                stored_bytes -= resumed_bytes[content]
        ranges: list[tuple[int, int]] = []
        missing = self.missing_contents
        stop = 0
        for content in self._locations:
            start = stop + (resumed_bytes.get(content, 0) if content in missing else content.nbytes)
            stop += content.nbytes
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


def _has_bytes(path: Path, content: bytes) -> bool:
    try:
        return path.read_bytes() == content
    except OSError:
        return False


def _size_of(path: bytes) -> int:
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


def _group(contents: Iterable[FileContent]) -> Iterator[list[FileContent]]:
    """Split contents into the packs that will hold them."""
    group: list[FileContent] = []
    nbytes = 0
    for content in contents:
        if group and (nbytes + content.nbytes > PACK_BYTES_MAX or len(group) == PACK_CONTENTS_MAX):
            yield group
            group, nbytes = [], 0
        group.append(content)
        nbytes += content.nbytes
    if group:
        yield group
