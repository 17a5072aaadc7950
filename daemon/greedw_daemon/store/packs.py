"""The stored form of programs' data files. A content is stored once, however many programs use it.

::

    data/<digest>/index       a pack, by the digest of its index: the list of its contents
                  pack        the contents, concatenated

    data/<digest>/manifest    the data files of a program, by the program's digest

All functions block.
"""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.store.entries import COMPLETE, Entry, Kind, list_entries
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import Record, unpack
from greedw_p2p.shipping.manifest import DataManifest, DataStream, FileContent

INDEX: Final = "index"
PACK: Final = "pack"
MANIFEST: Final = "manifest"
STREAM: Final = "stream"
"""The name under which peers request a program's data stream, which is read from the packs."""


class PackIndex(Record, frozen=True):
    """The contents of a pack, in order."""

    contents: tuple[FileContent, ...]


class PackLocation(NamedTuple):
    """The position of a stored content."""

    pack: Entry
    path: bytes
    offset: int


def manifest_in(directory: Path) -> DataManifest:
    """Return the manifest in an entry's directory; an empty one if it is missing or damaged."""
    try:
        return DataManifest.decode((directory / MANIFEST).read_bytes())
    except (OSError, MalformedMessageError):
        return DataManifest()


def locate(state_dir: Path, contents: Collection[FileContent]) -> dict[FileContent, PackLocation]:
    """Return the positions of those of the contents that are in complete packs."""
    locations: dict[FileContent, PackLocation] = {}
    for entry in list_entries(state_dir, Kind.DATA) if contents else ():
        try:
            (state_dir / entry / COMPLETE).stat()
            index = unpack((state_dir / entry / INDEX).read_bytes(), PackIndex)
        except (OSError, MalformedMessageError):
            continue
        path, offset = os.fsencode(state_dir / entry / PACK), 0
        for content in index.contents:
            if content in contents:
                locations[content] = PackLocation(entry, path, offset)
            offset += content.nbytes
    return locations


def with_packs(state_dir: Path, entries: Collection[Entry]) -> set[Entry]:
    """Return the entries, and the packs that the manifests among them refer to."""
    contents = {file.content for entry in entries for file in manifest_in(state_dir / entry).files}
    return {*entries, *(location.pack for location in locate(state_dir, contents).values())}


def stored_stream(state_dir: Path, entry: Entry) -> DataStream:
    """Return a program's data stream. Reading a part that is not stored raises OSError."""
    contents = manifest_in(state_dir / entry).paths_by_content()
    locations = locate(state_dir, contents)
    return DataStream(
        (at.path, at.offset, one.nbytes) if (at := locations.get(one)) else (b"", 0, one.nbytes)
        for one in contents
    )
