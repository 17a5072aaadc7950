"""All-reduces of bfloat16 blocks give the same result on every node, for any trees."""

import numpy as np
import pytest

from greedw_p2p.kernels import bfloat16
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from tests.support.bfloat16_blocks import assert_same_bits, packed, rounded, unpacked

from .conftest import LAYOUT, Cluster, run
from .plans import PLANS

NODES = 4
DIVISOR = np.float32(7)
"""The divisor in the cluster's attempt specs."""

FLOATS = 5 * bfloat16.EXACT_VALUES
HALVES = (LAYOUT.elements // 16 - 5) * bfloat16.ROUNDED_VALUES
PACKED_LAYOUT = BucketLayout(LAYOUT.buckets, ElementKind.BFLOAT16_BLOCKS)


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_sparse", [True, False])
@pytest.mark.parametrize("plan", PLANS)
def test_every_node_gets_the_rounded_mean_although_one_share_is_empty(plan, is_sparse):
    # The partial sums of these integers are exact in any order.
    rng = np.random.default_rng(5)
    halves = rng.integers(64, size=(NODES, HALVES)).astype(np.float32)
    floats = rng.integers(2**20, size=(NODES, FLOATS)).astype(np.float32)
    halves[0] = floats[0] = halves[:, : HALVES // 3] = 0
    bfloat16.warm_sums()
    results = set()

    async def scenario():
        async with Cluster(NODES) as cluster:
            for host, own in zip(cluster.hosts, map(packed, halves, floats), strict=True):
                host.own[:] = own
            specs = cluster.striped(plan(NODES), layout=PACKED_LAYOUT, is_sparse=is_sparse)
            cluster.begin(specs)
            cluster.compute(specs)
            for host in cluster.hosts:
                await host.finished()
                results.add(host.result.tobytes())

    run(scenario())
    (result,) = results
    found = unpacked(np.frombuffer(bytearray(result), np.float32), HALVES, FLOATS)
    assert_same_bits(found[0], rounded(sum(halves) / DIVISOR))
    assert_same_bits(found[1], sum(floats) / DIVISOR)
