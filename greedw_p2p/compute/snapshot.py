"""Snapshots: a job's state as one safetensors file, written and read piece by piece.

A snapshot is the result of a solo segment, the state file of a checkpoint, and the file that a
joining machine fetches. Its header has two entries that make it self-contained:

- ``state``, the digest by which the log and the peers name it. For a model on a device, that is a
  fingerprint of the parameters, so two files with one digest may differ in their bytes.
- ``checksum``, the XXH3-128 of all bytes after the checksum itself, which detects damage.

State files of versions 0.1.0 and 0.2.0 have neither entry; ``write_snapshot`` converts them.

The safetensors library is not used, because it holds the whole content in memory twice.
"""

import math
import os
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Final

import msgspec
import xxhash

from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import NO_STATE, StateDigest
from greedw_p2p.limits import MIB, STATE_HEADER_BYTES_MAX
from greedw_p2p.sizes import format_limit

PIECE_BYTES: Final = 4 * MIB
"""Bytes that are read, written or copied from a device at a time."""

_AXES_MAX: Final = 64
"""The limit of numpy and PyTorch."""

ITEM_BYTES: Final = {
    **dict.fromkeys(("BOOL", "U8", "I8", "F8_E4M3", "F8_E5M2"), 1),
    **dict.fromkeys(("U16", "I16", "F16", "BF16"), 2),
    **dict.fromkeys(("U32", "I32", "F32"), 4),
    **dict.fromkeys(("U64", "I64", "F64"), 8),
}
"""The element size of each safetensors dtype."""

_LENGTH_BYTES: Final = 8
"""Size of the header length that starts a file. The header is padded to a multiple of it."""

_METADATA_KEY: Final = "__metadata__"
_CHECKSUM_KEY: Final = "checksum"
_STATE_KEY: Final = "state"
_CHECKSUM_START: Final = _LENGTH_BYTES + len(f'{{"{_METADATA_KEY}":{{"{_CHECKSUM_KEY}":"')
_CHECKSUM_CHARS: Final = 32
_CHECKSUM_STOP: Final = _CHECKSUM_START + _CHECKSUM_CHARS

# Arrays are written in the host's byte order, and all supported platforms are little-endian.
assert sys.byteorder == "little"

OnPiece = Callable[[], None]
"""Called after each piece of a long operation, so that the caller can report progress."""


def no_progress() -> None:
    """Do nothing: the default ``OnPiece`` callback."""


@dataclass(frozen=True, slots=True)
class SnapshotArray:
    """An array to be written. ``pieces`` yields its bytes; each is valid until the next one."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    pieces: Callable[[], Iterable[memoryview]]

    @property
    def nbytes(self) -> int:
        """Size of the array in bytes."""
        return math.prod(self.shape) * ITEM_BYTES[self.dtype]


@dataclass(frozen=True, slots=True)
class SnapshotContent:
    """The arrays and the header entries of a snapshot that has not been written yet."""

    arrays: Sequence[SnapshotArray]
    metadata: Mapping[str, str] = field(default_factory=dict[str, str])

    @property
    def nbytes(self) -> int:
        """Total size of the arrays in bytes."""
        return sum(array.nbytes for array in self.arrays)

    def with_metadata(self, metadata: Mapping[str, str]) -> "SnapshotContent":
        """Return the content with additional header entries."""
        return SnapshotContent(self.arrays, {**self.metadata, **metadata})


class ArrayEntry(msgspec.Struct, frozen=True):
    """The header entry of one array. Offsets are relative to the end of the header."""

    dtype: str
    shape: Annotated[
        tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=_AXES_MAX)
    ]
    data_offsets: tuple[int, int]

    @property
    def nbytes(self) -> int:
        """Size of the array in bytes."""
        return self.data_offsets[1] - self.data_offsets[0]


def pieces_of(content: memoryview) -> Iterator[memoryview]:
    """Yield a buffer of bytes in pieces of at most ``PIECE_BYTES``."""
    for start in range(0, len(content), PIECE_BYTES):
        yield content[start : start + PIECE_BYTES]


def encode_header(entries: Mapping[str, object]) -> bytes:
    """Return the start of a safetensors file: the header's length and the padded header."""
    header = msgspec.json.encode(entries)
    header += b" " * (-len(header) % _LENGTH_BYTES)
    return len(header).to_bytes(_LENGTH_BYTES, "little") + header


def write_snapshot(
    descriptor: int, content: SnapshotContent, state: StateDigest, on_piece: OnPiece = no_progress
) -> None:
    """Write a snapshot into an empty file, without syncing it.

    Raises:
        OSError: the file cannot be written.
    """
    own = {_CHECKSUM_KEY: "0" * _CHECKSUM_CHARS, _STATE_KEY: state.hex()}
    entries: dict[str, object] = {_METADATA_KEY: own | dict(content.metadata) | own}
    # Largest element size first, so that every array is aligned when the file is memory-mapped.
    arrays = sorted(content.arrays, key=lambda array: (-ITEM_BYTES[array.dtype], array.name))
    stop = 0
    for array in arrays:
        assert array.name not in entries, "array names are unique"
        start, stop = stop, stop + array.nbytes
        entries[array.name] = ArrayEntry(array.dtype, array.shape, (start, stop))
    header = memoryview(encode_header(entries))
    checksum = xxhash.xxh3_128(header[_CHECKSUM_STOP:])
    position = write_at(descriptor, header, 0)
    for array in arrays:
        expected = position + array.nbytes
        for piece in array.pieces():
            checksum.update(piece)
            position = write_at(descriptor, piece, position)
            on_piece()
        assert position == expected, f"the pieces of {array.name} have the size of its shape"
    write_at(descriptor, memoryview(checksum.hexdigest().encode()), _CHECKSUM_START)


def write_at(descriptor: int, data: memoryview, position: int) -> int:
    """Write all of a buffer of bytes at a position, and return the position after it."""
    while data:
        written = os.pwrite(descriptor, data, position)
        data, position = data[written:], position + written
    return position


class Snapshot:
    """A complete snapshot file, which never changes. It is closed when garbage-collected.

    Reads do not use the file position, so threads and processes can share the descriptor.
    """

    def __init__(self, descriptor: int) -> None:
        """Take ownership of a descriptor, and parse the file's header.

        Raises:
            CheckpointError: the file cannot be read, or is not a complete safetensors file.
        """
        self.descriptor: Final = descriptor
        weakref.finalize(self, os.close, descriptor)
        self.nbytes: Final = os.fstat(descriptor).st_size
        length = int.from_bytes(self.read(0, _LENGTH_BYTES), "little")
        if length > STATE_HEADER_BYTES_MAX:
            raise CheckpointError(
                "the state file cannot be read: its header is too large; the limit is "
                f"{format_limit(STATE_HEADER_BYTES_MAX)}"
            )
        self._body_start: Final = _LENGTH_BYTES + length
        try:
            # A generic tree of a false header could take twenty times its size.
            decode = msgspec.json.decode
            header = decode(self.read(_LENGTH_BYTES, length), type=dict[str, msgspec.Raw])
            self.metadata: Final = decode(header.pop(_METADATA_KEY, b"{}"), type=dict[str, str])
            self.arrays: Final = {name: decode(header[name], type=ArrayEntry) for name in header}
            self.state: Final = StateDigest(bytes.fromhex(self.metadata.get(_STATE_KEY, "")))
            """The digest of the state; empty in a file of an older version."""
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise CheckpointError(f"the state file cannot be read: {error}") from error
        for name, entry in self.arrays.items():
            start, stop = entry.data_offsets
            if entry.dtype not in ITEM_BYTES:
                raise CheckpointError(f"the state file cannot be read: {name} has an unknown type")
            is_whole = entry.nbytes == math.prod(entry.shape) * ITEM_BYTES[entry.dtype]
            if not is_whole or start < 0 or self._body_start + stop > self.nbytes:
                raise CheckpointError(
                    f"the state file cannot be read: the data of {name} is missing"
                )

    @property
    def has_checksum(self) -> bool:
        """Whether the file is self-contained, unlike the state files of older versions."""
        return _CHECKSUM_KEY in self.metadata

    def read(self, position: int, size: int) -> bytearray:
        """Return bytes of the file; raises CheckpointError."""
        content = bytearray(size)
        self._read_into(memoryview(content), position)
        return content

    def read_array(self, name: str, target: memoryview, offset: int = 0) -> None:
        """Fill a buffer of bytes from an array, starting at byte ``offset`` of the array.

        Raises:
            CheckpointError: the file cannot be read.
        """
        entry = self.arrays[name]
        assert 0 <= offset <= entry.nbytes - len(target)
        self._read_into(target, self._body_start + entry.data_offsets[0] + offset)

    def require_array(self, name: str, dtype: str, shape: tuple[int, ...]) -> None:
        """Raise CheckpointError unless the file has an array of this dtype and shape."""
        entry = self.arrays.get(name)
        if entry is None:
            raise CheckpointError(f"the state file lacks the array {name}")
        if (entry.dtype, entry.shape) != (dtype, shape):
            raise CheckpointError(f"the type or shape of the array {name} does not match the job")

    def pieces(self, start: int = 0, stop: int | None = None) -> Iterator[memoryview]:
        """Yield a range of the file's bytes. Each piece is valid until the next one."""
        stop = self.nbytes if stop is None else stop
        buffer = memoryview(bytearray(min(PIECE_BYTES, stop - start)))
        for position in range(start, stop, PIECE_BYTES):
            piece = buffer[: stop - position]
            self._read_into(piece, position)
            yield piece

    def content(self) -> SnapshotContent:
        """Return the file's arrays and header entries, to write them to another snapshot."""
        arrays: list[SnapshotArray] = []
        for name, entry in self.arrays.items():
            start, stop = (self._body_start + offset for offset in entry.data_offsets)
            pieces = partial(self.pieces, start, stop)
            arrays.append(SnapshotArray(name, entry.dtype, entry.shape, pieces))
        return SnapshotContent(arrays, self.metadata)

    def verify(self, state: StateDigest = NO_STATE) -> None:
        """Read the whole file and compare its checksum, and its state digest if one is given.

        Raises:
            CheckpointError: the file is damaged, or holds another state.
        """
        if state and state != self.state:
            raise CheckpointError(f"it holds the state {self.state.hex()}, not {state.hex()}")
        checksum = xxhash.xxh3_128()
        for piece in self.pieces(min(_CHECKSUM_STOP, self.nbytes)):
            checksum.update(piece)
        if checksum.hexdigest() != self.metadata.get(_CHECKSUM_KEY):
            raise CheckpointError("its bytes do not match its checksum")

    def _read_into(self, target: memoryview, position: int) -> None:
        while target:
            try:
                count = self._read_some(target, position)
            except OSError as error:
                raise CheckpointError(f"the state file cannot be read: {error.strerror}") from error
            if not count:
                raise CheckpointError("the state file cannot be read: it is truncated")
            target, position = target[count:], position + count

    def _read_some(self, target: memoryview, position: int) -> int:
        if hasattr(os, "preadv"):  # a Python that was built against an old glibc lacks it
            return os.preadv(self.descriptor, [target], position)
        data = os.pread(self.descriptor, min(len(target), PIECE_BYTES), position)
        target[: len(data)] = data
        return len(data)
