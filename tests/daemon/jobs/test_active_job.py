"""Shares, results and rounds of a job with a real worker and a real data plane."""

import os
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.attempts import contributions_of
from greedw_p2p.cluster.executor.events import AddOwnMetrics
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import FetchResult, LoadJob
from greedw_p2p.cluster.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
)
from greedw_p2p.compute.jobs.job import Job
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import ContentDigest, EntryIndex, StateDigest
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_job
from greedw_p2p.reduction.content import content_digest
from greedw_p2p.reduction.parts import Contribution, MetricSums
from tests.daemon.snapshots import filled_state, flat_state
from tests.support.jobs.job_states import entry

from .conftest import BATCH, HOLDER, ME, digest_of, loaded_job, run


@pytest.fixture(scope="module")
def job(spec: JobSpec) -> Iterator[Job]:
    with threadpool_limits(1):  # a multithreaded BLAS sums in a different order
        yield open_job(spec)


@pytest.fixture(scope="module")
def state(job: Job) -> bytes:
    whole = aligned_floats(job.layout.state_bytes // 4).view(np.uint8)
    job.initial_state(whole)
    return whole.tobytes()


def gradient(job: Job, state: bytes, start: int, count: int, round_number: int = 0) -> Any:
    whole = aligned_floats(len(state) // 4).view(np.uint8)
    whole[:] = np.frombuffer(state, np.uint8)
    found = aligned_floats(job.layout.gradient.elements)
    job.compute(whole, round_number, start, count, gradient=found, ready=lambda _: None)
    return found


def test_single_node_round_gives_the_mean_gradient_and_its_state_is_served(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            result, after = await harness.round(entry(1))
            assert (harness.result(result) == gradient(job, state, 0, BATCH) / BATCH).all()
            assert digest_of(await harness.state()) == after
            assert flat_state(spec, harness.jobs.content(after)) == await harness.state()

    run(test())


def test_reassigned_samples_are_computed_separately_and_added(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, 30), (50, 4)), alone=False)
            await harness.until_answered()
            harness.begin_attempt(((0, 30), (30, 20), (50, 4), (54, 10)), ballot=1)
            finished = await harness.node.next(AttemptFinished)
            sample_counts = [
                part.metric_sums.samples
                for part in harness.active_job._executor._attempts._share.replies
            ]
            assert sample_counts == [34, 30]
            expected = gradient(job, state, 0, 30)
            for run_ in ((50, 4), (30, 20), (54, 10)):
                expected += gradient(job, state, *run_)
            assert harness.result(finished.digest).tobytes() == (expected / BATCH).tobytes()
            runs = ((0, 30), (30, 20), (50, 4), (54, 10))
            assert finished.contributions == tuple(Contribution(ME, *run_) for run_ in runs)
            assert finished.outcome.samples == BATCH
            assert finished.reports[0].units == BATCH

    run(test())


def test_the_same_share_is_not_computed_again(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),), alone=False)
            await harness.until_answered()
            harness.own_sum[:] = 2.0
            harness.begin_attempt(((0, 10), (10, BATCH - 10)), ballot=1)
            finished = await harness.node.next(AttemptFinished)
            assert (harness.result(finished.digest) == np.float32(2.0) / BATCH).all()

    run(test())


def test_a_node_without_samples_contributes_an_empty_run(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.own_sum[:] = 1.0
            harness.begin_attempt((), alone=False)
            await harness.until_answered()
            assert not harness.own_sum.any()
            attempts = harness.active_job._executor._attempts
            message = AddOwnMetrics(
                attempts._running.attempt, attempts._running.runs, attempts._share.metrics
            )
            assert contributions_of(ME, message) == (Contribution(ME, 0, 0),)

    run(test())


def test_evaluation_scores_several_runs_and_keeps_the_last_result(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            result, _ = await harness.round(entry(1))
            harness.begin_attempt(((0, 40), (40, 24)), kind=EntryKind.EVALUATION)
            finished = await harness.node.next(AttemptFinished)
            assert finished.digest == b""
            assert finished.outcome.samples == BATCH
            assert harness.jobs.content(result) is not None

    run(test())


# -- results -------------------------------------------------------------------------------------


def test_only_recent_results_are_served_by_digest(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            kept: dict[ContentDigest, bytes] = {}
            for number in range(1, 11):
                digest, _ = await harness.round(entry(number))
                kept[digest] = harness.result(digest).tobytes()
            harness.begin_attempt(((0, BATCH),), alone=False, round_number=10)
            served = [harness.jobs.content(digest) for digest in kept]
            assert [content is not None for content in served] == [False] * 3 + [True] * 7
            for content, bytes_ in zip(served[3:], list(kept.values())[3:], strict=True):
                assert content is not None
                assert bytes(content) == bytes_

    run(test())


def fetch_request_for(content: bytes, *, index: int = 1) -> FetchResult:
    digest = content_digest(memoryview(content))
    return FetchResult(EntryIndex(index), digest, HOLDER)


def test_a_result_is_fetched_checked_and_applied(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            content = filled_state(spec, 1)[: harness.memory.layout.gradient.nbytes]
            request = fetch_request_for(content)
            harness.node.contents[request.digest] = content
            harness.jobs.fetch_result(request)
            finished = await harness.node.next(ResultFetched)
            assert (finished.digest, finished.index) == (request.digest, request.index)
            harness.apply(entry(1), request.digest)
            harness.jobs.commit_result(entry(1))
            applied = await harness.node.next(StateApplied)
            assert digest_of(await harness.state()) == applied.state
            fetches = len(harness.node.fetches)
            harness.jobs.fetch_result(request)
            assert (await harness.node.next(ResultFetched)).digest == request.digest
            assert len(harness.node.fetches) == fetches, "the result must not be fetched twice"

    run(test())


@pytest.mark.slow_variants
@pytest.mark.parametrize("served", [None, b"other"])
def test_missing_or_corrupt_result_is_reported_and_not_served(
    spec: JobSpec, state: bytes, served: bytes | None
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            nbytes = harness.memory.layout.gradient.nbytes
            request = fetch_request_for(bytes(nbytes))
            if served is not None:
                harness.node.contents[request.digest] = b"\1" * nbytes
            harness.jobs.fetch_result(request)
            message = await harness.node.next(ResultNotFetched)
            assert (message.holder, message.digest) == (HOLDER, request.digest)
            assert ("digest" if served else "does not have it") in message.reason
            assert harness.jobs.content(request.digest) is None

    run(test())


def test_a_later_fetch_replaces_one_that_hangs(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            nbytes = harness.memory.layout.gradient.nbytes
            contents = [bytes([number]) * nbytes for number in range(8)]
            harness.node.fetch_allowed.clear()
            for number, content in enumerate(contents):
                request = fetch_request_for(content, index=number)
                harness.node.contents[request.digest] = content
                harness.jobs.fetch_result(request)
                harness.begin_attempt(((0, BATCH),), ballot=number, alone=False)
            harness.node.fetch_allowed.set()
            fetched = await harness.node.next(ResultFetched)
            assert fetched.digest == content_digest(memoryview(contents[-1]))
            assert [
                harness.jobs.content(fetch_request_for(content).digest) for content in contents[:-1]
            ] == [None] * 7

    run(test())


def test_outcome_of_a_share_equals_the_tally_of_its_samples(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            harness.begin_attempt(((0, BATCH),))
            outcome = (await harness.node.next(AttemptFinished)).outcome
            whole = aligned_floats(len(state) // 4).view(np.uint8)
            whole[:] = np.frombuffer(state, np.uint8)
            scratch = aligned_floats(job.layout.gradient.elements)
            partial = job.compute(whole, 0, 0, BATCH, gradient=scratch, ready=lambda _: None)
            assert MetricSums(outcome.samples, outcome.loss_sum, outcome.correct) == partial

    run(test())


def test_job_reloaded_while_its_worker_stops_is_loaded_once_that_worker_has_exited(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            before = harness.pid
            harness.jobs.unload(spec.id)
            harness.jobs.load(LoadJob(spec, StateDigest(digest_of(state)), HOLDER))
            await harness.node.next(JobLoaded)
            assert harness.pid != before
            assert await harness.state() == state
            harness.jobs.unload(spec.id)
            harness.jobs.load(LoadJob(spec, StateDigest(digest_of(state)), HOLDER))
            harness.jobs.unload(spec.id)
            await harness.jobs.discard(spec.id)
            assert harness.jobs.progress > 0
            assert not harness.jobs._loaders  # pyright: ignore[reportPrivateUsage]

    run(test())


def test_memory_of_an_ended_job_is_freed_although_an_array_refers_to_it(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with loaded_job(spec, state) as harness:
            await harness.round(entry(1))
            leftover, descriptor = harness.own_sum, os.dup(harness.memory.descriptor)
            await harness.jobs.discard(spec.id)
            resident_bytes = 512 * os.fstat(descriptor).st_blocks
            os.close(descriptor)
            assert resident_bytes < leftover.nbytes

    run(test())
