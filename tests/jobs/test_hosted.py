"""Shares, results and rounds of a job with a real worker and a real data plane."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.attempts import contributions_of
from greedw_p2p.executor.events import AddOwnMetrics
from greedw_p2p.ids import ContentDigest, EntryId, EntryIndex, StateDigest
from greedw_p2p.jobs.job import Job
from greedw_p2p.jobs.registry import open_job
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import FetchResult, LoadJob
from greedw_p2p.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
)
from greedw_p2p.reduction.content import content_digest
from greedw_p2p.reduction.parts import Contribution, Tally

from .conftest import BATCH, HOLDER, ME, digest_of, living, run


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


def entry(number: int) -> EntryId:
    return EntryId(number.to_bytes(16, "big"))


def test_single_node_round_gives_the_mean_gradient_and_its_state_is_served(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            result, after = await life.round(entry(1))
            assert (life.result(result) == gradient(job, state, 0, BATCH) / BATCH).all()
            assert digest_of(life.state()) == after
            served = life.jobs.content(after)
            assert served is not None
            assert bytes(served) == life.state()

    run(test())


def test_reassigned_samples_are_computed_separately_and_added(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, 30), (50, 4)), alone=False)
            await life.until_answered()
            life.begin(((0, 30), (30, 20), (50, 4), (54, 10)), ballot=1)
            finished = await life.around.next(AttemptFinished)
            figures = [part.samples for part in life.hosted._executor._attempts._share.replies]
            assert figures == [34, 30]
            expected = gradient(job, state, 0, 30)
            for run_ in ((50, 4), (30, 20), (54, 10)):
                expected += gradient(job, state, *run_)
            assert life.result(finished.digest).tobytes() == (expected / BATCH).tobytes()
            runs = ((0, 30), (30, 20), (50, 4), (54, 10))
            assert finished.contributions == tuple(Contribution(ME, *run_) for run_ in runs)
            assert finished.outcome.samples == BATCH
            assert finished.reports[0].units == BATCH

    run(test())


def test_the_same_share_is_not_computed_again(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),), alone=False)
            await life.until_answered()
            life.own[:] = 2.0
            life.begin(((0, 10), (10, BATCH - 10)), ballot=1)
            finished = await life.around.next(AttemptFinished)
            assert (life.result(finished.digest) == np.float32(2.0) / BATCH).all()

    run(test())


def test_a_node_without_samples_contributes_an_empty_run(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.own[:] = 1.0
            life.begin((), alone=False)
            await life.until_answered()
            assert not life.own.any()
            sums = life.hosted._executor._attempts
            told = AddOwnMetrics(sums._running.attempt, sums._running.runs, sums._share.metrics)
            assert contributions_of(ME, told) == (Contribution(ME, 0, 0),)

    run(test())


def test_evaluation_scores_several_runs_and_keeps_the_last_result(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            result, _ = await life.round(entry(1))
            life.begin(((0, 40), (40, 24)), kind=EntryKind.EVALUATION)
            finished = await life.around.next(AttemptFinished)
            assert finished.digest == b""
            assert finished.outcome.samples == BATCH
            assert life.jobs.content(result) is not None

    run(test())


# -- results -------------------------------------------------------------------------------------


def test_only_recent_results_are_served_by_digest(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            kept: dict[ContentDigest, bytes] = {}
            for number in range(1, 11):
                digest, _ = await life.round(entry(number))
                kept[digest] = life.result(digest).tobytes()
            life.begin(((0, BATCH),), alone=False, round_number=10)
            served = [life.jobs.content(digest) for digest in kept]
            assert [content is not None for content in served] == [False] * 3 + [True] * 7
            for content, bytes_ in zip(served[3:], list(kept.values())[3:], strict=True):
                assert content is not None
                assert bytes(content) == bytes_

    run(test())


def order_of(content: bytes, *, index: int = 1) -> FetchResult:
    digest = content_digest(memoryview(content))
    return FetchResult(EntryIndex(index), digest, HOLDER)


def test_a_result_is_fetched_checked_and_applied(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            content = np.ones(life.memory.layout.gradient.elements, np.float32).tobytes()
            order = order_of(content)
            life.around.contents[order.digest] = content
            life.jobs.fetch_result(order)
            finished = await life.around.next(ResultFetched)
            assert (finished.digest, finished.index) == (order.digest, order.index)
            life.apply(entry(1), order.digest)
            applied = await life.around.next(StateApplied)
            life.jobs.flip(entry(1))
            assert digest_of(life.state()) == applied.state
            fetches = len(life.around.fetches)
            life.jobs.fetch_result(order)
            assert (await life.around.next(ResultFetched)).digest == order.digest
            assert len(life.around.fetches) == fetches, "the result must not be fetched twice"

    run(test())


@pytest.mark.parametrize("served", [None, b"other"])
def test_missing_or_corrupt_result_is_reported_and_not_served(
    spec: JobSpec, state: bytes, served: bytes | None
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            nbytes = life.memory.layout.gradient.nbytes
            order = order_of(bytes(nbytes))
            if served is not None:
                life.around.contents[order.digest] = b"\1" * nbytes
            life.jobs.fetch_result(order)
            told = await life.around.next(ResultNotFetched)
            assert (told.holder, told.digest) == (HOLDER, order.digest)
            assert ("digest" if served else "does not have it") in told.reason
            assert life.jobs.content(order.digest) is None

    run(test())


def test_a_later_fetch_replaces_one_that_hangs(spec: JobSpec, state: bytes) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            nbytes = life.memory.layout.gradient.nbytes
            contents = [bytes([number]) * nbytes for number in range(8)]
            life.around.let_fetch.clear()
            for number, content in enumerate(contents):
                order = order_of(content, index=number)
                life.around.contents[order.digest] = content
                life.jobs.fetch_result(order)
                life.begin(((0, BATCH),), ballot=number, alone=False)
            life.around.let_fetch.set()
            fetched = await life.around.next(ResultFetched)
            assert fetched.digest == content_digest(memoryview(contents[-1]))
            assert [life.jobs.content(order_of(content).digest) for content in contents[:-1]] == [
                None
            ] * 7

    run(test())


def test_outcome_of_a_share_equals_the_tally_of_its_samples(
    spec: JobSpec, job: Job, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            life.begin(((0, BATCH),))
            outcome = (await life.around.next(AttemptFinished)).outcome
            whole = aligned_floats(len(state) // 4).view(np.uint8)
            whole[:] = np.frombuffer(state, np.uint8)
            scratch = aligned_floats(job.layout.gradient.elements)
            partial = job.compute(whole, 0, 0, BATCH, gradient=scratch, ready=lambda _: None)
            assert Tally(outcome.samples, outcome.loss_sum, outcome.correct) == partial

    run(test())


def test_job_reloaded_while_its_worker_stops_is_loaded_once_that_worker_has_exited(
    spec: JobSpec, state: bytes
) -> None:
    async def test() -> None:
        async with living(spec, state) as life:
            before = life.pid
            life.jobs.unload(spec.id)
            life.jobs.load(LoadJob(spec, StateDigest(digest_of(state)), HOLDER))
            await life.around.next(JobLoaded)
            assert life.pid != before
            assert life.state() == state
            life.jobs.unload(spec.id)
            life.jobs.load(LoadJob(spec, StateDigest(digest_of(state)), HOLDER))
            life.jobs.unload(spec.id)
            await life.jobs.discard(spec.id)
            assert life.jobs.progress > 0
            assert not life.jobs._jobs  # pyright: ignore[reportPrivateUsage]

    run(test())
