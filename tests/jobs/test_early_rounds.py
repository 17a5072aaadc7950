"""Speculative rounds with a real worker: they start while the previous result arrives."""

from collections.abc import Iterator

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.events.spans import SpanKind, unpack
from greedw_daemon.worker import run_queue
from greedw_p2p.executor import attempt_executor
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.jobs.job import Job, StateBytes
from greedw_p2p.jobs.registry import open_job
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import InstallState
from greedw_p2p.node.events import AttemptFinished, StateApplied, StateInstalled

from .conftest import BATCH, HOLDER, Life, digest_of, living, run
from .test_hosted import entry


@pytest.fixture(autouse=True)
def _begins_early_whatever_it_gains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt_executor, "SPECULATION_US_MIN", 0)
    monkeypatch.setattr(run_queue, "CONTENTION_PERCENT", 10**9)


@pytest.fixture(scope="module")
def job(spec: JobSpec) -> Iterator[Job]:
    with threadpool_limits(1):
        yield open_job(spec)


def empty_state(job: Job) -> StateBytes:
    return aligned_floats(job.layout.state_bytes // 4).view(np.uint8)


@pytest.fixture(scope="module")
def state(job: Job) -> bytes:
    whole = empty_state(job)
    job.initial_state(whole)
    return whole.tobytes()


def after_round(job: Job, before: bytes, number: int) -> bytes:
    """Return the state after a round, computed without speculation on one node."""
    old, new = empty_state(job), empty_state(job)
    old[:] = np.frombuffer(before, np.uint8)
    gradient = aligned_floats(job.layout.gradient.elements)
    share = number, number * BATCH, BATCH
    job.compute(old, *share, gradient=gradient, ready=lambda _bucket: None)
    job.apply(old, number, gradient / np.float32(BATCH), new)
    return new.tobytes()


def early_work(life: Life) -> list[SpanKind]:
    """Return the worker's speculative spans since the last call."""
    recorder = life.around.data_plane.recorder
    found = [span.kind for span in unpack(recorder.take()).spans]
    recorder.start(100)
    return [
        doing
        for doing in found
        if doing in {SpanKind.COMPUTE_SPECULATIVE, SpanKind.COMPUTE_DISCARDED}
    ]


async def finish(life: Life, number: int) -> EntryId:
    """Compute a round on this node and apply its result without committing it."""
    life.begin(((0, BATCH),), round_number=number, first=number * BATCH)
    finished = await life.around.next(AttemptFinished)
    life.apply(entry(number + 1), finished.digest, number)
    return entry(number + 1)


async def commit(life: Life, entry_id: EntryId) -> None:
    await life.around.next(StateApplied)
    life.jobs.flip(entry_id)
    life.index += 1


def test_speculative_rounds_give_the_same_states_as_ordinary_rounds(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.around.data_plane.recorder.start(100)
            expected = state
            for number in range(5):
                await commit(life, await finish(life, number))
                expected = after_round(job, expected, number)
                assert life.state() == expected
            found = early_work(life)
            assert SpanKind.COMPUTE_SPECULATIVE in found
            assert SpanKind.COMPUTE_DISCARDED not in found

    run(test())


def test_skipped_round_does_not_affect_the_state(spec: JobSpec, job: Job, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.around.data_plane.recorder.start(100)
            life.begin(((0, BATCH),))
            await life.around.next(AttemptFinished)
            life.index += 1  # the committed entry applies no result
            await commit(life, await finish(life, 1))
            assert life.state() == after_round(job, state, 1)
            assert SpanKind.COMPUTE_DISCARDED in early_work(life)

    run(test())


def test_retried_round_reuses_the_computed_partial_sums(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),))
            first = await life.around.next(AttemptFinished)
            life.begin(((0, BATCH),), ballot=1)
            second = await life.around.next(AttemptFinished)
            assert second.digest == first.digest
            life.apply(entry(1), second.digest, 0)
            await commit(life, entry(1))
            assert life.state() == after_round(job, state, 0)

    run(test())


def test_evaluation_and_state_transfer_work_between_speculative_rounds(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            await commit(life, await finish(life, 0))
            life.begin(((0, BATCH),), kind=EntryKind.EVALUATION, round_number=1)
            await life.around.next(AttemptFinished)
            life.index += 1
            await commit(life, await finish(life, 1))
            expected = after_round(job, after_round(job, state, 0), 1)
            assert life.state() == expected
            life.begin(((0, BATCH),), round_number=2, first=2 * BATCH)
            await life.around.next(AttemptFinished)
            # The node has fallen behind and installs another node's state.
            other = after_round(job, expected, 7)
            digest = StateDigest(digest_of(other))
            life.around.contents[digest] = other
            life.jobs.install(InstallState(spec, digest, HOLDER))
            await life.around.next(StateInstalled)
            assert life.state() == other

    run(test())
