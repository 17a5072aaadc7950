"""Resuming from a checkpoint gives bit-identical results or an actionable error."""

import os
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import pytest
import xxhash
from threadpoolctl import threadpool_limits

from greedw_daemon.checkpoints.store import STATE, CheckpointStore, StoredCheckpoint
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.resumption import (
    ResumeRequest,
    choose_checkpoint,
    resume_warnings,
    resumed_spec,
)
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.compute.jobs.job import Job, StateBytes
from greedw_p2p.description.kinds import MNIST_2NN
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_job
from tests.daemon.snapshots import write_state
from tests.support.specs import changed_spec

from .checkpoint_victim import JOB, LAYOUT_HOOKS, checkpoint_at, snapshot_at

OTHER = JobId("job-2")


def open_store(state_dir: Path) -> CheckpointStore:
    return CheckpointStore(state_dir, **LAYOUT_HOOKS)


def write(store: CheckpointStore, index: int, job: JobId = JOB) -> Path:
    return store.write(checkpoint_at(index, job=job), snapshot_at(index))


# -- bit-identical results -------------------------------------------------------------------------


def new_state(job: Job) -> StateBytes:
    return aligned_floats(job.layout.state_bytes // 4).view(np.uint8)


def train(job: Job, spec: JobSpec, state: StateBytes, first: int, stop: int) -> StateBytes:
    """Return the state after a single node trains the rounds [first, stop)."""
    other = new_state(job)
    gradient = aligned_floats(job.layout.gradient.elements)
    for number in range(first, stop):
        start, end = spec.batch_range(number)
        partial = job.compute(
            state, number, start, end - start, gradient=gradient, ready=lambda _: None
        )
        gradient /= np.float32(partial.samples)
        job.apply(state, number, gradient, other)
        state, other = other, state
    return state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cut", "optimizer"),
    [
        (1, OptimizerKind.MOMENTUM),
        (10, OptimizerKind.MOMENTUM),
        (16, OptimizerKind.ADAM),
        (23, OptimizerKind.ADAMW),
        (16, OptimizerKind.SGD),
    ],
)
def test_resumed_job_is_bit_identical_to_an_uninterrupted_job(
    tmp_path: Path, cut: int, optimizer: OptimizerKind
) -> None:
    request = JobRequest(kind=MNIST_2NN, epochs=2, batch=500, seed=3, optimizer=optimizer)
    spec = request.spec(JobId("job-1"), open_data(MNIST_2NN, ""))
    with threadpool_limits(limits=1):
        job = open_job(spec)
        begin = new_state(job)
        job.initial_state(begin)
        half = train(job, spec, begin, 0, cut)
        whole = train(job, spec, half.copy(), cut, 32)
        store = CheckpointStore(tmp_path)
        write_state(store, real_checkpoint(spec, cut, half), half.data)

        stored = choose_checkpoint(CheckpointStore(tmp_path), ResumeRequest(job="job-1"))
        spec = resumed_spec(stored, ResumeRequest())
        assert (spec.first_round, spec.resumed_from, spec.rounds) == (cut, "job-1", 32)
        again = open_job(spec)
        state = new_state(again)
        state[...] = np.frombuffer(store.load(stored), np.uint8)
        assert state.tobytes() == half.tobytes()
        assert train(again, spec, state, spec.first_round, 32).tobytes() == whole.tobytes()


def real_checkpoint(spec: JobSpec, done: int, state: StateBytes) -> Checkpoint:
    checkpoint = checkpoint_at(done)
    job = msgspec.structs.replace(JobState.started(spec, StateDigest(b"")), next_round=done)
    entry = msgspec.structs.replace(checkpoint.entry, job=job)
    digest = StateDigest(xxhash.xxh3_128(state.data).digest())
    return msgspec.structs.replace(checkpoint, entry=entry, state=digest)


# -- checkpoint selection --------------------------------------------------------------------------


@pytest.mark.parametrize("clocks", [(1, 2, 3), (3, 2, 1)], ids=["on", "back"])
def test_job_is_selected_by_id_prefix_or_recency_regardless_of_the_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clocks: tuple[int, ...]
) -> None:
    store = open_store(tmp_path)
    written = ((5, JOB), (9, JobId("job-10")), (3, JobId("other")))
    for clock, (index, job) in zip(clocks, written, strict=True):
        monkeypatch.setattr("time.time", lambda now=clock: now)
        write(store, index, job)

    def chosen(job: str) -> int:
        return choose_checkpoint(store, ResumeRequest(job=job)).checkpoint.index

    assert [chosen(job) for job in ("job-1", "job-10", "oth", "")] == [5, 9, 3, 3]
    with pytest.raises(DaemonError, match="more than one") as caught:
        chosen("job")
    assert caught.value.exit_code == 2
    assert "job-1, job-10" in caught.value.hint


def test_damaged_checkpoint_is_skipped_and_a_job_without_an_intact_one_is_reported(
    tmp_path: Path,
) -> None:
    store = open_store(tmp_path)
    older, newer = write(store, 5), write(store, 6)
    os.truncate(newer / STATE, 100)
    damaged: dict[str, str] = {}
    for request in (ResumeRequest(job=JOB), ResumeRequest()):
        damaged.clear()
        assert choose_checkpoint(store, request, damaged).path == older
        assert list(damaged) == [str(newer)]
        assert str(newer) in damaged[str(newer)]
    os.truncate(older / STATE, 100)
    with pytest.raises(DaemonError, match=r"no checkpoint of the job job-1 .* can be read"):
        choose_checkpoint(store, ResumeRequest(job=JOB))


def test_missing_checkpoint_is_reported_with_the_searched_directory(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    for job, message in (("", "there is no checkpoint in"), ("job-9", "of a job 'job-9'")):
        with pytest.raises(DaemonError, match=message) as caught:
            choose_checkpoint(store, ResumeRequest(job=job))
        assert str(store.root) in str(caught.value)
        assert "another machine" in caught.value.hint


def test_explicit_directory_is_used_if_it_is_an_intact_checkpoint_of_the_job(
    tmp_path: Path,
) -> None:
    path = write(open_store(tmp_path / "elsewhere"), 7)
    store = open_store(tmp_path / "here")
    write(store, 9)
    request = ResumeRequest(checkpoint=str(path))
    assert choose_checkpoint(store, request).checkpoint.index == 7
    with pytest.raises(DaemonError, match="not of job-2") as caught:
        choose_checkpoint(store, ResumeRequest(job=OTHER, checkpoint=str(path)))
    assert caught.value.exit_code == 2
    os.truncate(path / STATE, 10)
    with pytest.raises(DaemonError, match="damaged"):
        choose_checkpoint(store, request)
    with pytest.raises(DaemonError, match="contains no checkpoint"):
        choose_checkpoint(store, ResumeRequest(checkpoint=str(tmp_path)))


# -- the resumed job -------------------------------------------------------------------------------


@pytest.fixture
def stored_at(tmp_path: Path) -> Callable[..., StoredCheckpoint]:
    """A factory of checkpoints for a job with ten epochs of ten rounds each."""

    def store(done: int, target_accuracy: float = 0.0, **changes: object) -> StoredCheckpoint:
        checkpoint = checkpoint_at(done)
        job = checkpoint.entry.job
        assert job is not None
        spec = msgspec.structs.replace(job.spec, target_accuracy=target_accuracy)
        job = msgspec.structs.replace(job, **({"spec": spec} | changes))
        entry = msgspec.structs.replace(checkpoint.entry, job=job)
        checkpoints = open_store(tmp_path)
        checkpoints.write(msgspec.structs.replace(checkpoint, entry=entry), snapshot_at(done))
        found = checkpoints.newest()
        assert found is not None
        return found

    return store


def test_resumed_job_differs_only_in_its_id_and_starting_point(
    stored_at: Callable[..., StoredCheckpoint],
) -> None:
    stored = stored_at(37)
    job = stored.checkpoint.entry.job
    assert job is not None
    spec = resumed_spec(stored, ResumeRequest())
    assert spec.id != JOB
    assert spec.id.startswith("mnist-2nn-")
    restored = msgspec.structs.replace(spec, id=JOB, first_round=0, resumed_from=None)
    assert restored == job.spec
    state = JobState.started(spec, StateDigest(b""))
    assert (state.next_round, state.phase) == (37, JobPhase.RUNNING)
    assert not state.evaluation_due


def test_resume_can_change_the_learning_rate_if_the_job_has_one(
    stored_at: Callable[..., StoredCheckpoint],
) -> None:
    spec = resumed_spec(stored_at(37), ResumeRequest(learning_rate=0.01))
    assert (spec.rule.learning_rate, spec.first_round) == (0.01, 37)
    job = stored_at(37).checkpoint.entry.job
    assert job is not None
    ranking = stored_at(38, spec=changed_spec(job.spec, kind="pagerank"))
    with pytest.raises(DaemonError, match="a pagerank job has no learning rate") as caught:
        resumed_spec(ranking, ResumeRequest(learning_rate=0.01))
    assert caught.value.exit_code == 2


def test_resume_warns_of_lost_rounds_and_damaged_checkpoints(
    stored_at: Callable[..., StoredCheckpoint],
) -> None:
    request = ResumeRequest()
    spec = resumed_spec(stored_at(37), request)
    assert resume_warnings(spec, request, {}, completed_rounds=37) == ()
    damage, behind = resume_warnings(spec, request, {"/x": "/x is damaged"}, completed_rounds=52)
    assert "/x is damaged" in damage
    assert (
        "had reached round 52, but the newest intact checkpoint on this machine is from round 37"
        in behind
    )
    assert "another machine may have a newer one: run greedw resume there" in behind


def test_job_resumed_at_the_end_of_an_epoch_evaluates_first(
    stored_at: Callable[..., StoredCheckpoint],
) -> None:
    spec = resumed_spec(stored_at(40), ResumeRequest())
    assert JobState.started(spec, StateDigest(b"")).evaluation_due


def test_job_resumed_before_its_final_evaluation_runs_only_that_evaluation(
    stored_at: Callable[..., StoredCheckpoint],
) -> None:
    spec = resumed_spec(stored_at(100, evaluated=90), ResumeRequest())
    state = JobState.started(spec, StateDigest(b""))
    assert state.evaluation_due
    assert state.after_evaluation(0.9).phase is JobPhase.FINISHED


def test_job_at_its_target_accuracy_resumes_only_with_explicit_epochs(
    stored_at: Callable[..., StoredCheckpoint],
) -> None:
    stored = stored_at(40, evaluated=40, accuracy=0.9, target_accuracy=0.9)
    with pytest.raises(DaemonError, match="target accuracy") as caught:
        resumed_spec(stored, ResumeRequest())
    assert "--epochs 10" in caught.value.hint
    spec = resumed_spec(stored, ResumeRequest(epochs=5))
    assert (spec.epochs, spec.target_accuracy) == (5, 0)
    before = stored_at(40, evaluated=30, accuracy=0.9, target_accuracy=0.9)
    assert resumed_spec(before, ResumeRequest()).target_accuracy == 0.9


@pytest.mark.parametrize(
    ("done", "evaluated", "epochs", "above"), [(100, 100, None, 10), (37, 30, 3, 4)]
)
def test_resuming_a_complete_job_explains_how_to_train_longer(
    stored_at: Callable[..., StoredCheckpoint],
    done: int,
    evaluated: int,
    epochs: int | None,
    above: int,
) -> None:
    stored = stored_at(done, evaluated=evaluated)
    with pytest.raises(DaemonError, match="nothing is left to do") as caught:
        resumed_spec(stored, ResumeRequest(epochs=epochs))
    assert caught.value.exit_code == 2
    assert f"above {above}" in caught.value.hint
    assert resumed_spec(stored, ResumeRequest(epochs=above + 1)).epochs == above + 1


@pytest.mark.parametrize("arguments", [{"epochs": 0}, {"epochs": "two"}, {"round": 3}, {"job": 5}])
def test_resume_request_with_an_invalid_value_is_a_usage_error(
    arguments: dict[str, object],
) -> None:
    with pytest.raises(DaemonError, match="resume") as caught:
        ResumeRequest.parse(arguments)
    assert caught.value.exit_code == 2
