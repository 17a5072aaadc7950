"""Int8-quantized sums: every job kind converges as with float32."""

import math
from collections.abc import Callable
from itertools import pairwise

import numpy as np
import pytest

from greedw_p2p.compute.jobs.job import Gradient, Job
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, PAGERANK, TEXT_CNN
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.errors import JobError
from greedw_p2p.kernels import quantization, summation
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.compiled import count_kernels
from greedw_p2p.loading.registry import layout_of, open_data, open_replica
from tests.support.replica_job import ReplicaJob
from tests.support.specs import changed_spec, make_spec

from .conftest import initial_state, new_state, share

NODES = 3
BATCH = 64
RATES = {MNIST_2NN: 0.01, MNIST_CNN: 0.03, TEXT_CNN: 0.003}
"""With larger learning rates, even a last-bit change moves the loss by several percent."""


def spec_of(kind: str, reduction: Reduction = Reduction.INT8) -> JobSpec:
    facts = open_data(kind, "", TextUse(1, BATCH, 1))
    is_text = kind == TEXT_CNN
    return make_spec(
        "job-1",
        kind,
        "",
        facts.digest,
        facts.samples,
        facts.held_out,
        epochs=1,
        batch=BATCH,
        learning_rate=RATES[kind],
        momentum=0.9,
        seed=1,
        text=facts.text,
        reduction=reduction,
        optimizer=OptimizerSettings(OptimizerKind.ADAM if is_text else OptimizerKind.MOMENTUM),
    )


def mean_of(job: Job, parts: list[Gradient], samples: int) -> Gradient:
    """Return the mean as a chain of nodes reduces it: each adds its sum and requantizes."""
    is_quantized = job.layout.gradient.kind.value == "lines"
    add = quantization.sum_quantized_slots if is_quantized else summation.sum_slots
    total = parts[-1]
    for number in reversed(range(len(parts) - 1)):
        incoming, total = total.reshape(1, 1, -1), aligned_floats(total.size)
        divisor = np.float32(1 if number else samples)
        add(total, parts[number], incoming, 0, 0, total.size, divisor)
    return total


def held_out_loss(spec: JobSpec, rounds: int) -> float:
    """Train with three nodes, and return the loss on held-out samples."""
    job = ReplicaJob(spec)
    state, other = initial_state(job), new_state(job)
    for number in range(rounds):
        start, stop = spec.batch_range(number)
        cuts = [start + (stop - start) * part // NODES for part in range(NODES + 1)]
        parts = [
            share(job, state, number, first, last - first)[1] for first, last in pairwise(cuts)
        ]
        job.apply(state, number, mean_of(job, parts, stop - start), other)
        state, other = other, state
    found = job.evaluate(state, 0, spec.held_out)
    return found.loss_sum / found.samples


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "rounds"), [(MNIST_2NN, 60), (TEXT_CNN, 40)])
def test_loss_after_same_samples_is_within_half_a_percent_of_float32(
    kind: str, rounds: int
) -> None:
    quantized, floats = (
        held_out_loss(spec_of(kind, reduction), rounds)
        for reduction in (Reduction.INT8, Reduction.FLOAT32)
    )
    assert floats < 2, "the model learns"
    assert quantized == pytest.approx(floats, rel=0.005)
    assert quantized != floats


@pytest.mark.parametrize("kind", [MNIST_2NN, MNIST_CNN, TEXT_CNN])
def test_quantization_cuts_gradient_size_to_a_quarter_and_keeps_state_size(kind: str) -> None:
    quantized, floats = layout_of(spec_of(kind)), layout_of(spec_of(kind, Reduction.FLOAT32))
    assert 3.7 < floats.gradient.nbytes / quantized.gradient.nbytes <= 3.75
    assert quantized.state_bytes == floats.state_bytes
    assert quantized == ReplicaJob(spec_of(kind)).layout


def test_non_finite_gradient_is_reported_as_with_float32() -> None:
    job = ReplicaJob(spec_of(MNIST_2NN))
    state = initial_state(job)
    state.view(np.float32)[...] = np.nan
    found, gradient = share(job, state, 0, 0, 8)
    assert math.isnan(found.loss_sum)
    assert not quantization.is_finite(gradient)


@pytest.mark.parametrize("count", [0, 9])
def test_buckets_are_announced_once_in_order_when_final(count: int) -> None:
    job = ReplicaJob(spec_of(MNIST_CNN))
    layout = job.layout.gradient
    gradient, seen = aligned_floats(layout.elements), dict[int, bytes]()

    def ready(bucket: int) -> None:
        assert bucket not in seen
        seen[bucket] = gradient[layout.slice_of(bucket)].tobytes()

    job.compute(initial_state(job), 0, 0, count, gradient=gradient, ready=ready)
    assert tuple(seen) == layout.send_order
    assert b"".join(seen[bucket] for bucket in sorted(seen)) == gradient.tobytes()


def test_nothing_compiles_after_warm_up() -> None:
    job = ReplicaJob(spec_of(MNIST_2NN))
    job.warm()
    before = count_kernels()
    state = initial_state(job)
    job.apply(state, 0, mean_of(job, [share(job, state, 0, 0, 9)[1]], 9), new_state(job))
    assert count_kernels() == before


def test_quantization_is_rejected_for_integer_sums() -> None:
    facts = open_data(PAGERANK, "")
    ranking = changed_spec(
        spec_of(MNIST_2NN),
        kind=PAGERANK,
        data_digest=facts.digest,
        samples=facts.samples,
        held_out=0,
        batch=facts.samples,
        payload_bytes=facts.payload_bytes,
    )
    for function in (layout_of, open_replica):
        refused: Callable[[JobSpec], object] = function
        with pytest.raises(JobError, match="sums integers"):
            refused(ranking)
