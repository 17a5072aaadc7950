"""On-disk store, in the state directory, for data sets fetched from other members.

Each data set has a directory, named after the digest of its parsed contents::

    data/<digest>/listing     the list of its files
                  files/      the files, identical to those of the source member
                  whole       marks a complete data set; its mtime is the time of last use

All methods block, and a lock serializes them.
"""

import os
import shutil
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_files import sync_directory
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.data.paths import path_text
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.jobs.data_files import SINGLE_FILE_NAME, DataFile, DataListing, pack_listing
from greedw_p2p.sizes import format_size

DIRECTORY: Final = "data"
_LISTING: Final = "listing"
_FILES: Final = "files"
_COMPLETE: Final = "whole"

log = get_logger()


class DataStore:
    """The data sets that this node has fetched from other members."""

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
            self._check_size(listing.nbytes)
            try:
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
            except OSError as error:
                raise self._write_error(error) from error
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
            try:
                with path.open("r+b" if path.exists() else "xb") as opened:
                    opened.seek(start)
                    opened.write(content)
            except OSError as error:
                raise self._write_error(error) from error

    def complete(self, data: ContentDigest, listing: DataListing) -> str:
        """Sync the files, mark the data set as complete, and return the path to read it from.

        Raises:
            DataSetError: the files cannot be synced.
        """
        with self._lock:
            directory = self._directory / data.hex()
            try:
                for file in listing.files:
                    with (directory / _FILES / file.name).open("ab") as opened:
                        os.fsync(opened.fileno())
                sync_directory(directory / _FILES)
                (directory / _COMPLETE).touch()
            except OSError as error:
                raise self._write_error(error) from error
            return _data_path(directory)

    def drop(self, data: ContentDigest) -> None:
        """Delete a data set that failed verification."""
        with self._lock:
            shutil.rmtree(self._directory / data.hex(), ignore_errors=True)

    def clean(self, needed: Collection[ContentDigest]) -> None:
        """Delete the data sets unused for the retention period, except those in ``needed``."""
        with self._lock:
            oldest_s = time.time() - self._limits().retention_s
            for used_s, directory in self._unused(needed):
                if used_s < oldest_s:
                    self._remove(directory)

    # -- internals ------------------------------------------------------------------------------

    def _check_size(self, nbytes: int) -> None:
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

    def _make_room(self, nbytes: int, needed: Collection[ContentDigest]) -> None:
        """Evict unused data sets in LRU order until ``nbytes`` fit, or raise DataSetError."""
        for _, directory in self._unused(needed):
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
        shutil.rmtree(directory, ignore_errors=True)

    def _write_error(self, error: OSError) -> DataSetError:
        reason = error.strerror or str(error)
        return DataSetError(
            f"{self._name} cannot store the job's data in {self._directory}: {reason}"
        )


def _data_path(directory: Path) -> str:
    """Return the path to read a data set from: its only file, or the directory of files."""
    single = directory / _FILES / SINGLE_FILE_NAME
    return path_text(single if single.exists() else directory / _FILES)


def _last_used_s(directory: Path) -> float:
    """Return the time of a data set's last use, or of its creation if it is incomplete."""
    for path in (directory / _COMPLETE, directory / _FILES, directory):
        try:
            return path.stat().st_mtime
        except OSError:
            continue
    return 0.0


def _content_of(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def _size_of(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
