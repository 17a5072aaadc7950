"""A connection on which a peer sends both partial sums and the result, as in a ring."""

import asyncio
from dataclasses import replace

import pytest

from greedw_daemon.data_plane.plane import AttemptSpec
from greedw_p2p.ids import Incarnation, MemberId, NodeId

from .conftest import OPEN, PEER, RawPeer, chunk, raw_spec, result_chunk, run_raw, until

THIRD = NodeId("8" * 32)
CHUNK_ORDER = [0, 1, 2, -1, -2, 3, -3, 4, -4, 5]
"""Chunk order on the wire: partial sums, and result chunks as negative numbers.

The test inserts result chunk 0 after the first entry.
"""


def interleaved_spec() -> AttemptSpec:
    """Return a spec in which the peer is both a reduce child and the broadcast parent."""
    spec = raw_spec(is_root=True)
    # The reduce parent is a third node, which is unreachable in this test.
    others = (*spec.participants, MemberId(THIRD, Incarnation(1)))
    stripe = replace(spec.stripes[0], up_parent=THIRD, down_parent=PEER.node, down_children=())
    return replace(spec, stripes=(stripe,), participants=others)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 33, 100_000])
def test_partial_sums_and_results_are_interleaved_on_one_connection(step: int) -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        raw.begin(interleaved_spec())
        frames = [result_chunk(-at, value=9.0) if at < 0 else chunk(at) for at in CHUNK_ORDER]
        stream = OPEN + b"".join([frames[0], result_chunk(0, value=9.0), *frames[1:]])
        for at in range(0, len(stream), step):
            raw.writer.write(stream[at : at + step])
            await asyncio.sleep(0)
        # The last chunk holds the partial sum, because its result has not arrived.
        await until(lambda: bool((raw.result[1280:] == 4.0).all()))
        assert (raw.result[:1280] == 9.0).all()

    run_raw(test)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (chunk(0) + result_chunk(1), "chunk 1 of bucket 0 of the result came, expected chunk 0"),
        (result_chunk(0), "came before it was summed here"),
        (chunk(0) + chunk(0), "chunk 0 of bucket 0 came, expected chunk 1 of bucket 0"),
    ],
)
def test_chunk_order_is_enforced_for_both_streams_on_one_connection(
    sent: bytes, reason: str
) -> None:
    async def test(raw: RawPeer) -> None:
        await raw.connect()
        raw.begin(interleaved_spec())
        raw.writer.write(OPEN + sent)
        event = await raw.aborted()
        assert event.peer == PEER.node
        assert reason in event.reason

    run_raw(test)
