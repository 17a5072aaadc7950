"""The stored form of programs' data files. A content is stored once, however many programs use it.

::

    data/<digest>/index       a pack, by the digest of its index: the list of its contents
                  pack        the contents, concatenated; or
                  contents/   one file for each (``split_packs``)

    data/<digest>/manifest    the data files of a program, by the program's digest

All functions block.
"""

import os
import threading
from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from greedw_daemon.store.entries import COMPLETE, Entry, Kind, list_entries
from greedw_daemon.store.split_packs import SplitPack
from greedw_p2p.compute.shipping.manifest import DataManifest, DataStream, Extent, FileContent
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.limits import MIB, QUEUE_LENGTH_MAX
from greedw_p2p.record import Record, unpack

INDEX: Final = "index"
PACK: Final = "pack"
MANIFEST: Final = "manifest"
STREAM: Final = "stream"
"""The name under which peers request a program's data stream, which is read from the packs."""

PACK_BYTES_MAX: Final = 64 * MIB
"""Maximum size of a pack with several contents. A pack is kept while any content of it is in use,
so this bounds the space that one file can pin."""

_LOOKUP_LOCK: Final = threading.Lock()
"""Members ask for a stream at the same time, and a lookup of a million files takes seconds."""


class PackIndex(Record, frozen=True):
    """The contents of a pack, in order."""

    contents: tuple[FileContent, ...]
    is_split: bool = False

    def source(self, directory: Path) -> bytes | SplitPack:
        """Return the pack's file, or the reader of its files."""
        if self.is_split:
            return SplitPack(directory, self.contents)
        return os.fsencode(directory / PACK)


class PackLocation(msgspec.Struct, frozen=True, gc=False):
    """The position of a stored content."""

    pack: Entry
    source: bytes | SplitPack
    offset: int


class _StoredData(NamedTuple):
    stream: DataStream
    packs: frozenset[Entry]


def manifest_in(directory: Path) -> DataManifest:
    """Return the manifest in an entry's directory; an empty one if it is missing or damaged."""
    try:
        return DataManifest.decode((directory / MANIFEST).read_bytes())
    except (OSError, MalformedMessageError):
        return DataManifest()


def locate(
    state_dir: Path, contents: Iterable[FileContent]
) -> dict[FileContent, PackLocation | None]:
    """Return the position of each distinct content, in order; None if no complete pack has it."""
    locations: dict[FileContent, PackLocation | None] = {}
    for content in contents:  # dict.fromkeys would keep the GIL from the event loop
        locations[content] = None
    for entry in list_entries(state_dir, Kind.DATA) if locations else ():
        try:
            (state_dir / entry / COMPLETE).stat()
            index = unpack((state_dir / entry / INDEX).read_bytes(), PackIndex)
        except (OSError, MalformedMessageError):
            continue
        source = index.source(state_dir / entry)
        offset = 0
        for content in index.contents:
            if content in locations and (index.is_split or locations[content] is None):
                locations[content] = PackLocation(entry, source, offset)
            offset += content.nbytes
    return locations


def with_packs(state_dir: Path, entries: Collection[Entry]) -> set[Entry]:
    """Return the entries, and the packs that the manifests among them refer to."""
    return set(entries).union(*(_stored_data(state_dir, entry).packs for entry in entries))


def stored_stream(state_dir: Path, entry: Entry) -> DataStream:
    """Return a program's data stream. Reading a part that is not stored raises OSError."""
    return _stored_data(state_dir, entry).stream


def _stored_data(state_dir: Path, entry: Entry) -> _StoredData:
    if (manifest := _version_of(state_dir / entry / MANIFEST)) is None:
        return _StoredData(DataStream(()), frozenset())
    with _LOOKUP_LOCK:
        return _look_up(state_dir, entry, (manifest, *_pack_versions(state_dir)))


@lru_cache(maxsize=QUEUE_LENGTH_MAX)
def _look_up(state_dir: Path, entry: Entry, _versions: tuple[object, ...]) -> _StoredData:
    """Find a program's contents. The result is small, because adjacent ones form one extent."""
    try:
        # Not ``manifest_in``: the paths are unused, and validating them takes most of the time.
        manifest = unpack((state_dir / entry / MANIFEST).read_bytes(), DataManifest)
    except (OSError, MalformedMessageError):
        manifest = DataManifest()
    locations = locate(state_dir, (file.content for file in manifest.files))
    stream = DataStream(map(extent_of, locations, locations.values()))
    return _StoredData(stream, frozenset(at.pack for at in locations.values() if at))


def extent_of(content: FileContent, at: PackLocation | None) -> Extent:
    """Return a content's part of a ``DataStream``."""
    return (at.source, at.offset, content.nbytes) if at else (b"", 0, content.nbytes)


def _pack_versions(state_dir: Path) -> Iterator[object]:
    for entry in list_entries(state_dir, Kind.DATA):
        version = _version_of(state_dir / entry / INDEX)
        if version and os.path.exists(state_dir / entry / COMPLETE):
            yield entry, version


def _version_of(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns
