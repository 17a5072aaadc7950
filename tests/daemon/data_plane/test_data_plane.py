"""Several data planes in one event loop, over real sockets on loopback."""

import asyncio
import errno
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from greedw_p2p.ids import (
    Ballot,
    EntryIndex,
    LineageId,
)
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Contribution, MetricSums
from tests.support.idle_clock import run_on_idle_clock

from .conftest import (
    LAYOUT,
    Cluster,
    chain,
    member,
    node_id,
    random_tree,
    run,
    stalled,
    star,
    until,
)
from .plans import random_chunk_bytes


@pytest.mark.slow_variants
@pytest.mark.parametrize("count", [1, 2, 4, 8])
@pytest.mark.parametrize("tree", [star, chain, random_tree])
def test_result_is_the_numpy_sum_of_the_tree_on_every_node(
    tree: Callable[[int], dict[int, int]], count: int
) -> None:
    async def scenario() -> None:
        async with Cluster(count) as cluster:
            before = [host.own.copy() for host in cluster.hosts]
            for index in (1, 2, 3):
                specs = cluster.specs(tree(count), index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
            assert sum(host.dials for host in cluster.hosts) == count - 1
            for host, own in zip(cluster.hosts, before, strict=True):
                assert host.own.tobytes() == own.tobytes(), "a retry needs the local sums"

    run(scenario())


def test_root_collects_contributions_metrics_reports_and_links() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            specs = cluster.specs(chain(4))
            cluster.begin(specs)
            cluster.compute([3, 1, 2, 0])
            event = await cluster.hosts[0].finished()
            loss = 0.0 + (0.1 + (0.2 + 0.1 * 3))
            assert event.outcome == MetricSums(10, loss, 6)
            assert event.contributions == tuple(Contribution(member(n), n, 1) for n in range(4))
            assert [report.node for report in event.reports] == [node_id(n) for n in range(4)]
            assert [cell.writer for cell in event.links] == [node_id(n) for n in range(4)]
            for host in cluster.hosts[1:]:
                other = await host.finished()
                assert other.outcome == event.outcome
                assert other.contributions == ()

    run(scenario())


def test_empty_layout_carries_only_metrics() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            untouched = cluster.hosts[2].result.copy()
            specs = cluster.specs(random_tree(4), layout=BucketLayout(()))
            cluster.begin(specs)
            cluster.compute(specs)
            for host in cluster.hosts:
                event = await host.finished()
                assert event.digest == b""
                assert event.outcome.samples == 10
            assert (cluster.hosts[2].result == untouched).all()

    run(scenario())


@pytest.mark.parametrize("late", [0, 1, 2])
def test_node_that_starts_late_receives_data_sent_earlier(late: int) -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            cluster.begin(first := cluster.specs(chain(4)))
            cluster.compute(first)
            await cluster.check_result(first)
            specs = cluster.specs(chain(4), index=2)
            early = [number for number in specs if number != late]
            for number in early:
                cluster.hosts[number].begin(specs[number])
            cluster.compute(early)
            # The late node runs no attempt, so the streams of entry 2 wait unread.
            assert cluster.hosts[late].plane.phase() == "idle"
            await asyncio.wait([asyncio.create_task(stalled(cluster.hosts[late - 1 or 2]))])
            cluster.hosts[late].begin(specs[late])
            cluster.compute([late])
            await cluster.check_result(specs)

    run(scenario())


def test_bucket_is_sent_before_the_next_one_is_ready() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            specs = cluster.specs(star(2))
            cluster.begin(specs)
            for host in cluster.hosts:
                host.compute(buckets=1)
            size = LAYOUT.buckets[0]
            expected = cluster.expected(specs)[:size].tobytes()
            await until(lambda: cluster.hosts[1].result[:size].tobytes() == expected)
            assert cluster.hosts[1].plane.phase() == "compute: waiting for chunk 4 of this node"
            cluster.compute(specs)
            await cluster.check_result(specs)

    run(scenario())


def test_edge_can_reverse_direction_on_the_same_connection() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            for index, parents in enumerate([{1: 0, 2: 1}, {0: 1, 1: 2}, {0: 1, 2: 1}], start=1):
                specs = cluster.specs(parents, index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
            assert [host.dials for host in cluster.hosts] == [0, 1, 1]

    run(scenario())


def test_higher_ballot_replaces_a_running_attempt_and_stale_frames_are_skipped() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            for index in range(1, 6):
                old = cluster.specs(chain(4), index=index)
                cluster.begin(old)
                # Node 0 is silent, so the windows of the others fill up and wait.
                cluster.compute([1, 2, 3])
                await stalled(cluster.hosts[3])
                new = cluster.specs(star(4), index=index, ballot=1)
                cluster.begin(new)
                cluster.compute(new)
                await cluster.check_result(new)
            assert all(host.events.empty() for host in cluster.hosts)

    run(scenario())


def test_the_next_attempt_works_on_the_same_connections_after_a_cancel() -> None:
    async def scenario() -> None:
        async with Cluster(4) as cluster:
            old = cluster.specs(random_tree(4))
            cluster.begin(old)
            cluster.compute([1, 2, 3])
            for host in cluster.hosts:
                await stalled(host)
                host.plane.cancel(EntryIndex(1), Ballot(0, node_id(0)))
                assert host.plane.phase() == "idle"
            new = cluster.specs(random_tree(4), index=2)
            cluster.begin(new)
            cluster.compute(new)
            await cluster.check_result(new)
            assert sum(host.dials for host in cluster.hosts) == 3

    run(scenario())


def test_cancel_of_another_attempt_changes_nothing() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            specs = cluster.specs(star(2))
            cluster.begin(specs)
            cluster.hosts[0].plane.cancel(EntryIndex(1), Ballot(1, node_id(0)))
            cluster.compute(specs)
            await cluster.check_result(specs)

    run(scenario())


@pytest.mark.parametrize(
    ("killed", "phase"),
    [
        (2, "reduce: waiting for chunk 2 of lab-2"),
        (0, "broadcast: waiting for chunk 2 of lab-0"),
    ],
)
def test_neighbor_that_dies_during_an_attempt_is_reported_with_the_phase(
    killed: int, phase: str
) -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            # The first buckets are small, so all nodes have two result chunks before the failure.
            layout = BucketLayout((16, 16, 4096))
            specs = cluster.specs(chain(3), layout=layout, window_chunks=3)
            cluster.begin(specs)
            for host in cluster.hosts:
                host.compute(buckets=2 if host.number == killed else None)
            await until(lambda: cluster.hosts[1].plane.phase() == phase)
            await cluster.hosts[killed].close()
            event = await cluster.hosts[1].aborted()
            assert event.peer == node_id(killed)
            assert event.phase == phase
            assert "closed the connection" in event.reason
            assert cluster.hosts[1].plane.phase() == "idle"

    run(scenario())


def test_a_connection_lost_between_attempts_is_dialled_again() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            for index in (1, 2, 3):
                specs = cluster.specs(chain(3), index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
                cluster.hosts[1].accepted[-1].abort()
                cluster.hosts[1].dialled[-1].abort()
            assert [host.dials for host in cluster.hosts] == [0, 3, 3]

    run(scenario())


def test_connection_lost_before_the_parent_starts_is_replaced_and_all_data_is_resent() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            specs = cluster.specs(chain(3))
            for number in (2, 1):
                cluster.hosts[number].begin(specs[number])
                cluster.hosts[number].compute()
            await stalled(cluster.hosts[1])
            await until(lambda: len(cluster.hosts[1].dialled) == 1)
            cluster.hosts[1].dialled[0].abort()
            await until(lambda: len(cluster.hosts[0].accepted) == 2)
            cluster.hosts[0].begin(specs[0])
            cluster.hosts[0].compute()
            await cluster.check_result(specs)

    run(scenario())


ONE_CHUNK = BucketLayout((16,))


async def finish_without_the_child(cluster: Cluster) -> None:
    """Let host 0 finish an attempt, of whose frames host 1 has read none."""
    parent, child = cluster.hosts
    specs = cluster.specs(star(2), layout=ONE_CHUNK)
    for host in cluster.hosts:
        host.own, host.result = host.own[:16], host.result[:16]
    child.begin(specs[1])
    child.compute()
    await until(lambda: bool(child.plane.flows()))
    child.dialled[0].pause_reading()
    parent.begin(specs[0])
    parent.compute()
    await parent.finished()


@pytest.mark.parametrize("has_next_attempt", [False, True])
def test_child_aborts_if_its_parent_has_finished_and_the_result_is_lost(has_next_attempt) -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            parent, child = cluster.hosts
            await finish_without_the_child(cluster)
            if has_next_attempt:
                parent.begin(cluster.specs(star(2), layout=ONE_CHUNK, index=2)[0])

            child.dialled[0].abort()

            assert (await child.aborted()).peer == node_id(0)
            assert parent.plane.is_busy() is has_next_attempt

    run(scenario())


def test_lost_result_aborts_an_attempt_also_if_the_next_one_reverses_the_edge() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            parent, child = cluster.hosts
            await finish_without_the_child(cluster)
            parent.accepted[0].abort()
            await until(lambda: not parent.plane.flows())
            parent.begin(cluster.specs({0: 1}, layout=ONE_CHUNK, index=2)[0])
            parent.compute()
            await until(lambda: any(link.is_held for link in child.plane.flows()))

            child.dialled[0].abort()

            def has_failed() -> bool:
                child.plane.tick(0)
                return not (child.events.empty() and parent.events.empty())

            await until(has_failed)
            await (parent if child.events.empty() else child).aborted()

    run(scenario())


def test_a_parent_that_cannot_be_reached_aborts_the_attempt_within_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("greedw_daemon.data_plane.dialer.DEADLINE_S", 0.3)

    async def scenario() -> None:
        async with Cluster(2) as cluster:
            cluster.hosts[0].server.close()
            await cluster.hosts[0].server.wait_closed()
            cluster.hosts[1].begin(cluster.specs(star(2))[1])
            event = await cluster.hosts[1].aborted()
            assert event.peer == node_id(0)
            assert event.phase == "connecting to lab-0"
            assert "no bulk connection within 0.3 s" in event.reason
            assert f"[Errno {errno.ECONNREFUSED}]" in event.reason
            assert cluster.hosts[1].dials > 1

    run_on_idle_clock(asyncio.wait_for(scenario(), 30))


@pytest.mark.parametrize("field", ["view_digest", "plan_digest"])
def test_view_or_plan_mismatch_is_detected_at_both_ends_and_the_connection_survives(
    field: str,
) -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            specs = cluster.specs(star(2))
            odd: dict[str, Any] = {field: b"x" * 16}
            cluster.hosts[0].begin(specs[0])
            cluster.hosts[1].begin(replace(specs[1], **odd))
            cluster.compute([0, 1])
            for host, peer in ((cluster.hosts[0], 1), (cluster.hosts[1], 0)):
                event = await host.aborted()
                assert event.peer == node_id(peer)
                assert f"lab-{peer}" in event.reason
                assert field.removesuffix("_digest") in event.reason
            again = cluster.specs(star(2), index=2)
            cluster.begin(again)
            cluster.compute(again)
            await cluster.check_result(again)
            assert cluster.hosts[1].dials == 1

    run(scenario())


def test_stream_from_a_node_that_is_not_a_child_is_rejected_by_name() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            specs = cluster.specs({1: 0, 2: 0})
            mismatched = cluster.specs({1: 0, 2: 1})
            cluster.hosts[1].begin(specs[1])
            cluster.hosts[2].begin(mismatched[2])
            event = await cluster.hosts[1].aborted()
            assert event.peer == node_id(2)
            assert "lab-2 opened a stream, but is not a child" in event.reason

    run(scenario())


def test_new_lineage_waits_for_lagging_nodes_and_skips_frames_of_the_old_lineage() -> None:
    async def scenario() -> None:
        async with Cluster(3) as cluster:
            old = cluster.specs(chain(3), index=9)
            cluster.begin(old)
            cluster.compute([2, 1])
            await stalled(cluster.hosts[2])
            new = cluster.specs(chain(3), index=2, lineage=LineageId("cd" * 16))
            for number in (2, 1):
                cluster.hosts[number].begin(new[number])
                cluster.hosts[number].compute()
            await stalled(cluster.hosts[1])
            cluster.hosts[0].begin(new[0])
            cluster.hosts[0].compute()
            await cluster.check_result(new)

    run(scenario())


def test_metrics_of_the_last_attempt_are_kept() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            specs = cluster.specs(star(2))
            for index in (1, 2):
                specs = cluster.specs(star(2), index=index)
                cluster.begin(specs)
                cluster.compute(specs)
                await cluster.check_result(specs)
            for host in cluster.hosts:
                plane = host.plane
                assert 0 <= plane.last_wait_us() <= plane.last_transfer_us()
                assert LAYOUT.nbytes < plane.sent_bytes < 1.1 * LAYOUT.nbytes + 2000

    run(scenario())


@pytest.mark.slow
def test_random_trees_and_chunk_sizes_give_the_correct_result() -> None:
    async def scenario() -> None:
        rng = np.random.default_rng(5)
        async with Cluster(5) as cluster:
            for index in range(1, 25):
                nodes = [int(number) for number in rng.permutation(5)]
                parents = {nodes[at]: nodes[int(rng.integers(at))] for at in range(1, 5)}
                specs = cluster.specs(
                    parents,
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

    run(scenario())


@pytest.mark.slow
def test_root_of_the_largest_star_resumes_all_paused_children() -> None:
    async def test() -> None:
        async with Cluster(MEMBERS_MAX) as cluster:
            sizes = {"window_chunks": 64, "chunk_bytes": 1024, "send_buffer_bytes": 0}
            specs = cluster.specs(star(MEMBERS_MAX), **sizes)
            cluster.begin(specs)
            cluster.compute(range(1, MEMBERS_MAX))
            links = cluster.hosts[0].plane.flows
            await until(lambda: sum(link._is_held for link in links()) == MEMBERS_MAX - 1)
            cluster.compute([0])
            await cluster.check_result(specs)

    run(test())
