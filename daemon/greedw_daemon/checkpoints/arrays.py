"""A state's bytes as named arrays in a safetensors file, and back.

The library would copy all of a state twice without letting go of the interpreter. With some hundred
MB no heartbeat leaves for seconds, though that happens in a thread, and peers give this node up. So
a checkpoint's header is written and read here, and the arrays go to the disk from where they are.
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

# safetensors annotates its functions only in part.
_save: Final = cast("Callable[[dict[str, Any]], bytes]", safetensors.numpy.save)
_open: Final = cast("Callable[[Path, str], Any]", safe_open)

_LENGTH_BYTES: Final = 8
"""A file begins with the length of its header, which is padded to a multiple of that."""

_ABOUT: Final = "__metadata__"
_TEXT_BYTES_MAX: Final = 90_000_000
"""The library writes longer headers than it reads: 100 MB."""

# The state's bytes are what the hosts' processors add; all that greedw runs on have this order.
assert sys.byteorder == "little"


class _Place(msgspec.Struct, frozen=True):
    """What a header says of an array; offsets count from the header's end."""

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
    """Return the file's content in pieces; ``about`` is text for its header (``texts_in``).

    Raises:
        CheckpointError: the arrays are not all that the state holds.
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
    # The widest elements first: then all are aligned for who maps the file.
    for array in sorted(arrays, key=lambda array: (-np.dtype(array.type).itemsize, array.name)):
        told[array.name] = _place_of(array, start)
        pieces.append(whole[array.offset : array.offset + array.nbytes].data)
        start += array.nbytes
    return [memoryview(_header_of(told)), *pieces]


def save_safetensors(
    named: dict[str, Any], about: dict[str, str], save: Callable[[dict[str, Any]], bytes] = _save
) -> bytes:
    """Return a file of arrays, the same bytes for the same ones: people compare checksums.

    The library writes the texts of a header in an order of chance. ``save`` is its function for
    the arrays' framework.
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
    """Return arrays of a state as views of it, by their names."""
    whole = np.frombuffer(state, dtype=np.uint8)
    return {
        array.name: whole[array.offset : array.offset + array.nbytes]
        .view(array.type)
        .reshape(array.shape)
        for array in arrays
    }


def fits_header(text: str) -> bool:
    """Tell whether a file with this text in its header can be read again."""
    return len(msgspec.json.encode(text)) <= _TEXT_BYTES_MAX


def open_safetensors(path: Path) -> Any:  # noqa: ANN401 - the library has no type for it
    """Open a file whose arrays are read one by one, as a context manager."""
    return _open(path, "numpy")


def texts_in(path: Path) -> dict[str, str]:
    """Return the texts in the header of a file, whose arrays are not read.

    Raises:
        CheckpointError: it cannot be read.
    """
    try:
        with open_safetensors(path) as file:
            return file.metadata() or {}
    except (SafetensorError, OSError) as error:
        raise CheckpointError(f"{path} cannot be read: {error}") from error


def from_safetensors(data: bytes, arrays: tuple[StateArray, ...], state_bytes: int) -> bytearray:
    """Return the state's bytes.

    Raises:
        CheckpointError: the file is damaged, or holds other arrays than the job has.
    """
    places, body = _parsed(memoryview(data))
    if sorted(places) != sorted(array.name for array in arrays):
        raise CheckpointError("the state's file holds other arrays than the job has")
    state = bytearray()
    for array in arrays:
        found = places[array.name]
        start, stop = found.data_offsets
        if found != _place_of(array, start) or array.offset + array.nbytes > state_bytes:
            raise CheckpointError(f"the array {array.name} is not the job's in type or shape")
        if start < 0 or stop > len(body):
            raise CheckpointError(f"the state's file cannot be read: it lacks {array.name}")
        state += bytes(array.offset - len(state))
        for first in range(start, stop, MIB):  # other threads get their turn in between
            state += body[first : min(first + MIB, stop)]
    state += bytes(state_bytes - len(state))
    return state


def _parsed(data: memoryview) -> tuple[dict[str, _Place], memoryview]:
    """Return what a file's header says of its arrays, and what follows it."""
    end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")
    try:
        told = msgspec.json.decode(data[_LENGTH_BYTES:end], type=dict[str, object])
        told.pop(_ABOUT, None)
        return msgspec.convert(told, dict[str, _Place]), data[end:]
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise CheckpointError(f"the state's file cannot be read: {error}") from error
