"""Int8 all-reduces give the same result on every node, for any trees and chunk size."""

from collections.abc import Callable

import numpy as np
import pytest

from greedw_p2p.kernels import quantization
from greedw_p2p.reduction.layout import BucketLayout, ElementKind

from .conftest import LAYOUT, Cluster, Trees, Vector, run
from .plans import PLANS

NODES = 4
DIVISOR = 7
"""The divisor in the cluster's attempt specs."""

NUMBERS = 60 * LAYOUT.elements // 16
QUANTIZED_LAYOUT = BucketLayout(LAYOUT.buckets, ElementKind.INT8_BLOCKS)


def all_reduce(plan: Callable[[int], list[Trees]], parts: list[Vector], **sizes: int) -> Vector:
    """All-reduce ``parts`` and return the result, which must be identical on all nodes."""
    found: list[bytes] = []

    async def scenario() -> None:
        async with Cluster(NODES) as cluster:
            for host, part in zip(cluster.hosts, parts, strict=True):
                quantization.quantize(part, host.own)
            specs = cluster.striped(plan(NODES), layout=QUANTIZED_LAYOUT, **sizes)
            cluster.begin(specs)
            cluster.compute(specs)
            digests = {(await host.finished()).digest for host in cluster.hosts}
            assert len(digests) == 1
            found.extend({host.result.tobytes() for host in cluster.hosts})

    run(scenario())
    (only,) = found
    return np.frombuffer(only, np.float32)


@pytest.mark.slow_variants
@pytest.mark.parametrize("plan", PLANS)
def test_result_is_the_mean_within_one_quantization_step_per_hop(
    plan: Callable[[int], list[Trees]],
) -> None:
    rng = np.random.default_rng(5)
    parts = [rng.standard_normal(NUMBERS).astype(np.float32) for _ in range(NODES)]
    quantized = all_reduce(plan, parts)
    mean = np.empty(NUMBERS, np.float32)
    quantization.dequantize(quantized, mean)
    steps = sum(np.abs(part.reshape(-1, 60)).max(axis=1) for part in parts) / 127 / DIVISOR
    errors = np.abs(mean - sum(parts) / DIVISOR).reshape(-1, 60).max(axis=1)
    assert errors.max() > 0
    assert (errors <= NODES * steps).all()
    assert (
        quantized.tobytes() == all_reduce(plan, parts, chunk_bytes=192, window_chunks=2).tobytes()
    )


def test_non_finite_value_makes_only_its_quantization_block_nan() -> None:
    parts = [np.ones(NUMBERS, np.float32) for _ in range(NODES)]
    parts[2][61] = np.inf
    mean = np.empty(NUMBERS, np.float32)
    quantization.dequantize(all_reduce(PLANS[0], parts), mean)
    assert np.isnan(mean[60:120]).all()
    assert np.isfinite(mean[:60]).all()
    assert np.isfinite(mean[120:]).all()
