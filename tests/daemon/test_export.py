"""Exported models and ranks have the same values as their checkpoints."""

import json
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import safetensors
import safetensors.numpy
import xxhash

from greedw_daemon.checkpoints.export import export
from greedw_daemon.checkpoints.exported import read_export
from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.errors import CheckpointError, DataSetError
from greedw_p2p.ids import StateDigest
from greedw_p2p.kernels.pagerank import FIXED_ONE
from greedw_p2p.loading.registry import layout_of, state_arrays
from tests.daemon.snapshots import write_state
from tests.support.specs import changed_spec

from .checkpoint_victim import checkpoint_at

NAMES = ("w3", "b3", "w2", "b2", "w1", "b1")


@pytest.fixture
def stored(tmp_path: Path) -> tuple[StoredCheckpoint, bytearray]:
    """A checkpoint of an Adam job; each array is filled with its position in the state."""
    checkpoint = checkpoint_at(30)
    job = checkpoint.entry.job
    assert job is not None
    adam = OptimizerSettings(OptimizerKind.ADAM)
    job = msgspec.structs.replace(job, spec=changed_spec(job.spec, optimizer=adam))
    state = np.zeros(layout_of(job.spec).state_bytes, np.uint8)
    for number, array in enumerate(state_arrays(job.spec), start=1):
        state[array.offset : array.offset + array.nbytes].view(np.float32)[...] = number
    checkpoint = msgspec.structs.replace(
        checkpoint,
        entry=msgspec.structs.replace(checkpoint.entry, job=job),
        state=StateDigest(xxhash.xxh3_128(state.data).digest()),
    )
    store = CheckpointStore(tmp_path)
    found = store.read(write_state(store, checkpoint, state.data))
    return found, store.load(found)


def loaded(path: Path) -> dict[str, Any]:
    """Return the arrays of an export, without the metadata array of a .npz file."""
    if path.suffix == ".npz":
        with np.load(path) as file:
            arrays = dict(file)
        if "w1" in arrays:
            assert arrays.pop("about").dtype == np.uint8
        return arrays
    return safetensors.numpy.load_file(path)  # pyright: ignore[reportUnknownMemberType]


@pytest.mark.parametrize("name", ["model.safetensors", "model.npz"])
def test_export_contains_the_parameters_and_optimizer_state_only_on_request(
    stored: tuple[StoredCheckpoint, bytearray], tmp_path: Path, name: str
) -> None:
    output = tmp_path / name
    assert export(*stored, output, full_state=False) == NAMES
    arrays = loaded(output)
    assert sorted(arrays) == sorted(NAMES)
    assert arrays["w1"].shape == (784, 200)
    assert [set(arrays[key].flat) for key in NAMES] == [{1}, {2}, {3}, {4}, {5}, {6}]
    export(*stored, output, full_state=True)
    arrays = loaded(output)
    assert len(arrays) == 18
    assert set(arrays["second_moment.b1"].flat) == {18}
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith(".")] == []


@pytest.mark.parametrize("name", ["model.safetensors", "model.npz"])
def test_exports_of_the_same_state_are_byte_identical(
    stored: tuple[StoredCheckpoint, bytearray], tmp_path: Path, name: str
) -> None:
    contents: set[bytes] = set()
    for _ in range(5):
        export(*stored, tmp_path / name, full_state=False)
        contents.add((tmp_path / name).read_bytes())
    assert len(contents) == 1


@pytest.mark.parametrize("name", ["model.safetensors", "model.npz"])
def test_export_includes_labels_and_model_metadata(
    stored: tuple[StoredCheckpoint, bytearray], tmp_path: Path, name: str
) -> None:
    export(*stored, tmp_path / name, full_state=True, model_labels=ModelLabels(tuple("0123456789")))
    found = read_export(tmp_path / name)
    assert (found.kind, found.job, found.round) == ("mnist-2nn", "job-1", 30)
    assert found.model_labels == ModelLabels(tuple("0123456789"))
    assert len(found.arrays) == 18
    if name.endswith(".safetensors"):
        with safetensors.safe_open(tmp_path / name, "numpy") as file:
            about = json.loads(file.metadata()["about"])
        assert about["layers"] == [["w1", "b1"], ["w2", "b2"], ["w3", "b3"]]
        assert about["scale"] == 255


@pytest.mark.slow
def test_labels_too_large_for_the_header_do_not_prevent_a_checkpoint(
    stored: tuple[StoredCheckpoint, bytearray], tmp_path: Path
) -> None:
    labels = ModelLabels(("x" * 90_000_000,))
    with pytest.raises(CheckpointError, match=r"too large for a \.safetensors file"):
        export(*stored, tmp_path / "model.safetensors", full_state=False, model_labels=labels)


def test_export_of_an_older_version_is_recognized_by_its_arrays(tmp_path: Path) -> None:
    np.savez(tmp_path / "old.npz", **{name: np.zeros(1) for name in NAMES})
    found = read_export(tmp_path / "old.npz")
    assert (found.kind, found.job, found.round, found.model_labels) == (
        "mnist-2nn",
        None,
        None,
        None,
    )
    (tmp_path / "text.npz").write_text("no model")
    for name in ("text.npz", "nothing.npz"):
        with pytest.raises(DataSetError, match=name):
            read_export(tmp_path / name)


def test_unwritable_output_file_is_reported(
    stored: tuple[StoredCheckpoint, bytearray], tmp_path: Path
) -> None:
    with pytest.raises(CheckpointError, match=r"nowhere/model\.npz cannot be written"):
        export(*stored, tmp_path / "nowhere" / "model.npz", full_state=False)


def test_table_export_lists_ranks_in_descending_order_and_rejects_models(
    stored: tuple[StoredCheckpoint, bytearray], tmp_path: Path
) -> None:
    with pytest.raises(CheckpointError, match="only ranks can be exported as a table"):
        export(*stored, tmp_path / "model.tsv", full_state=False)
    checkpoint = checkpoint_at(7)
    job = checkpoint.entry.job
    assert job is not None
    spec = changed_spec(job.spec, kind="pagerank", payload_bytes=8 * 4, held_out=0)
    state = np.zeros(layout_of(spec).state_bytes // 8, np.int64)
    state[:4] = [FIXED_ONE // 4, FIXED_ONE // 8, FIXED_ONE // 2, FIXED_ONE // 8]
    state[8:12] = [0, 1, 3, 4]
    checkpoint = msgspec.structs.replace(
        checkpoint,
        entry=msgspec.structs.replace(
            checkpoint.entry, job=msgspec.structs.replace(job, spec=spec)
        ),
        state=StateDigest(xxhash.xxh3_128(state.data).digest()),
    )
    store = CheckpointStore(tmp_path)
    found = store.read(write_state(store, checkpoint, state.view(np.uint8).data))
    table = tmp_path / "ranks.tsv"
    export(found, store.load(found), table, full_state=False)
    assert table.read_text() == "node\trank\n3\t0.5\n0\t0.25\n1\t0.125\n4\t0.125\n"
    export(
        found, store.load(found), table, full_state=False, names=("zero", "one", "", "three", "4")
    )
    assert table.read_text().splitlines()[:2] == ["node\trank\tname", "3\t0.5\tthree"]
    notes: list[str] = []
    formulas, sheet = ("zero", "one", "@unused", "=1+1", "4"), tmp_path / "ranks.csv"
    export(found, store.load(found), sheet, full_state=False, names=formulas, notes=notes)
    assert (sheet.read_text().splitlines()[1], notes) == ('3,0.5,"\'=1+1"', [])
    export(found, store.load(found), table, full_state=False, names=formulas, notes=notes)
    assert table.read_text().splitlines()[1] == "3\t0.5\t=1+1"
    assert notes == [
        (
            f"a spreadsheet would run 1 of the names in {table} as a formula, such as '=1+1'; "
            "for spreadsheets, write a .csv file"
        )
    ]
    with pytest.raises(DataSetError, match="none for node 3"):
        export(found, store.load(found), table, full_state=False, names=("zero", "one"))
    assert loaded_ranks(found, store, tmp_path / "ranks.npz") == [
        [3, 0, 1, 4],
        [0.5, 0.25, 0.125, 0.125],
    ]


def loaded_ranks(stored: StoredCheckpoint, store: CheckpointStore, path: Path) -> list[list[Any]]:
    names = export(stored, store.load(stored), path, full_state=False)
    assert names == ("nodes", "ranks")
    arrays = loaded(path)
    return [arrays[name].tolist() for name in names]
