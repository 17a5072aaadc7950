"""On-disk store, in the state directory, for the data of jobs.

Each entry is a directory that is named after a digest. An entry is the unit of eviction. The file
``whole`` marks it as complete, and that file's mtime is the time of last use. There are three
kinds::

    data/<digest>/listing     a built-in model's data set, by the digest of its parsed contents
                  files/      its files, identical to those of the source member

    data/<digest>/index       a pack, by the digest of its index: contents of programs' data files
                  pack        the contents, concatenated

    data/<digest>/manifest    the data files of a program, by the program's digest
                  copy        a link to the directory that has the program's working copy, if any

A content is stored once, in any pack, however many programs use it. A program that is ``needed``
protects the packs with its contents. All methods block, and a lock serializes the changes.
"""

import glob
import os
import shutil
import threading
import time
from collections.abc import Callable, Collection, Container, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from greedw_daemon.cluster.state_files import sync_directory
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.store.working_copy import remove_working_copy
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.data.paths import path_text
from greedw_p2p.errors import DataSetError, MalformedMessageError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.jobs.data_files import SINGLE_FILE_NAME, DataFile, DataListing, pack_listing
from greedw_p2p.programs.manifest import DataManifest, FileContent
from greedw_p2p.record import DIGEST_BYTES, Record, digest, pack, unpack
from greedw_p2p.sizes import format_size

DIRECTORY: Final = "data"
_LISTING: Final = "listing"
_FILES: Final = "files"
_COMPLETE: Final = "whole"
_INDEX: Final = "index"
_PACK: Final = "pack"
_MANIFEST: Final = "manifest"
_COPY: Final = "copy"

log = get_logger()


class PackIndex(Record, frozen=True):
    """The contents of a pack, in order."""

    contents: tuple[FileContent, ...]


class PackLocation(NamedTuple):
    """The position of a stored content."""

    pack: ContentDigest
    path: bytes
    offset: int


class DataStore:
    """The data sets that this node has received from other members or from local commands."""

    def __init__(self, state_dir: Path, name: str, limits: Callable[[], DataLimits]) -> None:
        """``name`` is the node's name; ``limits`` returns the current limits."""
        self._directory = state_dir / DIRECTORY
        self._name = name
        self._limits = limits
        self._lock = threading.Lock()

    def find(self, data: ContentDigest) -> str:
        """Return the path of a complete data set and mark it as used; empty if there is none."""
        with self._lock:
            directory = self._directory / data.hex()
            try:
                os.utime(directory / _COMPLETE)
            except OSError:
                return ""
            return _data_path(directory)

    def begin(
        self, data: ContentDigest, listing: DataListing, needed: Collection[ContentDigest]
    ) -> dict[DataFile, int]:
        """Prepare to receive a data set and return the bytes already stored of each file.

        Unused data sets are evicted to make room, except those in ``needed``.

        Raises:
            DataSetError: the data set exceeds the configured limit, or the disk is too full.
        """
        with self._lock:
            directory, packed_listing = self._directory / data.hex(), pack_listing(listing)
            self.check_size(listing.nbytes)
            with self.writing():
                if (
                    not (directory / _FILES).is_dir()
                    or _content_of(directory / _LISTING) != packed_listing
                ):
                    shutil.rmtree(directory, ignore_errors=True)
                    (directory / _FILES).mkdir(parents=True)
                    (directory / _LISTING).write_bytes(packed_listing)
                (directory / _COMPLETE).unlink(missing_ok=True)
                file_sizes = {
                    file: _size_of(directory / _FILES / file.name) for file in listing.files
                }
            stored_bytes = {file: min(size, file.nbytes) for file, size in file_sizes.items()}
            self._make_room(listing.nbytes - sum(stored_bytes.values()), (*needed, data))
            return stored_bytes

    def write(self, data: ContentDigest, file: DataFile, start: int, content: memoryview) -> None:
        """Write a part of a file at ``start``, the end of the bytes stored so far.

        Raises:
            DataSetError: the disk is too full, or the write fails.
        """
        with self._lock:
            self._check_free(len(content))
            path = self._directory / data.hex() / _FILES / file.name
            with self.writing(), path.open("r+b" if path.exists() else "xb") as opened:
                opened.seek(start)
                opened.write(content)

    def complete(self, data: ContentDigest, listing: DataListing) -> str:
        """Sync the files, mark the data set as complete, and return the path to read it from.

        Raises:
            DataSetError: the files cannot be synced.
        """
        with self._lock:
            directory = self._directory / data.hex()
            with self.writing():
                for file in listing.files:
                    with (directory / _FILES / file.name).open("ab") as opened:
                        os.fsync(opened.fileno())
                sync_directory(directory / _FILES)
                (directory / _COMPLETE).touch()
            return _data_path(directory)

    def drop(self, data: ContentDigest) -> None:
        """Delete a data set or a pack that failed verification."""
        with self._lock:
            shutil.rmtree(self._directory / data.hex(), ignore_errors=True)

    def clean(self, needed: Collection[ContentDigest]) -> None:
        """Delete the entries unused for the retention period, except those in ``needed``."""
        needed = self._with_packs(needed)
        self.mark_used(needed)
        with self._lock:
            oldest_s = time.time() - self._limits().retention_s
            for used_s, directory in self._unused(needed):
                if used_s < oldest_s:
                    self._remove(directory)

    def mark_used(self, entries: Collection[ContentDigest]) -> None:
        """Restart the retention period of complete entries."""
        for entry in entries:
            with suppress(OSError):
                os.utime(self._directory / entry.hex() / _COMPLETE)

    # -- data of programs -----------------------------------------------------------------------

    def add_program(self, program: ContentDigest, manifest: bytes, copy: Path) -> None:
        """Store a program's packed manifest, and register the directory of its working copy.

        Raises:
            DataSetError: the entry cannot be written.
        """
        directory = self._directory / program.hex()
        with self._lock, self.writing():
            directory.mkdir(parents=True, exist_ok=True)
            if _content_of(directory / _MANIFEST) != manifest:
                (directory / _MANIFEST).write_bytes(manifest)
            with suppress(FileExistsError):
                target = os.path.relpath(copy.resolve(), directory.resolve())
                (directory / _COPY).symlink_to(target)
            (directory / _COMPLETE).touch()

    def programs(self) -> list[ContentDigest]:
        """Return the programs whose manifests are stored."""
        return [entry for entry, _ in self._complete_entries(_MANIFEST)]

    def manifest_of(self, program: ContentDigest) -> DataManifest:
        """Return a program's manifest; an empty one if it is missing or damaged."""
        return _manifest_in(self._directory / program.hex())

    def locate(self, contents: Container[FileContent]) -> dict[FileContent, PackLocation]:
        """Return the positions of those of the contents that are in complete packs."""
        locations: dict[FileContent, PackLocation] = {}
        for entry, directory in self._complete_entries(_INDEX):
            try:
                index = unpack((directory / _INDEX).read_bytes(), PackIndex)
            except (OSError, MalformedMessageError):
                continue
            path, offset = os.fsencode(directory / _PACK), 0
            for content in index.contents:
                if content in contents:
                    locations[content] = PackLocation(entry, path, offset)
                offset += content.nbytes
        return locations

    def pack_path(self, entry: ContentDigest) -> Path:
        """Return the path of the file with a pack's contents."""
        return self._directory / entry.hex() / _PACK

    def write_pack(self, entry: ContentDigest, start: int, content: memoryview) -> None:
        """Write a part of a pack at ``start``, the end of the bytes stored so far.

        Raises:
            DataSetError: the disk is too full, or the write fails.
        """
        path = self.pack_path(entry)
        with self._lock, self.writing():
            self._check_free(len(content))
            if not start:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch()
            with path.open("r+b") as opened:
                opened.seek(start)
                opened.write(content)

    def complete_pack(self, index: PackIndex) -> None:
        """Mark a pack as complete, without a sync: its contents are verified on every use.

        Raises:
            DataSetError: the index cannot be written.
        """
        directory = self._directory / digest(index).hex()
        with self._lock, self.writing():
            (directory / _INDEX).write_bytes(pack(index))
            (directory / _COMPLETE).touch()

    def sync(self, entries: Collection[ContentDigest]) -> None:
        """Make entries durable, so that they survive a power failure."""
        for entry in entries:
            directory = self._directory / entry.hex()
            with suppress(OSError):
                for name in (_PACK, _INDEX, _MANIFEST):
                    with suppress(FileNotFoundError), (directory / name).open("rb") as opened:
                        os.fsync(opened.fileno())
                sync_directory(directory)

    def reserve(self, nbytes: int, needed: Collection[ContentDigest]) -> None:
        """Make room for ``nbytes``, without evicting the entries in ``needed``.

        Raises:
            DataSetError: the disk is too full.
        """
        with self._lock:
            self._make_room(nbytes, needed)

    @contextmanager
    def writing(self) -> Generator[None]:
        """Convert a failed write of a job's data into a DataSetError."""
        try:
            yield
        except OSError as error:
            raise DataSetError(
                f"{self._name} cannot store the job's data in {self._directory.parent}: "
                f"{error.strerror or error}"
            ) from error

    def check_size(self, nbytes: int) -> None:
        """Raise DataSetError unless the owner accepts data of this size from other members."""
        accepted = self._limits().accepted_bytes
        if nbytes <= accepted:
            return
        limit_text = (
            f"accepts at most {format_size(accepted)} per job" if accepted else "accepts no data"
        )
        raise DataSetError(
            f"the job's data is {format_size(nbytes)}, but {self._name} {limit_text} from other "
            "members",
            hint=(
                f"raise the limit on {self._name} with greedwd --accept-data SIZE, or copy the "
                "data there"
            ),
        )

    # -- internals ------------------------------------------------------------------------------

    def _complete_entries(self, marker: str) -> list[tuple[ContentDigest, Path]]:
        """Return the digests and directories of the complete entries that have a given file."""
        pattern = f"{glob.escape(str(self._directory))}/{'[0-9a-f]' * 2 * DIGEST_BYTES}/{marker}"
        directories = sorted(Path(path).parent for path in glob.iglob(pattern))
        return [
            (ContentDigest(bytes.fromhex(directory.name)), directory)
            for directory in directories
            if (directory / _COMPLETE).exists()
        ]

    def _with_packs(self, entries: Collection[ContentDigest]) -> set[ContentDigest]:
        """Return the entries, and the packs that the programs among them use."""
        contents = {file.content for entry in entries for file in self.manifest_of(entry).files}
        locations = self.locate(contents).values() if contents else ()
        return {*entries, *(location.pack for location in locations)}

    def _make_room(self, nbytes: int, needed: Collection[ContentDigest]) -> None:
        """Evict unused entries in LRU order until ``nbytes`` fit, or raise DataSetError.

        Unused working copies are always removed, because each version of a program has its own.
        """
        for _, directory in self._unused(needed):
            _remove_copy(directory)
        if self._free_bytes() >= nbytes + self._limits().free_bytes:
            return
        for _, directory in self._unused(self._with_packs(needed)):
            if self._free_bytes() >= nbytes + self._limits().free_bytes:
                break
            self._remove(directory)
        self._check_free(nbytes)

    def _check_free(self, nbytes: int) -> None:
        free, reserve = self._free_bytes(), self._limits().free_bytes
        if free >= nbytes + reserve:
            return
        raise DataSetError(
            f"{self._name} has no room for the job's data: {format_size(nbytes)} are needed, "
            f"{format_size(free)} are free on the disk of {self._directory.parent}, and "
            f"{format_size(reserve)} must stay free",
            hint=(
                f"free some space on {self._name}, or lower the reserve there with greedwd "
                "--free-disk SIZE"
            ),
        )

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._directory.parent).free

    def _unused(self, needed: Collection[ContentDigest]) -> list[tuple[float, Path]]:
        """Return the directories that no job uses, least recently used first."""
        names = {data.hex() for data in needed}
        directories = list(self._directory.iterdir()) if self._directory.is_dir() else []
        return sorted(
            (_last_used_s(directory), directory)
            for directory in directories
            if directory.name not in names
        )

    def _remove(self, directory: Path) -> None:
        log.info("data removed", path=str(directory))
        _remove_copy(directory)
        shutil.rmtree(directory, ignore_errors=True)


def _manifest_in(directory: Path) -> DataManifest:
    try:
        return DataManifest.decode((directory / _MANIFEST).read_bytes())
    except (OSError, MalformedMessageError):
        return DataManifest()


def _remove_copy(directory: Path) -> None:
    """Delete the working copy that an entry links to, if any."""
    link = directory / _COPY
    if link.is_symlink():
        remove_working_copy(link.resolve(), _manifest_in(directory))
        with suppress(OSError):
            link.unlink()


def _data_path(directory: Path) -> str:
    """Return the path to read a data set from: its only file, or the directory of files."""
    single = directory / _FILES / SINGLE_FILE_NAME
    return path_text(single if single.exists() else directory / _FILES)


def _last_used_s(directory: Path) -> float:
    """Return the time of a data set's last use, or of its creation if it is incomplete."""
    for path in (directory / _COMPLETE, directory / _FILES, directory / _PACK, directory):
        try:
            return path.stat().st_mtime
        except OSError:
            continue
    return 0.0


def _content_of(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def _size_of(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
