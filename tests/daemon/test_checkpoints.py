import errno
import hashlib
import itertools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import safetensors.numpy
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from greedw_daemon.checkpoints import files
from greedw_daemon.checkpoints.arrays import (
    flat_state_digest,
    named_arrays,
    read_flat_state,
    save_safetensors,
)
from greedw_daemon.checkpoints.files import DiskStep, no_hook
from greedw_daemon.checkpoints.store import MANIFEST, NO_JOB, NO_LINEAGE, STATE, CheckpointStore
from greedw_daemon.worker import snapshot_files
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.compute.jobs.job import StateArray
from greedw_p2p.compute.snapshot import Snapshot, SnapshotArray, SnapshotContent
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import JobId, LineageId, StateDigest
from greedw_p2p.loading.registry import layout_of, state_arrays
from tests.daemon.snapshots import file_bytes, snapshot_of
from tests.support.specs import changed_spec

from .checkpoint_victim import (
    ARRAYS,
    JOB,
    LAYOUT_HOOKS,
    LINEAGE,
    WRITE_BYTES,
    checkpoint_at,
    snapshot_at,
    state_bytes,
)

OnStep = Callable[[DiskStep, Path], None]
Arrays = tuple[StateArray, ...]

OLD_FIELDS = 15
"""Number of JobSpec fields up to protocol version 3."""


def open_store(state_dir: Path, on_step: OnStep = no_hook) -> CheckpointStore:
    return CheckpointStore(state_dir, **LAYOUT_HOOKS, on_step=on_step, write_bytes=WRITE_BYTES)


def write(store: CheckpointStore, index: int, *, keep: int = 3, **changes: Any) -> Path:
    checkpoint = checkpoint_at(index, **changes)
    return store.write(checkpoint, snapshot_at(index) if checkpoint.state else None, keep)


def newest_index(store: CheckpointStore, **which: Any) -> int | None:
    found = store.newest(**which)
    if found is None:
        return None
    assert store.load(found) == state_bytes(found.checkpoint.index)
    return found.checkpoint.index


# -- contents --------------------------------------------------------------------------------------


def test_checkpoint_round_trips_its_state_and_record(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    path = write(store, 7)
    stored = open_store(tmp_path).newest(job=JOB)
    assert stored is not None
    assert (stored.path, stored.checkpoint) == (path, checkpoint_at(7))
    assert store.load(stored) == state_bytes(7)
    assert file_bytes(store.open_state(checkpoint_at(7).state)) == file_bytes(snapshot_at(7))
    assert store.open_state(StateDigest(b"other")) is None


def test_state_file_is_readable_by_the_safetensors_library(tmp_path: Path) -> None:
    path = write(open_store(tmp_path), 7)
    arrays = safetensors.numpy.load_file(path / STATE)  # pyright: ignore[reportUnknownMemberType]
    assert sorted(arrays) == ["velocity.weights", "weights"]
    assert arrays["weights"].shape == (30, 8)
    assert arrays["weights"].dtype == np.float32
    offset = ARRAYS[0].offset
    assert arrays["weights"].tobytes() == state_bytes(7)[offset : offset + 960]


def test_manifest_describes_the_checkpoint_in_readable_form(tmp_path: Path) -> None:
    path = write(open_store(tmp_path), 25)
    manifest = json.loads((path / MANIFEST).read_text())
    job = manifest["job"]
    assert (job["id"], job["round"], job["rounds"], job["epoch"]) == ("job-1", 25, 100, 2)
    assert (job["seed"], job["batch"], job["learning_rate"]) == (1, 10, 0.1)
    assert [member["name"] for member in manifest["config"]] == ["a"]
    assert manifest["state"]["state_xxh3_128"] == checkpoint_at(25).state.hex()
    assert (manifest["lineage"], manifest["entry"]) == (LINEAGE, 25)


def with_spec(checkpoint: Checkpoint, **changes: object) -> Checkpoint:
    job = checkpoint.entry.job
    assert job is not None
    job = msgspec.structs.replace(job, spec=changed_spec(job.spec, **changes))
    entry = msgspec.structs.replace(checkpoint.entry, job=job)
    return msgspec.structs.replace(checkpoint, entry=entry)


def test_manifest_records_a_non_default_optimizer(tmp_path: Path) -> None:
    adam = OptimizerSettings(OptimizerKind.ADAM, weight_decay=0.25)
    path = open_store(tmp_path).write(with_spec(checkpoint_at(1), optimizer=adam), snapshot_at(1))
    options = json.loads((path / MANIFEST).read_text())["job"]["options"]
    assert options["optimizer"]["kind"] == "adam"
    assert options["optimizer"]["weight_decay"] == 0.25
    assert open_store(tmp_path).read(path).checkpoint.entry.job is not None


def test_manifest_records_exact_reduction(tmp_path: Path) -> None:
    exact = with_spec(checkpoint_at(1), reduction=Reduction.EXACT, micro_batch_size=16)
    path = open_store(tmp_path).write(exact, snapshot_at(1))
    options = json.loads((path / MANIFEST).read_text())["job"]["options"]
    assert options == {"reduction": {"kind": "exact", "micro_batch": 16}}


def test_checkpoint_without_the_newer_job_spec_fields_is_readable(tmp_path: Path) -> None:
    path = write(open_store(tmp_path), 7)
    manifest = json.loads((path / MANIFEST).read_text())
    # The old record nests entry, job and spec; the spec's last field is ``payload_bytes``.
    fields = msgspec.msgpack.decode(bytes.fromhex(manifest["record"]), type=list[Any])
    spec = checkpoint_at(7).entry.job.spec
    rest = [spec.rule.learning_rate, spec.rule.momentum, spec.seed, 0, None, "auto", 0]
    fields[0][10][0][8:] = rest
    assert len(fields[0][10][0]) == OLD_FIELDS
    record = msgspec.msgpack.encode(fields)
    old = manifest | {"record": record.hex(), "entry_id": "0123" * 8, "sha256": ""}
    assert "options" not in old["job"]
    old["sha256"] = hashlib.sha256(msgspec.json.encode(old)).hexdigest()
    (path / MANIFEST).write_bytes(msgspec.json.encode(old))
    stored = open_store(tmp_path).newest(job=JOB)
    assert stored is not None
    assert stored.checkpoint == checkpoint_at(7)
    assert open_store(tmp_path).load(stored) == state_bytes(7)


def test_checkpoint_files_are_accessible_only_to_the_owner(tmp_path: Path) -> None:
    path = write(open_store(tmp_path), 1)
    assert [oct(p.stat().st_mode & 0o777) for p in (path, path / STATE, path / MANIFEST)] == [
        "0o700",
        "0o600",
        "0o600",
    ]


def test_arrays_of_a_real_job_cover_its_state_except_for_zero_padding() -> None:
    checkpoint = checkpoint_at(1)
    assert checkpoint.entry.job is not None
    spec = checkpoint.entry.job.spec
    layout, arrays = layout_of(spec), state_arrays(spec)
    assert sum(array.nbytes for array in arrays) == 2 * 199_210 * 4
    state = np.zeros(layout.state_bytes, np.uint8)
    for array in arrays:
        state[array.offset : array.offset + array.nbytes] = 1 + array.offset % 7
    snapshot = snapshot_of(spec, state.data)
    older = save_safetensors(named_arrays(state.data, arrays), {"of": "\u00e9t\u00e9"})
    assert older == safetensors.numpy.save(
        named_arrays(state.data, arrays), {"of": "\u00e9t\u00e9"}
    )

    def opened(data: bytes) -> Snapshot:
        file = snapshot_files.SnapshotFile(None, len(data))
        file.append(memoryview(data), 0)
        return file.finish()

    for data in (file_bytes(snapshot), older):
        for damaged in (
            b"",
            data[:20],
            data[:-1],
            b"\xff" * 8 + data[8:],
            data.replace(b"F", b"I"),
        ):
            with pytest.raises(CheckpointError):
                read_flat_state(opened(damaged), arrays, layout.state_bytes)
        assert read_flat_state(opened(data), arrays, layout.state_bytes) == state.tobytes()
        assert flat_state_digest(opened(data), arrays, layout.state_bytes) == snapshot.state


def test_programs_state_is_loaded_without_its_own_optimizer_and_with_absent_vectors_as_zeros(
    tmp_path: Path,
) -> None:
    checkpoint = with_spec(checkpoint_at(1), kind="program", payload_bytes=64)
    arrays = [
        SnapshotArray(name, "F32", (16,), lambda: [memoryview(b"\1" * 64)])
        for name in ("parameters", "optimizer.0.state.exp_avg")
    ]
    store = CheckpointStore(tmp_path)
    snapshot = snapshot_files.store_snapshot(None, SnapshotContent(arrays), checkpoint.state)
    assert store.load(store.read(store.write(checkpoint, snapshot))) == b"\1" * 64 + bytes(64)


def test_large_snapshot_is_hard_linked_if_it_is_on_disk_and_otherwise_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (files, snapshot_files):
        monkeypatch.setattr(module, "SNAPSHOT_IN_MEMORY_BYTES_MAX", 1000)
    store, in_memory = open_store(tmp_path), snapshot_at(1)
    on_disk = snapshot_files.store_snapshot(tmp_path, in_memory.content(), in_memory.state)
    for job, snapshot, is_linked in (("a", on_disk, True), ("b", in_memory, False)):
        path = store.write(checkpoint_at(1, job=JobId(job)), snapshot)
        assert os.path.samestat((path / STATE).stat(), os.fstat(snapshot.descriptor)) == is_linked
        assert (path / STATE).stat().st_mode & 0o777 == 0o600
        assert store.load(store.read(path)) == state_bytes(1)
    shutil.rmtree(store.root)  # a deleted file cannot be linked again
    assert store.load(store.read(store.write(checkpoint_at(1), on_disk))) == state_bytes(1)


def test_damaged_snapshot_does_not_replace_a_checkpoint(tmp_path: Path) -> None:
    store, snapshot = open_store(tmp_path), snapshot_at(2)
    write(store, 1)
    os.pwrite(snapshot.descriptor, b"?", snapshot.nbytes - 1)
    with pytest.raises(CheckpointError, match="the state to be written is damaged"):
        store.write(checkpoint_at(2), snapshot, keep=1)
    assert newest_index(store) == 1


def test_state_that_does_not_match_the_digest_is_not_written(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    with pytest.raises(CheckpointError, match="does not match the checkpoint's digest"):
        store.write(checkpoint_at(1), snapshot_at(2))
    assert newest_index(store) is None


def test_node_without_a_job_has_a_checkpoint_without_a_state(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    path = write(store, 9, job=None)
    assert path.parent.name == NO_JOB
    found = store.newest(lineage=LINEAGE)
    assert found is not None
    assert (found.checkpoint, len(store.load(found))) == (checkpoint_at(9, job=None), 0)
    assert store.jobs() == ()


# -- ordering of checkpoints -----------------------------------------------------------------------


def test_newest_checkpoint_is_the_last_written_regardless_of_entry_index(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    other = LineageId("b" * 32)
    for index, lineage in ((5, LINEAGE), (9, LINEAGE), (7, other)):
        write(store, index, lineage=lineage)
    write(store, 20, job=JobId("job-2"))
    assert newest_index(store, job=JOB) == 7
    assert newest_index(store, lineage=LINEAGE) == 20
    assert newest_index(store, lineage=other) == 7
    assert newest_index(store, lineage=LineageId("c" * 32)) is None
    assert newest_index(store, job=JobId("job-3")) is None
    assert store.jobs() == (JOB, JobId("job-2"))


def test_only_the_newest_checkpoints_of_each_job_are_kept(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    for index in range(1, 7):
        write(store, index, keep=2)
        write(store, index, keep=3, job=JobId("job-2"))
    kept = sorted((s.checkpoint.index for s in store.list_checkpoints(JOB)), reverse=True)
    assert kept == [6, 5]
    assert len(list(store.list_checkpoints(JobId("job-2")))) == 3


def test_setting_the_clock_back_does_not_change_checkpoint_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(tmp_path)
    for index, clock in ((1, 1e9), (2, 5e8), (3, 1e8)):
        monkeypatch.setattr("time.time", lambda now=clock: now)
        write(store, index, keep=2)
    assert [s.checkpoint.index for s in store.list_checkpoints(JOB)] == [3, 2]
    monkeypatch.setattr("time.time", lambda: 1e7)
    write(store, 4, job=JobId("job-2"))
    assert [s.checkpoint.index for s in store.list_checkpoints()] == [4, 3, 2]
    write(store, 5)
    assert [s.checkpoint.index for s in store.list_checkpoints()] == [5, 3, 2, 4]


def test_jobs_of_the_first_release_are_older_than_later_ones_and_ordered_by_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first release numbered each job's checkpoints from 1."""
    store = open_store(tmp_path)
    with monkeypatch.context() as first_release:
        for index, job, number, clock in ((1, "a", 50, 1e9), (2, "b", 1, 2e9), (3, "c", 9, 5e8)):
            first_release.setattr(CheckpointStore, "_next_number", lambda _, n=number: n)
            first_release.setattr("time.time", lambda now=clock: now)
            write(store, index, job=JobId(job))
    monkeypatch.setattr("time.time", lambda: 1e7)
    write(store, 4, job=JobId("d"))
    assert [s.checkpoint.index for s in store.list_checkpoints()] == [4, 2, 1, 3]
    write(store, 5, job=JobId("c"))
    assert [s.checkpoint.index for s in store.list_checkpoints()] == [5, 3, 4, 2, 1]


def test_existing_checkpoint_is_not_written_again(tmp_path: Path) -> None:
    write(open_store(tmp_path), 4)
    steps: list[DiskStep] = []
    write(open_store(tmp_path, lambda step, _path: steps.append(step)), 4)
    assert steps == []


# -- order of disk steps ---------------------------------------------------------------------------


def test_files_are_synced_before_the_rename_and_old_checkpoints_are_removed_last(
    tmp_path: Path,
) -> None:
    write(open_store(tmp_path), 1)
    steps: list[tuple[DiskStep, str]] = []
    target = write(open_store(tmp_path, lambda s, p: steps.append((s, p.name))), 2, keep=1)
    renamed = steps.index((DiskStep.RENAME, target.name))
    last_write = max(n for n, (step, _) in enumerate(steps) if step is DiskStep.WRITE)
    for name in (STATE, MANIFEST, f".new-{target.name}"):
        assert steps.index((DiskStep.SYNC, name)) < renamed
    assert last_write < renamed
    assert steps[renamed + 1] == (DiskStep.SYNC_PARENT, JOB)
    removals = [n for n, (step, _) in enumerate(steps) if step is DiskStep.REMOVE]
    assert len(removals) == 2
    assert min(removals) > renamed + 1


@pytest.mark.slow
def test_intact_checkpoint_is_loaded_after_a_kill_at_any_write_step(
    tmp_path: Path,
) -> None:
    sample = tmp_path / "sample"
    write(open_store(sample), 1)
    died_at: list[str] = []
    with subprocess.Popen(
        [sys.executable, "-m", "tests.daemon.checkpoint_victim"],
        cwd=Path(__file__).parents[2],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        for step in itertools.count():
            state_dir = tmp_path / str(step)
            shutil.copytree(sample, state_dir)
            process.stdin.write(f"{state_dir} {step}\n")
            process.stdin.flush()
            died_at.append(process.stdout.readline().strip())
            store = open_store(state_dir)
            store.clean()
            published = DiskStep.RENAME.value in died_at[:-1]
            assert newest_index(store, job=JOB) == (2 if published else 1), died_at
            hidden = [p.name for p in (store.root / JOB).iterdir() if p.name.startswith(".")]
            assert hidden == []
            write(store, 3)
            assert newest_index(store, job=JOB) == 3
            if died_at[-1] == "done":
                break
        process.stdin.close()
    assert set(died_at) == {*(step.value for step in DiskStep), "done"}
    assert died_at.count("write") > 6


# -- disk failures ---------------------------------------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("code", "advice"),
    [
        (errno.ENOSPC, "free up space"),
        (errno.EDQUOT, "free up space"),
        (errno.EIO, "disk"),
        (errno.EROFS, "read-only"),
        (errno.EACCES, "permissions"),
    ],
)
def test_disk_error_at_any_step_is_reported_with_advice_and_damages_no_checkpoint(
    tmp_path: Path, code: int, advice: str
) -> None:
    write(open_store(tmp_path), 1)
    steps: list[DiskStep] = []
    write(open_store(tmp_path / "whole", lambda step, _path: steps.append(step)), 2)
    for failing in range(len(steps)):
        numbers = itertools.count()

        def fail(_step: DiskStep, path: Path, at: int = failing, numbers: Any = numbers) -> None:
            if next(numbers) == at:
                raise OSError(code, os.strerror(code), str(path))

        with pytest.raises(CheckpointError, match=os.strerror(code)) as caught:
            write(open_store(tmp_path, fail), 2, keep=1)
        assert advice in caught.value.hint
        store = open_store(tmp_path)
        assert newest_index(store) in {1, 2}
        assert store.clean() == ()
        shutil.rmtree(tmp_path / "checkpoints")
        write(store, 1)


def test_failure_to_remove_old_checkpoints_is_reported_and_keeps_the_new_one(
    tmp_path: Path,
) -> None:
    write(open_store(tmp_path), 1)

    def fail(step: DiskStep, _path: Path) -> None:
        if step is DiskStep.REMOVE:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    with pytest.raises(CheckpointError, match="older checkpoints"):
        write(open_store(tmp_path, fail), 2, keep=1)
    assert newest_index(open_store(tmp_path)) == 2


def _truncate(file: Path) -> None:
    os.truncate(file, file.stat().st_size // 2)


def _empty(file: Path) -> None:
    os.truncate(file, 0)


def _lengthen(file: Path) -> None:
    with file.open("ab") as opened:
        opened.write(b"\0" * 512)


def _zero_the_end(file: Path) -> None:
    size = file.stat().st_size
    os.truncate(file, size - 512)
    os.truncate(file, size)


def _replace_by_a_directory(file: Path) -> None:
    file.unlink()
    file.mkdir()


@pytest.mark.parametrize("name", [STATE, MANIFEST])
@pytest.mark.parametrize(
    "damage",
    [_truncate, _empty, _lengthen, _zero_the_end, Path.unlink, _replace_by_a_directory],
    ids=lambda damage: damage.__name__,
)
def test_damaged_checkpoint_is_reported_and_the_previous_one_is_loaded(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    name: str,
    damage: Callable[[Path], None],
) -> None:
    store = open_store(tmp_path)
    write(store, 1)
    path = write(store, 2)
    damage(path / name)
    assert newest_index(store, job=JOB) == 1
    assert newest_index(store, lineage=LINEAGE) == 1
    assert store.open_state(checkpoint_at(2).state) is None
    assert str(path) in "".join(capsys.readouterr())
    with pytest.raises(CheckpointError):
        store.read(path)
    write(store, 2)
    assert newest_index(store, job=JOB) == 2


@pytest.mark.slow
@settings(max_examples=150, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_no_flipped_bit_is_loaded(
    tmp_path: Path, data: st.DataObject, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.rmtree(tmp_path / "checkpoints", ignore_errors=True)
    store = open_store(tmp_path)
    write(store, 1)
    file = write(store, 2) / data.draw(st.sampled_from([STATE, MANIFEST]))
    content = bytearray(file.read_bytes())
    place = data.draw(st.integers(0, len(content) - 1))
    content[place] ^= 1 << data.draw(st.integers(0, 7))
    file.write_bytes(content)
    found = store.newest(job=JOB)
    assert found is not None
    # A flip in an insignificant character of the manifest leaves the checkpoint valid.
    assert found.checkpoint in (checkpoint_at(1), checkpoint_at(2))
    assert store.load(found) == state_bytes(found.checkpoint.index)
    capsys.readouterr()


def test_damaged_checkpoints_are_removed_once_an_intact_one_exists(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    for index in (1, 2):
        _truncate(write(store, index) / MANIFEST)
    assert newest_index(store) is None
    path = write(store, 3)
    assert list(path.parent.iterdir()) == [path]


def test_checkpoint_with_an_unknown_schema_is_reported(tmp_path: Path) -> None:
    path = write(open_store(tmp_path), 1)
    manifest = json.loads((path / MANIFEST).read_text())
    (path / MANIFEST).write_text(json.dumps(manifest | {"schema": 9}))
    with pytest.raises(CheckpointError, match="schema is 9"):
        open_store(tmp_path).read(path)


def test_checkpoint_with_mismatched_arrays_is_rejected(tmp_path: Path) -> None:
    path = write(open_store(tmp_path), 1)
    others: tuple[Arrays, ...] = (
        ARRAYS[:1],
        (StateArray("weights", (8, 30), 64), ARRAYS[1]),
    )
    for arrays in others:

        def arrays_of(
            _: JobSpec, arrays: tuple[StateArray, ...] = arrays
        ) -> tuple[StateArray, ...]:
            return arrays

        with pytest.raises(CheckpointError, match="array"):
            CheckpointStore(tmp_path, arrays_of=arrays_of).read(path)


def test_state_directory_without_checkpoints_has_none(tmp_path: Path) -> None:
    store = open_store(tmp_path / "nothing")
    assert (store.clean(), store.newest(), store.jobs()) == ((), None, ())
    with pytest.raises(CheckpointError, match="no checkpoint"):
        store.read(tmp_path)


# -- provisional results ---------------------------------------------------------------------------


def ended_at(index: int, phase: JobPhase, lineage: LineageId = LINEAGE) -> Checkpoint:
    checkpoint = checkpoint_at(index, lineage=lineage)
    assert checkpoint.entry.job is not None
    entry = msgspec.structs.replace(checkpoint.entry, job=checkpoint.entry.job.ended(phase, ""))
    return msgspec.structs.replace(checkpoint, entry=entry)


def write_provisional(store: CheckpointStore, index: int) -> None:
    checkpoint = ended_at(index, JobPhase.FINISHED, NO_LINEAGE)
    store.write_provisional(checkpoint, snapshot_at(index))


def test_provisional_result_is_the_newest_of_its_job_but_belongs_to_no_lineage(
    tmp_path: Path,
) -> None:
    store = open_store(tmp_path)
    write(store, 7, keep=1)
    write_provisional(store, 99)
    assert (newest_index(store), newest_index(store, lineage=LINEAGE)) == (99, 7)
    write(store, 8, keep=1)
    store.write(ended_at(9, JobPhase.STOPPED), snapshot_at(9), 1)
    assert [stored.checkpoint.index for stored in store.list_checkpoints()] == [99, 9]
    store.drop_provisional(JOB)
    assert [stored.checkpoint.index for stored in store.list_checkpoints()] == [9]


@pytest.mark.parametrize("comes_first", [True, False])
def test_final_checkpoint_replaces_the_provisional_result(
    tmp_path: Path, comes_first: bool
) -> None:
    store = open_store(tmp_path)
    if comes_first:
        write_provisional(store, 99)
    store.write(ended_at(9, JobPhase.FINISHED), snapshot_at(9))
    if not comes_first:
        write_provisional(store, 99)
    assert [stored.checkpoint.index for stored in store.list_checkpoints()] == [9]
