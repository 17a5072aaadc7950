"""Sequences of rounds with a real worker give the states of a plain loop."""

from collections.abc import Iterator

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import InstallState
from greedw_p2p.cluster.node.events import AttemptFinished, StateApplied, StateInstalled
from greedw_p2p.compute.jobs.job import Job, StateBytes
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import EntryId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_job
from tests.support.jobs.job_states import entry

from .conftest import BATCH, HOLDER, JobHarness, digest_of, loaded_job, run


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
    """Return the state after a round, computed on one node."""
    old, new = empty_state(job), empty_state(job)
    old[:] = np.frombuffer(before, np.uint8)
    gradient = aligned_floats(job.layout.gradient.elements)
    share = number, number * BATCH, BATCH
    job.compute(old, *share, gradient=gradient, ready=lambda _bucket: None)
    job.apply(old, number, gradient / np.float32(BATCH), new)
    return new.tobytes()


async def finish(harness: JobHarness, number: int) -> EntryId:
    """Compute a round on this node and accept its result without committing it."""
    harness.begin_attempt(((0, BATCH),), round_number=number, first=number * BATCH)
    finished = await harness.node.next(AttemptFinished)
    harness.apply(entry(number + 1), finished.digest, number)
    return entry(number + 1)


async def commit(harness: JobHarness, entry_id: EntryId) -> None:
    harness.jobs.commit_result(entry_id)
    await harness.node.next(StateApplied)
    harness.index += 1


@pytest.mark.slow
def test_consecutive_rounds_give_the_states_of_a_plain_loop(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            expected = state
            for number in range(5):
                await commit(harness, await finish(harness, number))
                expected = after_round(job, expected, number)
                assert harness.active_job.state == digest_of(expected)

    run(test())


@pytest.mark.slow
def test_skipped_round_does_not_affect_the_state(spec: JobSpec, job: Job, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),))
            await harness.node.next(AttemptFinished)
            harness.index += 1  # the committed entry applies no result
            await commit(harness, await finish(harness, 1))
            assert await harness.state() == after_round(job, state, 1)

    run(test())


def test_retried_round_reuses_the_computed_partial_sums(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),))
            first = await harness.node.next(AttemptFinished)
            harness.begin_attempt(((0, BATCH),), ballot=1)
            second = await harness.node.next(AttemptFinished)
            assert second.digest == first.digest
            harness.apply(entry(1), second.digest, 0)
            await commit(harness, entry(1))
            assert await harness.state() == after_round(job, state, 0)

    run(test())


def test_evaluation_and_state_transfer_work_between_rounds(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            await commit(harness, await finish(harness, 0))
            harness.begin_attempt(((0, BATCH),), kind=EntryKind.EVALUATION, round_number=1)
            await harness.node.next(AttemptFinished)
            harness.index += 1
            await commit(harness, await finish(harness, 1))
            expected = after_round(job, after_round(job, state, 0), 1)
            assert await harness.state() == expected
            harness.begin_attempt(((0, BATCH),), round_number=2, first=2 * BATCH)
            await harness.node.next(AttemptFinished)
            # The node has fallen behind and installs another node's state.
            other = after_round(job, expected, 7)
            digest = harness.node.offer(spec, other)
            harness.jobs.install(InstallState(spec, digest, HOLDER))
            await harness.node.next(StateInstalled)
            assert await harness.state() == other

    run(test())
