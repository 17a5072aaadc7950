"""Speculative rounds in the worker: which requests reuse them and which cancel them."""

import numpy as np
import pytest
import xxhash
from threadpoolctl import threadpool_limits

from greedw_daemon.worker.messages import (
    Applied,
    Apply,
    BeginSpeculation,
    BucketArrived,
    Computed,
    Report,
    Request,
    SaveSnapshot,
    ShareBlocks,
    SnapshotSaved,
    SpeculationReport,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import EntryId
from greedw_p2p.jobs.job import Gradient, Job, StateBytes
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_job
from greedw_p2p.reduction.parts import UnitRun

from .conftest import InProcessJob, buckets_of, only, share

ENTRY, OTHER_ENTRY = EntryId(b"1" * 16), EntryId(b"2" * 16)
RESULT, OTHER_RESULT = 2, 3
SAMPLES = UnitRun(64, 40)


class Reference:
    """The expected results, computed sequentially without speculation."""

    def __init__(self, spec: JobSpec) -> None:
        self.job: Job = open_job(spec)
        self.buckets = len(self.job.layout.gradient.buckets)
        self.before = self._state()
        self.job.initial_state(self.before)

    def _state(self) -> StateBytes:
        return aligned_floats(self.job.layout.state_bytes // 4).view(np.uint8)

    def after(self, result: Gradient) -> StateBytes:
        state = self._state()
        self.job.apply(self.before, 0, result, state)
        return state

    def gradient(self, state: StateBytes, round_number: int, start: int, count: int) -> Gradient:
        found = aligned_floats(self.job.layout.gradient.elements)
        samples = round_number, start, count
        self.job.compute(state, *samples, gradient=found, ready=lambda _bucket: None)
        return found


@pytest.fixture(scope="module")
def reference(spec: JobSpec) -> Reference:
    with threadpool_limits(1):
        return Reference(spec)


def digest_of(state: StateBytes) -> bytes:
    return xxhash.xxh3_128(state.data).digest()


def speculate(opened: InProcessJob, *requests: Request, arrived: tuple[int, ...]) -> list[Report]:
    """Start round 1 on a partially received result of round 0, then send the requests."""
    opened.reset()
    for seed in (RESULT, OTHER_RESULT):
        size = opened.memory.results[seed].size
        opened.set_result(seed, np.random.default_rng(seed).normal(0, 0.01, size))
    return opened.send(BeginSpeculation(1, 0, RESULT, arrived, SAMPLES, 1), *requests)


COMMITTED: tuple[Request, ...] = (Apply(ENTRY, 0, RESULT, 1),)
"""The requests that follow if the result is committed."""


@pytest.mark.parametrize(
    "arrival_order", [(0, 1, 2, 3, 4, 5), (5, 4, 3, 2, 1, 0), (3, 0, 5, 1, 4, 2)]
)
@pytest.mark.parametrize("arrived_count", [0, 2, 6])
def test_speculative_round_is_bit_identical_to_normal_round(
    opened: InProcessJob, reference: Reference, arrival_order: tuple[int, ...], arrived_count: int
) -> None:
    arriving = [BucketArrived(1, bucket) for bucket in arrival_order[arrived_count:]]
    asked = share((SAMPLES.start, SAMPLES.units), own_vector=1)
    reports = speculate(opened, *arriving, *COMMITTED, asked, arrived=arrival_order[:arrived_count])
    state = reference.after(opened.memory.results[RESULT])
    assert only(reports, Applied) == [Applied(ENTRY, digest_of(state))]
    assert opened.state().tobytes() == state.tobytes()
    expected = reference.gradient(state, 1, SAMPLES.start, SAMPLES.units)
    assert opened.memory.sums[1].tobytes() == expected.tobytes()
    assert buckets_of(reports) == list(range(reference.buckets))
    (computed,) = only(reports, Computed)
    assert computed.metric_sums.samples == SAMPLES.units
    assert computed.apply_us > 0
    assert [report.is_kept for report in only(reports, SpeculationReport)] == [True]


def test_speculative_result_is_not_reported_before_it_is_requested(
    opened: InProcessJob, reference: Reference
) -> None:
    # The first request is answered once the speculative round has finished or been canceled.
    reports = speculate(opened, SaveSnapshot(0), arrived=tuple(range(reference.buckets)))
    assert [type(report) for report in reports] == [SpeculationReport, SnapshotSaved]
    assert reports[1] == SnapshotSaved(digest_of(reference.before))


def test_larger_share_computes_only_missing_samples(
    opened: InProcessJob, reference: Reference
) -> None:
    whole = tuple(range(reference.buckets))
    reports = speculate(opened, *COMMITTED, share((64, 50), (120, 4), own_vector=1), arrived=whole)
    state = reference.after(opened.memory.results[RESULT])
    expected = reference.gradient(state, 1, 64, 40)
    expected += reference.gradient(state, 1, 104, 10)
    expected += reference.gradient(state, 1, 120, 4)
    assert opened.memory.sums[1].tobytes() == expected.tobytes()
    assert buckets_of(reports) == list(whole)
    assert only(reports, Computed)[0].metric_sums.samples == 54
    assert only(reports, SpeculationReport)[0].is_kept


def test_samples_outside_speculative_round_are_computed_in_stealable_blocks(
    opened: InProcessJob, reference: Reference
) -> None:
    blocks = ShareBlocks(5, 8, 8)
    asked = share((64, 64), own_vector=1, blocks=blocks)
    reports = speculate(opened, *COMMITTED, asked, arrived=tuple(range(reference.buckets)))
    state = reference.after(opened.memory.results[RESULT])
    expected = reference.gradient(state, 1, 64, 40)
    for start in (104, 112, 120):
        expected += reference.gradient(state, 1, start, 8)
    assert only(reports, Computed)[0].metric_sums.samples == 64
    assert only(reports, SpeculationReport)[0].is_kept
    assert opened.memory.sums[1].tobytes() == expected.tobytes()


CASES: dict[str, tuple[tuple[Request, ...], int | None, tuple[int, int], int]] = {
    "another share": ((*COMMITTED, share((70, 40), own_vector=1)), RESULT, (70, 40), 1),
    "a smaller share": ((*COMMITTED, share((64, 39), own_vector=1)), RESULT, (64, 39), 1),
    # The result was not finite: the next round starts from the state before it.
    "the round is skipped": ((share((64, 40), own_vector=1),), None, (64, 40), 1),
    "another result": (
        (Apply(OTHER_ENTRY, 0, OTHER_RESULT), share((64, 40), own_vector=1)),
        OTHER_RESULT,
        (64, 40),
        1,
    ),
    "another vector": ((*COMMITTED, share((64, 40), own_vector=0)), RESULT, (64, 40), 0),
}
"""Per case: the requests, the applied result, the expected samples and their sum vector."""


@pytest.mark.parametrize("arrived", [0, 4, 6], ids=["waits", "waits for some", "computes"])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_mismatched_request_discards_speculation_and_is_served_normally(
    opened: InProcessJob,
    reference: Reference,
    case: tuple[tuple[Request, ...], int | None, tuple[int, int], int],
    arrived: int,
) -> None:
    asked, result, samples, own = case
    reports = speculate(opened, *asked, arrived=tuple(range(arrived)))
    state = reference.before
    if result is not None:
        state = reference.after(opened.memory.results[result])
    expected = reference.gradient(state, 1, *samples)
    assert opened.memory.sums[own].tobytes() == expected.tobytes()
    assert [report.is_kept for report in only(reports, SpeculationReport)] == [False]
    assert opened.state().tobytes() == state.tobytes()


def test_same_result_in_two_entries_is_applied_twice(
    opened: InProcessJob, reference: Reference
) -> None:
    again = Apply(OTHER_ENTRY, 1, RESULT, 1)
    reports = speculate(opened, *COMMITTED, again, arrived=tuple(range(reference.buckets)))
    once = reference.after(opened.memory.results[RESULT])
    twice = once.copy()
    reference.job.apply(once, 1, opened.memory.results[RESULT], twice)
    assert only(reports, Applied)[1] == Applied(OTHER_ENTRY, digest_of(twice))
