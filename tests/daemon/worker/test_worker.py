"""The worker's computations and the shared memory that holds their results."""

import asyncio
import math
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import pytest
import uvloop
import xxhash
from threadpoolctl import threadpool_limits

from greedw_daemon.worker.main import JobRunner
from greedw_daemon.worker.messages import (
    Adopt,
    Applied,
    Apply,
    Computed,
    Evaluate,
    SaveSnapshot,
)
from greedw_daemon.worker.process.live_state import LiveState
from greedw_p2p.compute.jobs.job import Gradient, Job, StateBytes
from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import ContentDigest, EntryId, EntryIndex, short
from greedw_p2p.loading.registry import layout_of, open_data, open_job
from greedw_p2p.reduction.parts import MetricSums, UnitRun
from tests.daemon.snapshots import flat_state, snapshot_of
from tests.support.replica_job import ReplicaJob
from tests.support.specs import changed_spec
from tests.support.worker.steps import gradient_of, new_state

from .conftest import BALLOT, InProcessJob, buckets_of, only, saved_snapshot, share

if TYPE_CHECKING:
    from .conftest import StartWorker

FIRST, SECOND = EntryId(b"1" * 16), EntryId(b"2" * 16)


@pytest.fixture(scope="module")
def job(spec: JobSpec) -> Iterator[Job]:
    # A multithreaded BLAS sums in a different order than the worker's single-threaded one.
    with threadpool_limits(1):
        yield open_job(spec)


def digest_of(state: StateBytes | memoryview) -> bytes:
    return xxhash.xxh3_128(bytes(state)).digest()


def tally_of(computed: Computed) -> MetricSums:
    return computed.metric_sums


def sum_of(job: Job, state: StateBytes, ranges: list[tuple[int, int]]) -> Gradient:
    """Return the sum of the gradients of several ranges of round 1, added in order."""
    first, *others = (gradient_of(job, state, 1, *run)[0] for run in ranges)
    for gradient in others:
        first += gradient
    return first


# -- an open job -----------------------------------------------------------------------------------


def test_gradient_in_shared_memory_matches_in_process_computation(
    opened: InProcessJob, job: Job
) -> None:
    state = opened.reset()
    reports = opened.send(share((64, 40)))
    expected, partial = gradient_of(job, state, 1, 64, 40)
    assert opened.memory.own_sum.tobytes() == expected.tobytes()
    (computed,) = only(reports, Computed)
    assert tally_of(computed) == partial
    assert computed.compute_us > 0
    assert buckets_of(reports) == list(range(len(job.layout.gradient.buckets)))


def test_apply_time_is_reported_once_with_next_share(
    opened: InProcessJob,
) -> None:
    opened.reset()
    opened.memory.results[0][:] = 0
    reports = opened.send(
        share((0, 8), round_number=0),
        Apply(FIRST, 0, 0),
        Evaluate(EntryIndex(8), BALLOT, (UnitRun(0, 8),)),
        share((64, 8)),
        share((72, 8), extends=True),
    )
    has_apply_time = [computed.apply_us > 0 for computed in only(reports, Computed)]
    assert has_apply_time == [False, False, True, False]


def test_share_of_several_ranges_is_summed_in_order_and_reports_each_bucket_once(
    opened: InProcessJob, job: Job
) -> None:
    ranges = [(100, 5), (64, 20), (130, 1)]
    state = opened.reset()
    reports = opened.send(share(*ranges))
    assert opened.memory.own_sum.tobytes() == sum_of(job, state, ranges).tobytes()
    assert only(reports, Computed)[0].metric_sums.samples == 26
    assert buckets_of(reports) == list(range(len(job.layout.gradient.buckets)))


def test_extension_adds_to_existing_sum_and_reports_only_its_own_tally(
    opened: InProcessJob, job: Job
) -> None:
    held, more = [(64, 20)], [(100, 5), (110, 2)]
    state = opened.reset()
    opened.send(share(*held))
    reports = opened.send(share(*more, extends=True))
    assert opened.memory.own_sum.tobytes() == sum_of(job, state, held + more).tobytes()
    assert only(reports, Computed)[0].metric_sums.samples == 7
    assert buckets_of(reports) == list(range(len(job.layout.gradient.buckets)))


def test_loss_is_nan_if_gradients_are_not_finite(opened: InProcessJob) -> None:
    opened.reset()
    (finite,) = only(opened.send(share((64, 20))), Computed)
    opened.memory.own_sum[5] = np.inf
    (infinite,) = only(opened.send(share((100, 5), extends=True)), Computed)
    assert math.isfinite(finite.metric_sums.loss_sum)
    assert math.isnan(infinite.metric_sums.loss_sum)


def test_empty_share_gives_zeros_and_all_buckets(opened: InProcessJob) -> None:
    opened.reset()
    reports = opened.send(share())
    assert not opened.memory.own_sum.any()
    assert tally_of(only(reports, Computed)[0]) == MetricSums(0, 0.0, 0)
    assert len(buckets_of(reports)) == len(opened.memory.layout.gradient.buckets)


def test_evaluation_sums_held_out_tallies_and_reports_no_bucket(
    opened: InProcessJob, job: Job
) -> None:
    state = opened.reset()
    runs = UnitRun(0, 30), UnitRun(50, 7)
    reports = opened.send(Evaluate(EntryIndex(2), BALLOT, runs))
    first, second = (job.evaluate(state, run.start, run.units) for run in runs)
    assert tally_of(only(reports, Computed)[0]) == first.plus(second)
    assert buckets_of(reports) == []


def test_state_after_two_applied_entries_matches_in_process_computation(
    opened: InProcessJob, job: Job
) -> None:
    state, memory = opened.reset(), opened.memory
    for number, entry_id in enumerate((FIRST, SECOND)):
        opened.send(share((0, 64), round_number=number))
        memory.results[0][:] = memory.own_sum / 64
        (applied,) = opened.send(Apply(entry_id, 0, 0))
        gradient, _ = gradient_of(job, state, number, 0, 64)
        after = new_state(job)
        job.apply(state, 0, gradient / np.float32(64), after)
        assert applied == Applied(entry_id, digest_of(after))
        assert opened.state().tobytes() == after.tobytes()
        state = after


def test_adopted_snapshot_is_loaded_only_when_a_request_needs_it(
    opened: InProcessJob, job: Job
) -> None:
    state = opened.reset()
    state[:4] = 1
    assert opened.adopt(snapshot_of(opened.spec, state.data)) == []
    assert opened.state().tobytes() == state.tobytes()
    assert opened.replica.digest() != digest_of(state)
    opened.set_result(3, 1)
    after = new_state(job)
    job.apply(state, 0, opened.memory.results[3], after)
    assert opened.send(Apply(FIRST, 0, 3)) == [Applied(FIRST, digest_of(after))]


def test_adopt_without_its_snapshot_raises(opened: InProcessJob) -> None:
    with pytest.raises(RuntimeError, match="did not arrive"):
        opened.send(Adopt(digest_of(opened.reset())))


def test_published_parameters_replace_those_of_a_member_that_differs(spec: JobSpec) -> None:
    # With local SGD, a built-in model's digest covers only the parameters, as PyTorch's does.
    with threadpool_limits(1), closing(InProcessJob(spec.with_mode(local=LocalSgd(2)))) as opened:
        opened.reset()
        opened.set_result(0, 1)
        (reference,) = opened.send(Apply(FIRST, 0, 0, publishes=True))
        (published,) = opened.snapshots
        assert reference == Applied(FIRST, published.state)
        opened.reset()
        opened.set_result(0, 2)
        assert opened.send(Apply(FIRST, 0, 0), snapshot=published) == [reference]
        assert opened.replica.digest() == published.state


def test_deferred_repair_hides_a_difference_until_the_next_repair(opened: InProcessJob) -> None:
    deferred, compared = set(), set()
    for seed in (1, 2):
        initial = digest_of(opened.reset())
        opened.set_result(0, seed)
        (applied,) = opened.send(Apply(FIRST, 0, 0, defers_repair=True))
        opened.send(SaveSnapshot(1))
        snapshot = opened.snapshots[-1]
        assert snapshot.state == applied.state != initial
        deferred.add(applied.state)
        compared.update(opened.send(Apply(FIRST, 1, 0)))
        opened.adopt(snapshot)
        compared.update(opened.send(Apply(FIRST, 1, 0)))
    assert (len(deferred), len(compared)) == (1, 2)


def test_snapshot_header_names_the_job_and_the_round(opened: InProcessJob) -> None:
    opened.reset()
    opened.set_result(0, 1)
    opened.send(Apply(FIRST, 0, 0), SaveSnapshot(1))
    header = opened.snapshots[-1].metadata
    assert (header["format"], header["job"], header["round"]) == ("greedw", opened.spec.id, "1")


def test_exact_shares_and_extensions_equal_round_sum_in_any_order(spec: JobSpec) -> None:
    exact = changed_spec(spec, reduction=Reduction.EXACT, micro_batch_size=8)
    with threadpool_limits(1):
        job, in_process = ReplicaJob(exact), InProcessJob(exact)
        state = new_state(job)
        job.initial_state(state)
        assert in_process.state().tobytes() == state.tobytes()
        reports = in_process.send(share((112, 16), (64, 8)), share((72, 40), extends=True))
        expected, partial = gradient_of(job, state, 1, 64, 64)
        assert in_process.memory.own_sum.tobytes() == expected.tobytes()
        first, second = only(reports, Computed)
        assert first.metric_sums.loss_sum + second.metric_sums.loss_sum == partial.loss_sum
        in_process.close()


def test_unstreamed_gradient_is_reported_once_when_complete(spec: JobSpec) -> None:
    with threadpool_limits(1):
        in_process = InProcessJob(changed_spec(spec, streams_buckets=False))
        reports = in_process.send(share((0, 32), (32, 32)))
        assert buckets_of(reports) == [len(layout_of(spec).gradient.buckets) - 1]
        in_process.close()


def test_labels_that_would_make_a_snapshot_unreadable_are_left_out(opened: InProcessJob) -> None:
    job = opened.runner._require_share_computer().opened
    for length, is_kept in ((1000, True), (90_000_000, False)):
        state = LiveState(replace(job, model_labels="x" * length), FIRST, None, lambda _: None)
        assert ("legend" in state.save(0).metadata) == is_kept


# -- opening a job ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_worker_reports_its_data_and_startup_stages(
    start_worker: "StartWorker", spec: JobSpec, job: Job
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, recorder):
            assert await worker.probe_data("mnist-2nn", "") == open_data("mnist-2nn", "")
            recorder.reports.clear()
            digest = await worker.prepare(spec, initialise=True)
            assert recorder.stages == ["loading", "compiling", "ready"]
            assert worker.memory.layout == layout_of(spec)
            elements = worker.memory.layout.gradient.elements
            assert worker.memory.own_sum.size == elements
            assert [result.size for result in worker.memory.results] == [elements] * 8
            expected = new_state(job)
            job.initial_state(expected)
            assert flat_state(spec, await saved_snapshot(worker, recorder)) == expected.tobytes()
            assert digest == digest_of(expected)
            worker.send(share((64, 40)))
            await recorder.until(lambda: recorder.computed)
            # Part of the time depends only on the gradient's size. Both parts are positive.
            compute_us = recorder.computed[0].compute_us
            assert 0 < worker.memory.fixed_cost.fixed_us_of(compute_us, 40) < compute_us

    uvloop.run(main())


@pytest.mark.usefixtures("fork_workers")
def test_missing_or_mismatched_data_raises_and_worker_continues(
    start_worker: "StartWorker", tmp_path: Path, spec: JobSpec
) -> None:
    async def main() -> None:
        other = msgspec.structs.replace(spec, data_digest=ContentDigest(b"x" * 16))
        async with start_worker() as (worker, recorder):
            with pytest.raises(DataSetError, match=str(tmp_path)) as caught:
                await worker.probe_data("mnist-2nn", str(tmp_path))
            assert caught.value.hint
            with pytest.raises(DataSetError) as caught:
                await worker.prepare(other, initialise=True)
            assert short(spec.data_digest) in str(caught.value)
            assert short(other.data_digest) in str(caught.value)
            assert await worker.prepare(spec, initialise=True)
            assert recorder.failures == []

    uvloop.run(main())


@pytest.mark.usefixtures("fork_workers")
def test_reply_matches_its_request_after_another_was_canceled(
    start_worker: "StartWorker",
) -> None:
    async def main() -> None:
        async with start_worker() as (worker, _), asyncio.timeout(60):
            canceled = asyncio.ensure_future(worker.probe_data("mnist-2nn", "/nowhere"))
            kept = asyncio.ensure_future(worker.probe_data("mnist-2nn", ""))
            await asyncio.sleep(0)  # both requests are sent and unanswered
            canceled.cancel()
            assert await kept == open_data("mnist-2nn", "")
            assert canceled.cancelled()

    uvloop.run(main())


def test_request_without_open_job_raises() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs, pytest.raises(RuntimeError, match="no job is open"):
        JobRunner(-1, theirs).handle(Apply(FIRST, 0, 0))
