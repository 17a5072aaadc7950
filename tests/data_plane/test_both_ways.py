"""A connection on which a peer sends both its sums and the result, as in a ring."""

import asyncio
from dataclasses import replace

import pytest

from greedw_daemon.data_plane.plane import AttemptSpec
from greedw_p2p.ids import Incarnation, MemberId, NodeId

from .conftest import OPEN, PEER, Raw, chunk, raw_order, result_chunk, run_raw, until

THIRD = NodeId("8" * 32)
TURNS = [0, 1, 2, -1, -2, 3, -3, 4, -4, 5]
"""Chunks of sums, and with a minus those of results, after the first of each."""


def both_ways() -> AttemptSpec:
    """Return an order where the peer sends sums, and the result that it makes of all too."""
    order = raw_order(is_root=True)
    # This node sums for a third one, whom nobody can reach here.
    others = (*order.participants, MemberId(THIRD, Incarnation(1)))
    stripe = replace(order.stripes[0], up_parent=THIRD, down_parent=PEER.node, down_children=())
    return replace(order, stripes=(stripe,), participants=others)


@pytest.mark.parametrize("step", [1, 33, 100_000])
def test_sums_and_results_come_by_turns_on_one_connection(step: int) -> None:
    async def test(raw: Raw) -> None:
        await raw.connect()
        raw.begin(both_ways())
        frames = [result_chunk(-at, value=9.0) if at < 0 else chunk(at) for at in TURNS]
        stream = OPEN + b"".join([frames[0], result_chunk(0, value=9.0), *frames[1:]])
        for at in range(0, len(stream), step):
            raw.writer.write(stream[at : at + step])
            await asyncio.sleep(0)
        # Of the last chunk there is no result yet, but the sum.
        await until(lambda: bool((raw.result[1280:] == 4.0).all()))
        assert (raw.result[:1280] == 9.0).all()

    run_raw(test)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (chunk(0) + result_chunk(1), "chunk 1 of bucket 0 of the result came, chunk 0"),
        (result_chunk(0), "came before it was summed here"),
        (chunk(0) + chunk(0), "chunk 0 of bucket 0 came, chunk 1 of bucket 0 was due"),
    ],
)
def test_each_of_two_sequences_on_one_connection_is_held_to_its_order(
    sent: bytes, reason: str
) -> None:
    async def test(raw: Raw) -> None:
        await raw.connect()
        raw.begin(both_ways())
        raw.writer.write(OPEN + sent)
        event = await raw.broken()
        assert event.peer == PEER.node
        assert reason in event.reason

    run_raw(test)
