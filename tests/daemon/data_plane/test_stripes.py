"""Attempts with several stripes, whose reduce and broadcast trees differ."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from greedw_p2p.ids import Ballot, EntryIndex, NodeId
from greedw_p2p.kernels.summation import OVERFLOWED
from greedw_p2p.limits import (
    RECEIVE_SLOTS,
)
from greedw_p2p.reduction.content import content_digest
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from greedw_p2p.reduction.parts import Contribution

from .conftest import (
    LAYOUT,
    Cluster,
    Host,
    Trees,
    chain,
    member,
    node_id,
    run,
    stalled,
    star,
    until,
)
from .plans import PLANS, edges, random_chunk_bytes, random_stripes, ring, sharded_star, unequal

DEEP = BucketLayout((262_144,))
"""A layout larger than the windows and buffers of a few small chunks."""


@pytest.mark.slow_variants
@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("plan", PLANS)
def test_result_is_the_numpy_sum_along_each_stripes_tree_on_every_node(
    plan: Callable[[int], list[Trees]], count: int
) -> None:
    async def scenario() -> None:
        async with Cluster(count) as cluster:
            before = [host.own.copy() for host in cluster.hosts]
            for index in (1, 2, 3):
                specs = cluster.striped(plan(count), index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
            assert sum(host.dials for host in cluster.hosts) == edges(plan(count))
            for host, own in zip(cluster.hosts, before, strict=True):
                assert host.own.tobytes() == own.tobytes(), "a retry needs the local sums"

    run(scenario())


@pytest.mark.parametrize("plan", PLANS)
def test_integer_sums_are_bit_identical_for_any_plan(
    plan: Callable[[int], list[Trees]],
) -> None:
    layout = BucketLayout(LAYOUT.buckets, ElementKind.INT64)
    rng = np.random.default_rng(5)
    parts = rng.integers(-(2**61), 2**61, (4, layout.elements // 2))
    parts[:, 17] = 2**62  # the sum overflows
    expected = parts.sum(axis=0)
    expected[17] = OVERFLOWED

    async def scenario() -> None:
        async with Cluster(4) as cluster:
            for host, part in zip(cluster.hosts, parts, strict=True):
                host.own[:] = part.view(np.float32)
            specs = cluster.striped(plan(4), layout=layout)
            cluster.begin(specs)
            cluster.compute(specs)
            for host in cluster.hosts:
                event = await host.finished()
                assert event.digest == content_digest(memoryview(expected.tobytes()))
                assert host.result.tobytes() == expected.tobytes()

    run(scenario())


def test_leader_receives_reports_once_and_all_nodes_receive_the_same_outcome() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            specs = cluster.striped(ring(4))
            cluster.begin(specs)
            cluster.compute([3, 1, 2, 0])
            events = [await host.finished() for host in cluster.hosts]
            assert events[0].contributions == tuple(Contribution(member(n), n, 1) for n in range(4))
            assert [report.node for report in events[0].reports] == [node_id(n) for n in range(4)]
            assert [cell.writer for cell in events[0].links] == [node_id(n) for n in range(4)]
            for event in events[1:]:
                assert (event.outcome, event.digest) == (events[0].outcome, events[0].digest)
                assert (event.contributions, event.reports, event.links) == ((), (), ())

    run(scenario())


def test_empty_layout_carries_only_metrics_on_the_first_stripe() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            specs = cluster.striped(ring(4), layout=BucketLayout(()))
            assert [stripe.number for stripe in specs[1].stripes] == [0]
            cluster.begin(specs)
            cluster.compute(specs)
            for host in cluster.hosts:
                event = await host.finished()
                assert event.digest == b""
                assert event.outcome.samples == 10

    run(scenario())


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "buckets", [(16,), (16, 16, 32), (48, 16, 1600), (16, 4096 + 16, 64)], ids=str
)
@pytest.mark.parametrize("chunk_bytes", [64, 100, 65_536])
def test_result_is_correct_for_tiny_buckets_and_sizes_that_do_not_divide_evenly(
    buckets: tuple[int, ...], chunk_bytes: int
) -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            for index, stripes in enumerate((ring(3), unequal(3)), start=1):
                specs = cluster.striped(
                    stripes, layout=BucketLayout(buckets), chunk_bytes=chunk_bytes, index=index
                )
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)

    run(scenario())


@pytest.mark.slow_variants
@pytest.mark.parametrize("late", [0, 1, 2, 3])
@pytest.mark.parametrize("plan", [ring, unequal])
def test_node_that_starts_late_receives_data_sent_earlier(
    plan: Callable[[int], list[Trees]], late: int
) -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            cluster.begin(first := cluster.striped(plan(4)))
            cluster.compute(first)
            await cluster.check_result(first)
            specs = cluster.striped(plan(4), index=2, window_chunks=2)
            early = [number for number in specs if number != late]
            for number in early:
                cluster.hosts[number].begin(specs[number])
            cluster.compute(early)
            await stalled(cluster.hosts[early[0]])
            cluster.hosts[late].begin(specs[late])
            cluster.compute([late])
            await cluster.check_result(specs)

    run(scenario())


def test_broadcast_child_that_connects_after_the_reduction_gets_the_whole_result() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            # Node 2 reduces to node 0 and gets the result from node 1, which it cannot reach yet.
            specs = cluster.striped([(1, {1: 0, 2: 0}, {1: 0, 2: 1})], window_chunks=100)
            cluster.begin({number: specs[number] for number in (0, 1)})
            cluster.hosts[2].blocked.add(node_id(1))
            cluster.hosts[2].begin(specs[2])
            cluster.compute(specs)
            root = await cluster.hosts[0].finished()
            await until(
                lambda: cluster.hosts[1].plane.phase() == "broadcast: waiting for lab-2 to connect"
            )
            assert cluster.hosts[1].events.empty(), "node 1 still has to forward the result"
            cluster.hosts[2].blocked.clear()
            for number in (1, 2):
                assert (await cluster.hosts[number].finished()).digest == root.digest
            expected = cluster.expected(specs).tobytes()
            assert cluster.hosts[2].result.tobytes() == expected

    run(scenario())


def test_attempt_finishes_only_when_all_stripes_have_finished() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            # Both stripes reduce to node 0 and wait for the second bucket of node 2.
            layout = BucketLayout((32, 32))
            specs = cluster.striped([(1, star(3), star(3)), (1, chain(3), chain(3))], layout=layout)
            for number in (0, 1):
                cluster.hosts[number].begin(specs[number])
            cluster.compute([0, 1])
            cluster.hosts[2].begin(specs[2])
            cluster.hosts[2].compute(buckets=1)
            await stalled(cluster.hosts[0])
            assert all(host.events.empty() for host in cluster.hosts)
            cluster.hosts[2].compute()
            await cluster.check_result(specs)

    run(scenario())


def links_of(host: Host) -> dict[tuple[NodeId, int], Any]:
    """Return a node's bulk connections by peer and stripe, which no public API exposes."""
    plane: Any = host.plane
    links: dict[tuple[NodeId, int], Any] = plane._links
    return links


def link_between(host: Host, peer: NodeId, stripe: int) -> Any:
    (link,) = links_of(host)[peer, stripe]
    return link


@pytest.mark.parametrize("stripe", [0, 1, 3])
def test_losing_a_link_of_any_stripe_aborts_the_attempt_at_both_ends(
    stripe: int,
) -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            specs = cluster.striped(ring(4), layout=BucketLayout((64, 4096)))
            cluster.begin(specs)
            for host in cluster.hosts:
                host.compute(buckets=1)  # part of the result arrives
            for host in cluster.hosts:
                await stalled(host)
            sender = cluster.hosts[(stripe + 1) % 4]
            receiver = cluster.hosts[(stripe + 2) % 4]
            link_between(sender, node_id(receiver.number), stripe)._transport.abort()
            for host, other in ((sender, receiver), (receiver, sender)):
                event = await host.aborted()
                assert event.peer == node_id(other.number)
                assert host.plane.phase() == "idle"
            # The other nodes learn of the failure through consensus. The next attempt redials the
            # link.
            dials = sum(host.dials for host in cluster.hosts)
            again = cluster.striped(ring(4), index=1, ballot=1)
            cluster.begin(again)
            cluster.compute(again)
            await cluster.check_result(again)
            assert sum(host.dials for host in cluster.hosts) == dials + 1

    run(scenario())


@pytest.mark.parametrize("stripe", [0, 2])
def test_link_lost_before_the_parent_starts_is_replaced_and_all_data_is_resent(
    stripe: int,
) -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            specs = cluster.striped(ring(3), window_chunks=100)
            for number in (1, 0):
                cluster.hosts[number].begin(specs[number])
                cluster.hosts[number].compute()
            # In stripe 0, node 1 sends to node 2. In stripe 2, node 0 sends to node 2 via node 1.
            await until(lambda: (node_id(2), stripe) in links_of(cluster.hosts[1]))
            await stalled(cluster.hosts[1])
            accepted = len(cluster.hosts[2].accepted)
            link_between(cluster.hosts[1], node_id(2), stripe)._transport.abort()
            await until(lambda: len(cluster.hosts[2].accepted) > accepted)
            cluster.hosts[2].begin(specs[2])
            cluster.hosts[2].compute()
            await cluster.check_result(specs)

    run(scenario())


def test_a_second_connection_supersedes_those_of_its_own_stripe_only() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            specs = cluster.striped(ring(3))
            cluster.begin(specs)
            cluster.compute(specs)
            await cluster.check_result(specs)
            host = cluster.hosts[2]
            before = {key: links[0] for key, links in links_of(host).items()}
            lost = node_id(1), 0
            # The other end loses the connection without closing it, as after a power failure.
            links_of(cluster.hosts[1]).pop((node_id(2), 0))
            again = cluster.striped(ring(3), index=2)
            cluster.begin(again)
            cluster.compute(again)
            await cluster.check_result(again)
            after = {key: links[0] for key, links in links_of(host).items()}
            assert after.keys() == before.keys()
            assert [key for key in after if after[key] is not before[key]] == [lost]

    run(scenario())


@pytest.mark.slow_variants
@pytest.mark.parametrize("first", PLANS)
@pytest.mark.parametrize("second", PLANS)
def test_higher_ballot_with_different_stripes_replaces_a_running_attempt(
    first: Callable[[int], list[Trees]], second: Callable[[int], list[Trees]]
) -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            for index in (1, 2):
                old = cluster.striped(first(4), index=index)
                cluster.begin(old)
                cluster.compute([1, 2, 3])  # node 0 is silent: windows fill up and wait
                await stalled(cluster.hosts[3])
                new = cluster.striped(second(4), index=index, ballot=1)
                cluster.begin(new)
                cluster.compute(new)
                await cluster.check_result(new)
            assert all(host.events.empty() for host in cluster.hosts)

    run(scenario())


def test_the_next_attempt_works_on_the_same_connections_after_a_cancel() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            old = cluster.striped(ring(4))
            cluster.begin(old)
            cluster.compute([1, 2, 3])
            for host in cluster.hosts:
                await stalled(host)
            await until(lambda: sum(host.dials for host in cluster.hosts) == edges(ring(4)))
            for host in cluster.hosts:
                await stalled(host)
                host.plane.cancel(EntryIndex(1), Ballot(0, node_id(0)))
                assert host.plane.phase() == "idle"
            new = cluster.striped(ring(4), index=2)
            cluster.begin(new)
            cluster.compute(new)
            await cluster.check_result(new)
            assert sum(host.dials for host in cluster.hosts) == edges(ring(4))

    run(scenario())


@pytest.mark.parametrize("stripe", [0, 2])
def test_root_of_every_stripe_checks_the_number_of_work_units(
    stripe: int,
) -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            specs = cluster.striped(sharded_star(3))
            # The root of one stripe expects one more work unit than the nodes compute.
            specs[stripe] = replace(specs[stripe], total_units=4)
            cluster.begin(specs)
            cluster.compute(specs)
            event = await cluster.hosts[stripe].aborted()
            assert event.peer == node_id(stripe)
            assert event.reason == "3 units were summed, the round has 4"

    run(scenario())


def test_plan_mismatch_is_detected_at_both_ends_of_a_common_stripe() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            cluster.hosts[0].begin(cluster.striped(sharded_star(2))[0])
            other = cluster.striped([(1, star(2), star(2))], plan_digest=b"q" * 16)
            cluster.hosts[1].begin(other[1])
            for host in cluster.hosts:
                event = await host.aborted()
                assert "has plan" in event.reason

    run(scenario())


def test_stream_for_an_unknown_stripe_is_reported_as_a_plan_mismatch() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            stripes = [(1, star(2), star(2)), (1, {0: 1}, {0: 1})]
            cluster.hosts[1].begin(cluster.specs({0: 1})[1])
            cluster.hosts[0].begin(cluster.striped(stripes, plan_digest=b"q" * 16)[0])
            event = await cluster.hosts[1].aborted()
            assert event.peer == node_id(0)
            assert "lab-0 has plan" in event.reason

    run(scenario())


def test_ring_does_not_deadlock_when_blocked_sums_precede_results_on_a_connection() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            for window in (1, 3, RECEIVE_SLOTS + 3):
                specs = cluster.striped(
                    ring(3), index=window, layout=DEEP, window_chunks=window, chunk_bytes=4096
                )
                for host in cluster.hosts:
                    host.own = np.ones(DEEP.elements, np.float32) * (1 + host.number)
                    host.result = np.zeros(DEEP.elements, np.float32)
                cluster.begin(specs)
                cluster.compute([0, 1])
                await stalled(cluster.hosts[0])
                cluster.compute([2])
                await cluster.check_result(specs)

    run(scenario())


@pytest.mark.slow
def test_random_stripes_and_chunk_sizes_give_the_correct_result() -> None:
    async def scenario() -> None:
        rng = np.random.default_rng(7)
        async with Cluster(5) as cluster:
            for index in range(1, 40):
                specs = cluster.striped(
                    random_stripes(rng, 5),
                    index=index,
                    chunk_bytes=random_chunk_bytes(rng),
                    window_chunks=int(rng.choice([1, 2, 9, 64])),
                    send_buffer_bytes=int(rng.choice([0, 4096, 65_536])),
                )
                for number in map(int, rng.permutation(5)):
                    cluster.hosts[number].begin(specs[number])
                    if rng.random() < 0.5:
                        await asyncio.sleep(0)
                    cluster.hosts[number].compute()
                await cluster.check_result(specs)

    run(scenario(), timeout_s=120)  # it needs 3 s of CPU time, and a busy host gives it a fraction


def test_metrics_of_the_last_attempt_cover_all_stripes() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            for index in (1, 2):
                specs = cluster.striped(ring(4), index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
            for host in cluster.hosts:
                plane = host.plane
                assert 0 <= plane.last_wait_us() <= plane.last_transfer_us()
                # 2 (N - 1) / N of the vector, plus headers.
                assert 1.5 * LAYOUT.nbytes < plane.sent_bytes < 1.7 * LAYOUT.nbytes + 5000

    run(scenario())
