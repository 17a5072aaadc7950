"""Chunks without their zero cache lines give the same result with fewer bytes."""

from dataclasses import replace

import numpy as np
import pytest

from greedw_p2p.kernels import quantization
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.sparse_chunks import decode_sparse, encode_sparse, is_sparse_size

from .conftest import CHUNK_BYTES, LAYOUT, OPEN, Cluster, RawPeer, chunk, raw_spec, run, run_raw
from .plans import PLANS

NODES = 4


@pytest.mark.parametrize("lines", [2, 8, 9, 1000])
@pytest.mark.parametrize("value", [0.0, -0.0, np.nan, 1e-45])
def test_encoding_preserves_every_bit(lines, value):
    values, decoded = np.zeros(16 * lines, np.float32), np.ones(16 * lines, np.float32)
    values[-1] = value
    body = encode_sparse(values.view(np.uint8).data)
    assert is_sparse_size(len(body), values.nbytes)
    decode_sparse(body, decoded.view(np.uint8).data)
    assert decoded.tobytes() == values.tobytes()


def test_scattered_zeros_leave_a_chunk_dense():
    assert encode_sparse(memoryview((bytes(63) + b"1") * 100)) is None


def all_reduce(plan, kind, *, is_sparse):
    """Return the result and the bytes sent for vectors with a dense start and a few rows."""
    rng, found = np.random.default_rng(1), []

    async def scenario():
        async with Cluster(NODES) as cluster:
            for host in cluster.hosts:
                rows = rng.standard_normal((LAYOUT.elements // 16, 60), np.float32)
                rows[32:][rng.random(len(rows) - 32) > 0.02] = 0
                host.own[:], host.result[:] = rows[:, :16].ravel(), 1
                if kind is ElementKind.INT8_BLOCKS:
                    quantization.quantize(rows.ravel(), host.own)
            specs = cluster.striped(plan(NODES), layout=replace(LAYOUT, kind=kind))
            specs = {key: replace(spec, is_sparse=is_sparse) for key, spec in specs.items()}
            cluster.begin(specs)
            cluster.compute(specs)
            for host in cluster.hosts:
                await host.finished()
            found.extend({host.result.tobytes() for host in cluster.hosts})
            found.append(sum(host.plane.sent_bytes for host in cluster.hosts))

    run(scenario())
    return found


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ElementKind)
@pytest.mark.parametrize("plan", PLANS)
def test_sparse_all_reduce_has_the_same_result_with_fewer_bytes(plan, kind):
    dense, dense_bytes = all_reduce(plan, kind, is_sparse=False)
    sparse, sparse_bytes = all_reduce(plan, kind, is_sparse=True)
    assert sparse == dense
    assert sparse_bytes < dense_bytes / 2


BITMAP = bytes(-(-CHUNK_BYTES // 512))


@pytest.mark.parametrize(
    ("place", "body", "reason"),
    [
        (0, bytes(64) + BITMAP, "has 1 lines, its bitmap 0"),
        (0, b"\x80" + BITMAP[1:], "has 0 lines, its bitmap 1"),
        (0, bytes(63) + BITMAP, "came with a body of"),
        (0, bytes(CHUNK_BYTES) + BITMAP, "came with a body of"),
        (1, BITMAP, "expected chunk 0"),
    ],
    ids=["extra line", "missing line", "partial line", "too long", "out of order"],
)
def test_malformed_sparse_chunk_aborts_the_attempt(place, body, reason):
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        raw.begin(replace(raw_spec(is_root=True), is_sparse=True))
        raw.writer.write(OPEN + chunk(place, nbytes=len(body))[: -len(body)] + body)
        assert reason in (await raw.aborted()).reason

    run_raw(test)
