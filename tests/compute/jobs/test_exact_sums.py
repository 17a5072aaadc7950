"""Exact sums: any split into shares gives identical bits, or the job raises an error."""

import math
import random

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.compute.jobs.formats.exact import LOSS_UNIT, RANGE, fraction_bits
from greedw_p2p.compute.jobs.job import Job
from greedw_p2p.description.kinds import MICRO_BATCH, MNIST_2NN, training_kinds
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.errors import JobError
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.kernels import fixed_point
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.compiled import count_kernels
from greedw_p2p.kernels.summation import OVERFLOWED, sum_integer_parts
from greedw_p2p.loading.registry import layout_of, open_data
from greedw_p2p.plan.plan import NodeUnits
from greedw_p2p.plan.shares.allocation import spans_for_attempt
from greedw_p2p.plan.view import Speed
from tests.support.replica_job import ReplicaJob
from tests.support.specs import make_spec

from .conftest import initial_state, new_state, share

BATCH = 100
"""Six full micro-batches and a smaller one."""


def spec_of(kind: str = MNIST_2NN, reduction: Reduction = Reduction.EXACT) -> JobSpec:
    epochs, seed = 2, 1
    facts = open_data(kind, "", TextUse(epochs, BATCH, seed))
    micro_batch_size = MICRO_BATCH if reduction is Reduction.EXACT else 1
    sizes = facts.samples, facts.held_out
    return make_spec(
        JobId("job-1"),
        kind,
        "",
        facts.digest,
        *sizes,
        epochs=epochs,
        batch=BATCH,
        learning_rate=0.1,
        momentum=0.9,
        seed=seed,
        text=facts.text,
        reduction=reduction,
        micro_batch_size=micro_batch_size,
    )


@pytest.fixture(scope="module")
def job() -> Job:
    return ReplicaJob(spec_of())


def shares(rng: random.Random, units: int, nodes: int) -> list[NodeUnits]:
    """Return the shuffled work assignment after up to two nodes have failed."""
    lists = [[NodeId(f"{number:032x}") for number in range(nodes)]]
    for _ in range(min(2, nodes - 1)):
        lists.append(rng.sample(lists[-1], len(lists[-1]) - 1))
    speeds = [Speed(node, rng.randint(1, 9) * 1000, rng.randrange(99), 0, 0) for node in lists[0]]
    spans = list(spans_for_attempt(lists[: rng.randint(1, len(lists))], units, speeds, MICRO_BATCH))
    rng.shuffle(spans)
    return spans


def train(job: Job, spec: JobSpec, rounds: int, nodes: int) -> tuple[bytes, list[float]]:
    """Return the final state and all losses, using different shares in every round."""
    rng = random.Random(nodes)  # noqa: S311 - seeded, not secret
    state, other, losses = initial_state(job), new_state(job), list[float]()
    for round_number in range(rounds):
        start, stop = spec.batch_range(round_number)
        parts = [
            share(job, state, round_number, start + span.start, span.units)
            for span in shares(rng, stop - start, nodes)
        ]
        first, *others = (gradient for _, gradient in parts)
        sum_integer_parts(first, first, others)
        job.apply(state, round_number, first, other)
        state, other = other, state
        losses.append(sum(partial.loss_sum for partial, _ in parts))
    return state.tobytes(), losses


@pytest.mark.slow
@pytest.mark.parametrize("kind", training_kinds())
def test_state_and_losses_do_not_depend_on_node_count_or_failures(kind: str) -> None:
    spec = spec_of(kind)
    job = ReplicaJob(spec)
    single_node = train(job, spec, 4, 1)
    for nodes in (3, 8):
        assert train(job, spec, 4, nodes) == single_node, f"{nodes} nodes"
    assert single_node[0] != train(job, spec, 3, 1)[0]


@settings(deadline=None, max_examples=30)
@given(seed=st.integers(0, 2**32), nodes=st.integers(1, 9), round_number=st.integers(0, 159))
def test_shares_of_any_round_add_up_to_its_exact_sum(
    job: Job, seed: int, nodes: int, round_number: int
) -> None:
    state, first = initial_state(job), spec_of().batch_range(round_number)[0]
    whole, expected = share(job, state, round_number, first, BATCH)
    rng = random.Random(seed)  # noqa: S311 - seeded, not secret
    spans = shares(rng, BATCH, nodes)
    parts = [share(job, state, round_number, first + span.start, span.units) for span in spans]
    total = np.zeros_like(expected)
    sum_integer_parts(total, total, [gradient for _, gradient in parts])
    assert total.tobytes() == expected.tobytes()
    assert sum(partial.loss_sum for partial, _ in parts) == whole.loss_sum
    assert sum(partial.correct for partial, _ in parts) == whole.correct


def test_exact_mean_matches_float32_mean_up_to_rounding(job: Job) -> None:
    floats = ReplicaJob(spec_of(reduction=Reduction.FLOAT32))
    state = initial_state(job)
    _, gradient = share(floats, state, 0, 0, BATCH)
    _, total = share(job, state, 0, 0, BATCH)
    mean = total.view(np.int64) / 2.0 ** fraction_bits(spec_of())
    np.testing.assert_allclose(mean, gradient, rtol=0, atol=3e-6 * float(np.abs(gradient).max()))


def test_evaluations_of_whole_micro_batches_add_up_to_the_same_loss(job: Job) -> None:
    state = initial_state(job)
    whole = job.evaluate(state, 0, 2000)
    parts = [job.evaluate(state, *run) for run in ((1600, 400), (0, 16), (16, 1584))]
    assert sum(partial.loss_sum for partial in parts) == whole.loss_sum
    assert sum(partial.correct for partial in parts) == whole.correct
    assert whole.loss_sum % LOSS_UNIT == 0


@pytest.mark.parametrize("count", [0, 5, 40])
def test_buckets_are_announced_once_in_order_when_final(job: Job, count: int) -> None:
    layout = job.layout.gradient
    gradient = aligned_floats(layout.elements)
    seen: list[tuple[int, bytes]] = []

    def ready(bucket: int) -> None:
        first = layout.offset_of(bucket)
        seen.append((bucket, gradient[first : first + layout.buckets[bucket]].tobytes()))

    job.compute(initial_state(job), 1, BATCH, count, gradient=gradient, ready=ready)
    assert [bucket for bucket, _ in seen] == list(range(len(layout.buckets)))
    assert b"".join(content for _, content in seen) == gradient.tobytes()


def test_fraction_bits_depend_on_micro_batches_per_round() -> None:
    spec = spec_of()
    for batch, bits in ((1, 42), (16, 42), (17, 41), (100, 39), (8000, 33), (2**31 - 1, 33)):
        assert fraction_bits(msgspec.structs.replace(spec, batch=batch)) == bits


def test_nothing_compiles_after_warm_up(job: Job) -> None:
    job.warm()
    compiled = count_kernels()
    state, after = initial_state(job), new_state(job)
    _, total = share(job, state, 0, 0, 40)
    job.apply(state, 0, total, after)
    job.evaluate(after, 0, 40)
    assert count_kernels() == compiled


def test_exact_sum_doubles_gradient_size_but_not_state_size(job: Job) -> None:
    exact, floats = layout_of(spec_of()), layout_of(spec_of(reduction=Reduction.FLOAT32))
    assert exact == job.layout
    assert exact.gradient.nbytes == 2 * floats.gradient.nbytes
    assert exact.state_bytes == floats.state_bytes


def test_out_of_range_gradient_error_names_bucket_and_round(job: Job) -> None:
    state = initial_state(job)
    state.view(np.float32)[...] *= 1000
    with pytest.raises(JobError, match="in round 3 the gradient of bucket 0 is not finite, or bey"):
        share(job, state, 2, 2 * BATCH, 20)


def test_nan_loss_is_reported_as_nan(job: Job) -> None:
    state = initial_state(job)
    state.view(np.float32)[...] = np.nan
    assert math.isnan(share(job, state, 0, 0, 40)[0].loss_sum)
    assert math.isnan(job.evaluate(state, 0, 40).loss_sum)


def test_overflowed_sum_is_not_applied(job: Job) -> None:
    total = np.zeros(job.layout.gradient.elements // 2, np.int64)
    total[77] = OVERFLOWED
    with pytest.raises(JobError, match="the sum of round 6 is out of range"):
        job.apply(initial_state(job), 5, total.view(np.float32), new_state(job))


SPECIAL = [0.0, -0.0, 0.5, 1.5, -2.5, 1e-45, 3e38, -3e38, math.inf, -math.inf, math.nan, RANGE]


@pytest.mark.parametrize("adds", [False, True])
def test_fixed_point_rounding_matches_numpy_and_reports_overflow(*, adds: bool) -> None:
    rng = np.random.default_rng(2)
    for size in (*range(40), 5000):
        values = rng.standard_normal(size, np.float32) * np.float32(2) ** rng.integers(-60, 9, size)
        values = values.astype(np.float32)
        for special in (0.0, *SPECIAL):
            values[size // 2 : size // 2 + 1] = special
            total = rng.integers(-(2**60), 2**60, size)
            expected = total.copy()
            rest = np.float32(2**40), np.float32(2.0**40 * RANGE), adds
            fits = fixed_point.add_fixed(total, values, *rest)
            assert fits == fixed_point.add_fixed_reference(expected, values, *rest)
            assert fits == (size == 0 or abs(special) <= RANGE)
            assert total.tobytes() == expected.tobytes()


def test_fixed_point_mean_matches_numpy_and_reports_out_of_range_sum() -> None:
    rng = np.random.default_rng(3)
    limit = np.int64(2**62)
    for size in (*range(40), 5000):
        total = rng.integers(-(2**62), 2**62, size) >> rng.integers(0, 62, size)
        result, expected = np.empty((2, size), np.float32)
        divisor = np.float64(300 * 2.0**38)
        assert fixed_point.divide_fixed(total, divisor, limit, result)
        assert fixed_point.divide_fixed_reference(total, divisor, limit, expected)
        assert result.tobytes() == expected.tobytes()
        total[size // 2 :] = 2**62 + 1
        assert fixed_point.divide_fixed(total, divisor, limit, result) is (size == 0)
