"""Conversion between a state's bytes and named arrays in a safetensors file.

The safetensors library copies the whole state twice without releasing the GIL. With a few hundred
MB, that blocks heartbeats for seconds even if it runs in a thread, and peers declare this node
failed. This module therefore writes and parses a checkpoint's header itself, and the arrays are
written to disk without a copy.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, cast

import msgspec
import numpy as np
import safetensors.numpy
from safetensors import SafetensorError, safe_open

from greedw_p2p.errors import CheckpointError
from greedw_p2p.jobs.job import StateArray
from greedw_p2p.limits import MIB

# safetensors has incomplete type annotations.
_save: Final = cast("Callable[[dict[str, Any]], bytes]", safetensors.numpy.save)
_open: Final = cast("Callable[[Path, str], Any]", safe_open)

_LENGTH_BYTES: Final = 8
"""Size of the header length that starts a file. The header is padded to a multiple of it."""

_METADATA_KEY: Final = "__metadata__"
_TEXT_BYTES_MAX: Final = 90_000_000
"""Size limit of a metadata string: the library writes headers over 100 MB but cannot read them."""

# States use the host's native byte order, and all supported platforms are little-endian.
assert sys.byteorder == "little"


class _HeaderEntry(msgspec.Struct, frozen=True):
    """Header entry of one array. Offsets are relative to the end of the header."""

    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


def _header_entry(array: StateArray, start: int) -> _HeaderEntry:
    kind = np.dtype(array.type)
    name = f"{kind.kind.upper()}{8 * kind.itemsize}"
    return _HeaderEntry(name, array.shape, (start, start + array.nbytes))


def to_safetensors(
    state: memoryview, arrays: tuple[StateArray, ...], metadata: dict[str, str]
) -> list[memoryview]:
    """Return a safetensors file's content as buffers, with ``metadata`` in its header.

    Raises:
        CheckpointError: the arrays overlap, exceed the state, or leave nonzero bytes uncovered.
    """
    raw = np.frombuffer(state, dtype=np.uint8)
    end = 0
    for array in arrays:
        stop = array.offset + array.nbytes
        if array.offset < end or stop > len(raw) or raw[end : array.offset].any():
            raise CheckpointError(f"the job's arrays do not describe its state: {array.name}")
        end = stop
    if raw[end:].any():
        raise CheckpointError("the job's state holds more than its arrays")
    entries: dict[str, object] = {_METADATA_KEY: metadata}
    pieces: list[memoryview] = []
    start = 0
    # Largest element size first, so that every array is aligned when the file is memory-mapped.
    for array in sorted(arrays, key=lambda array: (-np.dtype(array.type).itemsize, array.name)):
        entries[array.name] = _header_entry(array, start)
        pieces.append(raw[array.offset : array.offset + array.nbytes].data)
        start += array.nbytes
    return [memoryview(_encode_header(entries)), *pieces]


def save_safetensors(
    named: dict[str, Any], metadata: dict[str, str], save: Callable[[dict[str, Any]], bytes] = _save
) -> bytes:
    """Serialize arrays deterministically, so that users can compare checksums.

    The library writes header metadata in random order, so the header is rebuilt with sorted keys.
    ``save`` is the library's serializer for the arrays' framework.
    """
    content = memoryview(save(named))
    start = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    array_entries = msgspec.json.decode(content[_LENGTH_BYTES:start], type=dict[str, object])
    entries = {_METADATA_KEY: dict(sorted(metadata.items())), **array_entries}
    return b"".join((_encode_header(entries), content[start:]))


def _encode_header(entries: dict[str, object]) -> bytes:
    header = msgspec.json.encode(entries)
    header += b" " * (-len(header) % _LENGTH_BYTES)
    return len(header).to_bytes(_LENGTH_BYTES, "little") + header


def named_arrays(state: memoryview, arrays: tuple[StateArray, ...]) -> dict[str, Any]:
    """Return zero-copy views of a state's arrays, by name."""
    raw = np.frombuffer(state, dtype=np.uint8)
    return {
        array.name: raw[array.offset : array.offset + array.nbytes]
        .view(array.type)
        .reshape(array.shape)
        for array in arrays
    }


def fits_header(text: str) -> bool:
    """Return whether a file with this text in its header stays readable."""
    return len(msgspec.json.encode(text)) <= _TEXT_BYTES_MAX


def open_safetensors(path: Path) -> Any:  # noqa: ANN401 - the library has no type for it
    """Return a context manager that opens a file and loads its arrays on demand."""
    return _open(path, "numpy")


def read_metadata(path: Path) -> dict[str, str]:
    """Return the header metadata of a file without loading its arrays.

    Raises:
        CheckpointError: the file cannot be read.
    """
    try:
        with open_safetensors(path) as file:
            return file.metadata() or {}
    except (SafetensorError, OSError) as error:
        raise CheckpointError(f"{path} cannot be read: {error}") from error


def from_safetensors(data: bytes, arrays: tuple[StateArray, ...], state_bytes: int) -> bytearray:
    """Rebuild a state's bytes from the content of a safetensors file.

    Raises:
        CheckpointError: the file is damaged, or its arrays do not match the job's.
    """
    array_entries, body = _parse_header(memoryview(data))
    if sorted(array_entries) != sorted(array.name for array in arrays):
        raise CheckpointError("the arrays in the state file do not match the job's arrays")
    state = bytearray()
    for array in arrays:
        header_entry = array_entries[array.name]
        start, stop = header_entry.data_offsets
        if header_entry != _header_entry(array, start) or array.offset + array.nbytes > state_bytes:
            raise CheckpointError(
                f"the type or shape of the array {array.name} does not match the job"
            )
        if start < 0 or stop > len(body):
            raise CheckpointError(
                f"the state file cannot be read: the data of {array.name} is missing"
            )
        state += bytes(array.offset - len(state))
        for first in range(start, stop, MIB):  # lets other threads run between slices
            state += body[first : min(first + MIB, stop)]
    state += bytes(state_bytes - len(state))
    return state


def _parse_header(data: memoryview) -> tuple[dict[str, _HeaderEntry], memoryview]:
    """Return a file's header entries by array name, and the data after the header."""
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")
    try:
        entries = msgspec.json.decode(data[_LENGTH_BYTES:end], type=dict[str, object])
        entries.pop(_METADATA_KEY, None)
        return msgspec.convert(entries, dict[str, _HeaderEntry]), data[end:]
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise CheckpointError(f"the state file cannot be read: {error}") from error
