"""Conversion between a flat state and the named arrays of a safetensors file.

A state file is read as a ``Snapshot``, piece by piece. The safetensors library is used only for
exported models, because it copies the whole content twice without releasing the GIL.
"""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Final, cast

import msgspec
import numpy as np
import safetensors.numpy
import xxhash
from safetensors import safe_open

from greedw_p2p.compute.jobs.job import StateArray
from greedw_p2p.compute.snapshot import Snapshot, encode_header
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import NO_STATE, StateDigest

# safetensors has incomplete type annotations.
_save: Final = cast("Callable[[dict[str, Any]], bytes]", safetensors.numpy.save)
_open: Final = cast("Callable[[Path, str], Any]", safe_open)

_LENGTH_BYTES: Final = 8
"""Size of the header length that starts a file. The header is padded to a multiple of it."""

_METADATA_KEY: Final = "__metadata__"
_TEXT_BYTES_MAX: Final = 90_000_000
"""Size limit of a metadata string: the library writes headers over 100 MB but cannot read them."""

_OPTIMIZER_PREFIXES: Final = ("optimizer.", "compression.")
"""Prefixes of the arrays of a program's own optimizer and of the compression's bases, which are not
part of the flat state."""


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
    return b"".join((encode_header(entries), content[start:]))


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


def read_flat_state(
    file: Snapshot, arrays: Sequence[StateArray], state_bytes: int, optional: Collection[str] = ()
) -> bytearray:
    """Read a file's arrays into a flat state. Absent ``optional`` arrays are zeros.

    Raises:
        CheckpointError: the file cannot be read, or its arrays do not match the job's.
    """
    present = [array for array in arrays if array.name in file.arrays or array.name not in optional]
    check_arrays(file, present, state_bytes)
    state = bytearray(state_bytes)
    with memoryview(state) as view:
        for array in present:
            file.read_array(array.name, view[array.offset : array.offset + array.nbytes])
    return state


def flat_state_digest(
    file: Snapshot, arrays: Sequence[StateArray], state_bytes: int
) -> StateDigest:
    """Return the digest of the flat state in a file, without holding that state in memory.

    Raises:
        CheckpointError: the file cannot be read, or its arrays do not match the job's.
    """
    check_arrays(file, arrays, state_bytes)
    content = {array.name: array for array in file.content().arrays}
    digest, stop = xxhash.xxh3_128(), 0
    for array in arrays:
        digest.update(bytes(array.offset - stop))
        for piece in content[array.name].pieces():
            digest.update(piece)
        stop = array.offset + array.nbytes
    digest.update(bytes(state_bytes - stop))
    return StateDigest(digest.digest()) if state_bytes else NO_STATE


def check_arrays(file: Snapshot, arrays: Sequence[StateArray], state_bytes: int) -> None:
    """Raise CheckpointError unless a file has exactly ``arrays``, ignoring optimizer arrays."""
    expected = {array.name for array in arrays}
    names = {n for n in file.arrays if n in expected or not n.startswith(_OPTIMIZER_PREFIXES)}
    if names != expected:
        raise CheckpointError("the arrays in the state file do not match the job's arrays")
    for array in arrays:
        file.require_array(array.name, array.dtype, array.shape)
        if array.offset + array.nbytes > state_bytes:
            raise CheckpointError(
                f"the type or shape of the array {array.name} does not match the job"
            )
