"""Shares with int8-quantized sums: successive parts are added as floats."""

import math

import numpy as np
from threadpoolctl import threadpool_limits

from greedw_daemon.worker.messages import Computed
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels import quantization
from greedw_p2p.kernels.arrays import Floats
from tests.support.replica_job import ReplicaJob
from tests.support.specs import changed_spec
from tests.support.worker.steps import gradient_of, new_state

from .conftest import InProcessJob, only, share


def dequantized(quantized: Floats) -> Floats:
    found = np.empty(60 * quantized.size // 16, np.float32)
    quantization.dequantize(quantized, found)
    return found.reshape(-1, 60)


def test_extended_share_matches_round_sum_within_one_quantization_step_per_part(
    spec: JobSpec,
) -> None:
    quantized = changed_spec(spec, reduction=Reduction.INT8)
    with threadpool_limits(1):
        job, handled = ReplicaJob(quantized), InProcessJob(quantized)
        state = new_state(job)
        job.initial_state(state)
        handled.send(share((112, 16), (64, 8)), share((72, 40), extends=True))
        expected = dequantized(gradient_of(job, state, 1, 64, 64)[0])
        found = dequantized(handled.memory.own_sum)
        handled.close()
    errors, peaks = np.abs(found - expected).max(axis=1), np.abs(expected).max(axis=1)
    assert errors.max() > 0
    assert (errors <= 6 * peaks / 127).all()


def test_loss_is_nan_if_a_part_is_not_finite(spec: JobSpec) -> None:
    with threadpool_limits(1):
        handled = InProcessJob(changed_spec(spec, reduction=Reduction.INT8))
        (finite,) = only(handled.send(share((64, 20))), Computed)
        handled.memory.own_sum[0] = np.nan
        (broken,) = only(handled.send(share((100, 5), extends=True)), Computed)
        handled.close()
    assert math.isfinite(finite.metric_sums.loss_sum)
    assert math.isnan(broken.metric_sums.loss_sum)
