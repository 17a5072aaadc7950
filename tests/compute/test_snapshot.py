"""A snapshot is a valid safetensors file, and any damage to it is detected."""

import os
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from safetensors import safe_open

from greedw_daemon.system import system_calls
from greedw_p2p.compute import snapshot
from greedw_p2p.compute.snapshot import (
    Snapshot,
    SnapshotArray,
    SnapshotContent,
    encode_header,
    pieces_of,
    write_snapshot,
)
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import NO_STATE, StateDigest

STATE = StateDigest(bytes(range(16)))
DTYPES = {"uint8": "U8", "float16": "F16", "float32": "F32", "int64": "I64"}
ARRAYS: dict[str, Any] = {
    "bytes": np.arange(3, dtype=np.uint8),
    "empty": np.zeros((0, 4), np.float32),
    "halves": np.arange(5, dtype=np.float16),
    "steps": np.array(2**40),
    "wéights": np.arange(12, dtype=np.float32).reshape(3, 4),
}
CONTENT = SnapshotContent(
    [
        SnapshotArray(n, DTYPES[a.dtype.name], a.shape, partial(pieces_of, memoryview(a.tobytes())))
        for n, a in ARRAYS.items()
    ],
    {"note": "a b"},
)


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "PIECE_BYTES", 20)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return write(tmp_path / "state.safetensors", CONTENT)


def write(path: Path, content: SnapshotContent, state: StateDigest = STATE) -> Path:
    with path.open("wb") as file:
        write_snapshot(file.fileno(), content, state)
    return path


def snapshot_of(data: bytes) -> Snapshot:
    descriptor = system_calls.memfd_create("snapshot", system_calls.MFD_CLOEXEC)
    os.write(descriptor, data)
    return Snapshot(descriptor)


def assert_has_the_arrays(path: Path) -> None:
    found = safetensors.numpy.load_file(path)
    assert found.keys() == ARRAYS.keys()
    for name, array in ARRAYS.items():
        np.testing.assert_array_equal(found[name], array, strict=True)


def test_safetensors_library_reads_arrays_and_metadata(path: Path) -> None:
    assert_has_the_arrays(path)
    with safe_open(path, "numpy") as file:
        assert (file.metadata()["note"], file.metadata()["state"]) == ("a b", STATE.hex())


def test_arrays_are_aligned_and_can_be_read_in_parts(path: Path) -> None:
    data, part = path.read_bytes(), np.empty(4, np.float32)
    file, body = snapshot_of(data), 8 + int.from_bytes(data[:8], "little")
    for name, entry in file.arrays.items():
        assert (body + entry.data_offsets[0]) % ARRAYS[name].itemsize == 0
    file.read_array("wéights", part.view(np.uint8).data, 16)
    assert part.tolist() == [4, 5, 6, 7]
    assert b"".join(map(bytes, file.pieces())) == data


def test_progress_is_reported_after_each_piece(tmp_path: Path) -> None:
    calls = list[None]()
    with (tmp_path / "file").open("wb") as file:
        write_snapshot(file.fileno(), CONTENT, STATE, lambda: calls.append(None))
    assert len(calls) == 1 + 0 + 1 + 1 + 3


def test_short_writes_give_the_same_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, at: pwrite(file, data[:7], at))
    assert write(path.with_name("other"), CONTENT).read_bytes() == path.read_bytes()


def test_every_flipped_bit_is_detected(path: Path) -> None:
    data = path.read_bytes()
    snapshot_of(data).verify(STATE)
    for position in range(len(data)):
        for bit in range(8):
            damaged = bytearray(data)
            damaged[position] ^= 1 << bit
            with pytest.raises(CheckpointError):
                snapshot_of(bytes(damaged)).verify()


def test_every_truncation_is_detected_on_opening(path: Path) -> None:
    data = path.read_bytes()
    for length in range(len(data)):
        with pytest.raises(CheckpointError, match="cannot be read"):
            snapshot_of(data[:length])


def test_truncation_after_opening_and_appended_bytes_are_detected(path: Path) -> None:
    with pytest.raises(CheckpointError, match="checksum"):
        snapshot_of(path.read_bytes() + b"\0").verify()
    file = Snapshot(os.open(path, os.O_RDONLY))
    os.truncate(path, file.nbytes - 1)
    with pytest.raises(CheckpointError, match="truncated"):
        file.verify()


@pytest.mark.parametrize(
    "entry",
    [
        {"dtype": "F32", "shape": [3], "data_offsets": [0, 8]},
        {"dtype": "F32", "shape": [2], "data_offsets": [-8, 0]},
        {"dtype": "F32", "shape": [-2], "data_offsets": [8, 0]},
        {"dtype": "F99", "shape": [2], "data_offsets": [0, 8]},
        {"dtype": "F99", "shape": [2], "data_offsets": [2, 0]},
        {"dtype": "F99", "shape": [0], "data_offsets": [0, 0]},
        {"dtype": "F32"},
        7,
    ],
)
def test_invalid_array_entry_is_rejected(entry: object) -> None:
    with pytest.raises(CheckpointError, match="cannot be read"):
        snapshot_of(encode_header({"weights": entry}) + bytes(16))


def test_another_state_and_another_model_are_rejected(path: Path) -> None:
    file = snapshot_of(path.read_bytes())
    with pytest.raises(CheckpointError, match=f"holds the state {STATE.hex()}"):
        file.verify(StateDigest(bytes(16)))
    file.require_array("wéights", "F32", (3, 4))
    for name, dtype, shape in (
        ("bias", "F32", ()),
        ("wéights", "F32", (12,)),
        ("steps", "F64", ()),
    ):
        with pytest.raises(CheckpointError, match=name):
            file.require_array(name, dtype, shape)


def test_file_of_an_older_version_is_converted(tmp_path: Path) -> None:
    old = snapshot_of(safetensors.numpy.save(ARRAYS, {"note": "a b"}))
    assert (old.has_checksum, old.state) == (False, NO_STATE)
    with pytest.raises(CheckpointError, match="checksum"):
        old.verify()
    path = write(tmp_path / "new", old.content())
    assert_has_the_arrays(path)
    assert path.read_bytes() == write(tmp_path / "direct", CONTENT).read_bytes()


def test_copy_under_another_digest_has_its_own_checksum(path: Path) -> None:
    other = StateDigest(b"x" * 16)
    content = snapshot_of(path.read_bytes()).content().with_metadata({"round": "7"})
    copy = snapshot_of(write(path.with_name("copy"), content, other).read_bytes())
    copy.verify(other)
    assert (copy.metadata["note"], copy.metadata["round"]) == ("a b", "7")


def test_descriptor_is_closed_with_the_last_reference(path: Path) -> None:
    descriptor = Snapshot(os.open(path, os.O_RDONLY)).descriptor
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)
