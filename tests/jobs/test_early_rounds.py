"""Rounds that a node begins while the result of the one before comes in, with a real worker."""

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
    """The state after a round that one node does alone, step by step."""
    old, new = empty_state(job), empty_state(job)
    old[:] = np.frombuffer(before, np.uint8)
    gradient = aligned_floats(job.layout.gradient.elements)
    share = number, number * BATCH, BATCH
    job.compute(old, *share, gradient=gradient, ready=lambda _bucket: None)
    job.apply(old, number, gradient / np.float32(BATCH), new)
    return new.tobytes()


def early_work(life: Life) -> list[SpanKind]:
    """What the worker did before it was asked to, since the last time."""
    recorder = life.around.data_plane.recorder
    found = [span.kind for span in unpack(recorder.take()).spans]
    recorder.start(100)
    return [
        doing
        for doing in found
        if doing in {SpanKind.COMPUTE_SPECULATIVE, SpanKind.COMPUTE_DISCARDED}
    ]


async def finish(life: Life, number: int) -> EntryId:
    """Compute a round alone, and have its result applied, but not committed."""
    life.begin(((0, BATCH),), round_number=number, first=number * BATCH)
    finished = await life.around.next(AttemptFinished)
    life.apply(entry(number + 1), finished.digest, number)
    return entry(number + 1)


async def commit(life: Life, entry_id: EntryId) -> None:
    await life.around.next(StateApplied)
    life.jobs.flip(entry_id)
    life.index += 1


def test_rounds_that_begin_early_lead_to_the_states_of_those_that_wait(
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


def test_a_round_that_is_passed_over_leaves_no_trace_in_the_state(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.around.data_plane.recorder.start(100)
            life.begin(((0, BATCH),))
            await life.around.next(AttemptFinished)
            life.index += 1  # the entry says that nothing is applied
            await commit(life, await finish(life, 1))
            assert life.state() == after_round(job, state, 1)
            assert SpanKind.COMPUTE_DISCARDED in early_work(life)

    run(test())


def test_a_round_is_tried_again_with_the_sums_that_are_there(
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


def test_an_evaluation_and_another_state_come_between_rounds_as_ever(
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
            # It fell behind meanwhile, and gets the state of another node.
            other = after_round(job, expected, 7)
            digest = StateDigest(digest_of(other))
            life.around.contents[digest] = other
            life.jobs.install(InstallState(spec, digest, HOLDER))
            await life.around.next(StateInstalled)
            assert life.state() == other

    run(test())
