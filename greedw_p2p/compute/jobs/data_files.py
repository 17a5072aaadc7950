"""File listings for transferring a job's data set to members that lack it.

Files are transferred unchanged. The receiver decodes them and checks the digest of the decoded
content against the digest in the job's spec, so it need not trust the sender. Only file names that
the data readers look for are accepted, and no path is ever sent.
"""

import re
from pathlib import Path
from typing import Annotated, Final

import msgspec

from greedw_p2p.data.paths import path_of
from greedw_p2p.description.kinds import ALLREDUCE, PROGRAM, TEXT_CNN, is_pagerank
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError, MalformedMessageError
from greedw_p2p.ids import Counter
from greedw_p2p.limits import KIB
from greedw_p2p.record import Record, pack, unpack

FILES_MAX: Final = 16
NAME_CHARS_MAX: Final = 100
LISTING_BYTES: Final = 4 * KIB
"""Fixed size of an encoded listing, so that it can be requested without knowing its size."""

SINGLE_FILE_NAME: Final = "data"
"""File name for the copy of a single-file data set. Readers detect the format from the content."""

_IMAGE_FILE_PATTERN: Final = re.compile(
    r"(emnist-(digits|mnist)-)?(train|test|t10k|t2k)-(images|labels)[-.]idx[13]-ubyte(\.\w+)?",
    re.ASCII,
)
_TEXT_FILE_PATTERN: Final = re.compile(r"(train|test)\.\w+(\.\w+)?", re.ASCII)
"""File names that the data readers look for in a directory."""

_LENGTH_BYTES: Final = 2


class DataFile(Record, frozen=True):
    """One file of a data set.

    The name is ``SINGLE_FILE_NAME`` if the data set is not a directory.
    """

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
    nbytes: Counter

    @property
    def served_name(self) -> str:
        """The name in requests. It has the size, as members may compress a file differently."""
        return f"{self.name} {self.nbytes}"


class DataListing(Record, frozen=True):
    """A data set's files, sorted by name, and whether they are read as a directory."""

    is_directory: bool
    files: Annotated[tuple[DataFile, ...], msgspec.Meta(min_length=1, max_length=FILES_MAX)]

    @property
    def nbytes(self) -> int:
        """Total size of the files."""
        return sum(file.nbytes for file in self.files)


def has_transferable_data(spec: JobSpec) -> bool:
    """Return whether a job has data that members can transfer to each other.

    The data set that ships with greedw is on every node, and a program's manifest lists its data.
    """
    return bool(spec.data_dir) and spec.kind not in {PROGRAM, ALLREDUCE}


def list_data_files(kind: str, data_dir: str) -> tuple[DataListing, dict[str, Path]]:
    """List the files that a job kind reads at ``data_dir``, with the path of each.

    Raises:
        DataSetError: there are no such files, or more than ``FILES_MAX``.
    """
    path = path_of(data_dir)
    try:
        is_directory = path.is_dir()
        paths = {SINGLE_FILE_NAME: path}
        if is_directory:
            paths = _files_in(kind, path)
            for directory in sorted(path.iterdir()):
                # Some archive tools extract each file into a directory that is named like the file.
                if directory.is_dir() and _is_data_file_name(kind, directory.name):
                    paths = _files_in(kind, directory) | paths
        sizes = {name: paths[name].stat().st_size for name in sorted(paths)}
    except OSError as error:
        raise DataSetError(f"cannot list the files of {data_dir}: {error}") from error
    if not 0 < len(sizes) <= FILES_MAX:
        raise DataSetError(f"{data_dir} has {len(sizes)} data files; expected 1 to {FILES_MAX}")
    files = tuple(DataFile(name, nbytes) for name, nbytes in sizes.items())
    return DataListing(is_directory, files), paths


def pack_listing(listing: DataListing) -> bytes:
    """Encode a listing, padded to ``LISTING_BYTES``."""
    packed = pack(listing)
    encoded = len(packed).to_bytes(_LENGTH_BYTES, "big") + packed
    assert len(encoded) <= LISTING_BYTES
    return encoded.ljust(LISTING_BYTES, b"\0")


def unpack_listing(kind: str, encoded: bytes) -> DataListing:
    """Decode and validate a listing received from a peer or read from disk.

    Raises:
        MalformedMessageError: the listing is malformed, or has a file name that the job kind's
            reader does not look for.
    """
    stop = _LENGTH_BYTES + int.from_bytes(encoded[:_LENGTH_BYTES], "big")
    listing = unpack(encoded[_LENGTH_BYTES:stop], DataListing)
    names = [file.name for file in listing.files]
    is_known = all(
        _is_data_file_name(kind, name) if listing.is_directory else name == SINGLE_FILE_NAME
        for name in names
    )
    if not is_known or len(set(names)) != len(names):
        raise MalformedMessageError(f"unexpected file names for the data of a {kind} job: {names}")
    return listing


def _files_in(kind: str, directory: Path) -> dict[str, Path]:
    """Return the files in a directory that the job kind's reader looks for."""
    files = sorted(directory.iterdir())
    return {
        file.name: file for file in files if _is_data_file_name(kind, file.name) and file.is_file()
    }


def _is_data_file_name(kind: str, name: str) -> bool:
    """Return whether the job kind's reader looks for this name in a directory."""
    if is_pagerank(kind) or len(name) > NAME_CHARS_MAX:
        return False
    return (_TEXT_FILE_PATTERN if kind == TEXT_CNN else _IMAGE_FILE_PATTERN).fullmatch(
        name
    ) is not None
