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

_ABOUT: Final = "__metadata__"
_TEXT_BYTES_MAX: Final = 90_000_000
"""Size limit of a metadata string: the library writes headers over 100 MB but cannot read them."""

# States use the host's native byte order, and all supported platforms are little-endian.
assert sys.byteorder == "little"


class _Place(msgspec.Struct, frozen=True):
    """Header entry of one array. Offsets are relative to the end of the header."""

    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


def _place_of(array: StateArray, start: int) -> _Place:
    kind = np.dtype(array.type)
    name = f"{kind.kind.upper()}{8 * kind.itemsize}"
    return _Place(name, array.shape, (start, start + array.nbytes))


def to_safetensors(
    state: memoryview, arrays: tuple[StateArray, ...], about: dict[str, str]
) -> list[memoryview]:
    """Return the file's content as buffers, with ``about`` as metadata (see ``texts_in``).

    Raises:
        CheckpointError: the arrays overlap, exceed the state, or leave nonzero bytes uncovered.
    """
    whole = np.frombuffer(state, dtype=np.uint8)
    end = 0
    for array in arrays:
        stop = array.offset + array.nbytes
        if array.offset < end or stop > len(whole) or whole[end : array.offset].any():
            raise CheckpointError(f"the job's arrays do not describe its state: {array.name}")
        end = stop
    if whole[end:].any():
        raise CheckpointError("the job's state holds more than its arrays")
    told: dict[str, object] = {_ABOUT: about}
    pieces: list[memoryview] = []
    start = 0
    # Largest element size first, so that every array is aligned when the file is memory-mapped.
    for array in sorted(arrays, key=lambda array: (-np.dtype(array.type).itemsize, array.name)):
        told[array.name] = _place_of(array, start)
        pieces.append(whole[array.offset : array.offset + array.nbytes].data)
        start += array.nbytes
    return [memoryview(_header_of(told)), *pieces]


def save_safetensors(
    named: dict[str, Any], about: dict[str, str], save: Callable[[dict[str, Any]], bytes] = _save
) -> bytes:
    """Serialize arrays deterministically, so that users can compare checksums.

    The library writes header metadata in random order, so the header is rebuilt with sorted keys.
    ``save`` is the library's serializer for the arrays' framework.
    """
    content = memoryview(save(named))
    start = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    places = msgspec.json.decode(content[_LENGTH_BYTES:start], type=dict[str, object])
    told = {_ABOUT: dict(sorted(about.items())), **places}
    return b"".join((_header_of(told), content[start:]))


def _header_of(told: dict[str, object]) -> bytes:
    header = msgspec.json.encode(told)
    header += b" " * (-len(header) % _LENGTH_BYTES)
    return len(header).to_bytes(_LENGTH_BYTES, "little") + header


def named_arrays(state: memoryview, arrays: tuple[StateArray, ...]) -> dict[str, Any]:
    """Return zero-copy views of a state's arrays, by name."""
    whole = np.frombuffer(state, dtype=np.uint8)
    return {
        array.name: whole[array.offset : array.offset + array.nbytes]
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


def texts_in(path: Path) -> dict[str, str]:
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
    places, body = _parsed(memoryview(data))
    if sorted(places) != sorted(array.name for array in arrays):
        raise CheckpointError("the arrays in the state file do not match the job's arrays")
    state = bytearray()
    for array in arrays:
        found = places[array.name]
        start, stop = found.data_offsets
        if found != _place_of(array, start) or array.offset + array.nbytes > state_bytes:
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


def _parsed(data: memoryview) -> tuple[dict[str, _Place], memoryview]:
    """Return a file's header entries by array name, and the data after the header."""
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")
    try:
        told = msgspec.json.decode(data[_LENGTH_BYTES:end], type=dict[str, object])
        told.pop(_ABOUT, None)
        return msgspec.convert(told, dict[str, _Place]), data[end:]
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise CheckpointError(f"the state file cannot be read: {error}") from error
