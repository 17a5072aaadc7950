from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.compute.jobs.allreduce import UNITS_MAX, AllReduceJob, allreduce_layout
from greedw_p2p.compute.jobs.job import Gradient, StateBytes
from greedw_p2p.description.kinds import ALLREDUCE, is_benchmark
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import JobError
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.summation import sum_parts
from greedw_p2p.loading.registry import layout_of, open_data, open_job, state_arrays
from tests.support.specs import changed_spec, make_spec


def spec_of(payload_bytes: int, units: int = 4, **changes: Any) -> JobSpec:
    spec = make_spec(
        id=JobId("allreduce-1"),
        kind=ALLREDUCE,
        data_dir="",
        data_digest=NO_CONTENT,
        samples=units,
        held_out=units,
        epochs=5,
        batch=units,
        learning_rate=1.0,
        momentum=0.0,
        seed=0,
        payload_bytes=payload_bytes,
    )
    return changed_spec(spec, **changes)


class Replica:
    """A job and its buffers, as held by a worker."""

    def __init__(self, spec: JobSpec) -> None:
        self.job = AllReduceJob(spec)
        self.own = self.vector()
        self.states = self.state(), self.state()
        self.job.initial_state(self.states[0])

    def vector(self) -> Gradient:
        vector = aligned_floats(self.job.layout.gradient.elements)
        vector[...] = np.nan
        return vector

    def state(self) -> StateBytes:
        return aligned_floats(self.job.layout.state_bytes // 4).view(np.uint8)

    def share(self, round_number: int, start: int, count: int) -> Gradient:
        ready: list[int] = []
        self.job.compute(
            self.states[0], round_number, start, count, gradient=self.own, ready=ready.append
        )
        assert ready == [0]
        return self.own.copy()

    def apply(self, result: Gradient) -> None:
        self.job.apply(self.states[0], 0, result, self.states[1])
        self.states = self.states[1], self.states[0]

    def correct(self, count: int = 1) -> int:
        partial = self.job.evaluate(self.states[0], 0, count)
        assert partial.samples == count
        return partial.correct


def mean_of(parts: Sequence[Gradient], units: int) -> Gradient:
    total = np.zeros_like(parts[0])
    sum_parts(total, parts[0], parts[1:])
    total /= np.float32(units)
    return total


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(
    payload_bytes=st.one_of(st.integers(4, 300), st.integers(4, 200_000)),
    counts=st.lists(st.integers(0, 60), min_size=1, max_size=12),
    order=st.randoms(use_true_random=False),
)
def test_sum_is_exact_for_any_split_and_order(
    payload_bytes: int, counts: list[int], order: Any
) -> None:
    counts = [*counts, 1] if not any(counts) else counts
    units = min(sum(counts), UNITS_MAX)
    replica = Replica(spec_of(payload_bytes, units))
    for round_number in range(2):
        parts: list[Gradient] = []
        start = 0
        for count in counts:
            taken = min(count, units - start)
            parts.append(replica.share(round_number, start, taken))
            start += taken
        order.shuffle(parts)
        replica.apply(mean_of(parts, units))
        assert replica.correct(3) == 3


def test_sum_is_exact_with_maximum_number_of_units() -> None:
    replica = Replica(spec_of(50_000, UNITS_MAX))
    parts = [replica.share(0, unit, 1) for unit in range(UNITS_MAX)]
    replica.apply(mean_of(parts[::-1], UNITS_MAX))
    assert replica.correct() == 1


def test_flipped_bit_is_detected_at_any_position() -> None:
    replica = Replica(spec_of(40_000))
    right = mean_of([replica.share(0, 0, 4)], 4)
    for place in (0, 1, 4096, 9_999, right.size - 1):
        wrong = right.copy()
        wrong.view(np.uint32)[place] ^= 1
        fresh = Replica(spec_of(40_000))
        fresh.apply(wrong)
        assert fresh.correct() == 0, place


def test_result_of_previous_round_counts_as_wrong() -> None:
    replica = Replica(spec_of(400))
    old = mean_of([replica.share(0, 0, 4)], 4)
    replica.apply(old)
    assert replica.correct() == 1
    replica.apply(old)
    assert replica.correct() == 0


def test_unchanged_share_only_gets_new_round_markers() -> None:
    replica = Replica(spec_of(100_000))
    replica.share(0, 1, 2)
    replica.own[100] = -1
    assert replica.share(1, 1, 2)[100] == -1, "the round only writes the markers"
    assert replica.share(1, 1, 3)[100] != -1, "a different share is rewritten completely"


def test_partial_sum_modified_in_place_is_rewritten() -> None:
    replica = Replica(spec_of(100_000))
    alone = replica.share(0, 0, 1)
    replica.own += alone
    assert (replica.share(1, 0, 1)[1:4096] == alone[1:4096]).all()


def test_result_applied_by_another_process_counts_as_wrong() -> None:
    replica = Replica(spec_of(400))
    replica.apply(mean_of([replica.share(0, 0, 4)], 4))
    successor = AllReduceJob(spec_of(400))
    assert successor.evaluate(replica.states[0], 0, 1).correct == 0


def test_replicas_have_equal_states_regardless_of_their_shares() -> None:
    one, other = Replica(spec_of(400)), Replica(spec_of(400))
    result = mean_of([one.share(0, 0, 3), other.share(0, 3, 1)], 4)
    one.apply(result)
    other.apply(result)
    assert one.states[0].tobytes() == other.states[0].tobytes()


@pytest.mark.parametrize("payload_bytes", [4, 5, 63, 64, 65, 6_650_000, 3 * 2**30 + 5])
def test_layout_rounds_any_payload_size_up_to_whole_floats(payload_bytes: int) -> None:
    layout = layout_of(spec_of(payload_bytes))
    assert payload_bytes <= layout.gradient.nbytes < payload_bytes + 64
    assert layout == allreduce_layout(payload_bytes)


@pytest.mark.parametrize("payload_bytes", [0, 3, 2**50])
def test_invalid_payload_sizes_are_rejected(payload_bytes: int) -> None:
    with pytest.raises(JobError, match=f"not {payload_bytes}"):
        layout_of(spec_of(payload_bytes))


@pytest.mark.parametrize(
    "change", [{"samples": UNITS_MAX + 1, "batch": UNITS_MAX + 1}, {"batch": 3}]
)
def test_unit_counts_that_cannot_be_summed_exactly_are_rejected(change: dict[str, int]) -> None:
    with pytest.raises(JobError, match="units and sums all of them in each round"):
        open_job(spec_of(400, **change))


def test_registry_lists_allreduce_as_benchmark() -> None:
    spec = spec_of(400)
    with pytest.raises(JobError, match="no data set"):
        open_data(ALLREDUCE, "")
    assert open_job(spec).layout == layout_of(spec)
    assert sum(array.nbytes for array in state_arrays(spec)) <= layout_of(spec).state_bytes
    assert is_benchmark(ALLREDUCE)
    assert not is_benchmark("mnist-2nn")
