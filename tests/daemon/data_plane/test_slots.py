"""Receive slots for chunks that await summation, and their reuse between attempts."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from greedw_daemon.data_plane.attempt_spec import AttemptChunks, AttemptSpec, ReceiveSlots
from greedw_p2p.limits import (
    CHUNK_BYTES_MAX,
    MIB,
    RECEIVE_SLOTS,
    RECEIVE_SLOTS_BYTES_MAX,
    RECEIVE_SLOTS_MIN,
)
from greedw_p2p.reduction.layout import BucketLayout

from .conftest import Cluster, Trees
from .plans import ring, sharded_star


@pytest.mark.parametrize("count", [2, 8, 40])
@pytest.mark.parametrize("plan", [ring, sharded_star])
def test_receive_slot_memory_is_bounded_across_all_stripes(
    plan: Callable[[int], list[Trees]], count: int
) -> None:
    cluster = Cluster(2)
    layout = BucketLayout((25_000_000 // 16 * 16,))
    specs = cluster.striped(plan(count), layout=layout, chunk_bytes=CHUNK_BYTES_MAX)
    for spec in list(specs.values())[:2]:
        slots = ReceiveSlots()
        shapes = [found.shape for found in slots.of(spec, AttemptChunks.of(spec, None))]
        children = sum(shape[0] for shape in shapes)
        assert children == sum(len(stripe.up_children) for stripe in spec.stripes)
        least = RECEIVE_SLOTS_MIN * children * CHUNK_BYTES_MAX
        assert slots.nbytes <= max(RECEIVE_SLOTS_BYTES_MAX, least)
        assert {shape[1] for shape in shapes} <= set(range(RECEIVE_SLOTS_MIN, RECEIVE_SLOTS + 1))
        if count == 8:
            assert slots.nbytes < 32 * MIB


def test_chunks_are_reused_for_the_same_plan_and_slots_while_they_are_large_enough() -> None:
    cluster = Cluster(2)

    def spec(**changes: Any) -> AttemptSpec:
        return cluster.striped(ring(4), **changes)[0]

    slots = ReceiveSlots()
    chunks = AttemptChunks.of(spec(), None)
    before = slots.of(spec(), chunks)
    assert AttemptChunks.of(spec(index=2), chunks) is chunks
    assert np.shares_memory(before[1], slots.of(spec(index=2), chunks)[1])
    smaller = spec(index=3, chunk_bytes=1024)
    others = AttemptChunks.of(smaller, chunks)
    assert others is not chunks
    held = slots.nbytes
    slots.of(smaller, others)
    assert slots.nbytes == held
    larger = spec(index=4, chunk_bytes=8192)
    slots.of(larger, AttemptChunks.of(larger, others))
    assert slots.nbytes == 2 * held


@pytest.mark.parametrize(("chunk_bytes", "count"), [(MIB // 16, 8), (MIB // 4, 4), (MIB // 2, 2)])
def test_a_child_has_fewer_slots_for_larger_chunks(chunk_bytes: int, count: int) -> None:
    layout = BucketLayout((4 * MIB,))
    spec = Cluster(2).striped(ring(4), layout=layout, chunk_bytes=chunk_bytes)[0]
    assert {found.shape[1] for found in ReceiveSlots().of(spec, AttemptChunks.of(spec, None))} == {
        count
    }
