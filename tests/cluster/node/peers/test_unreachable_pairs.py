"""Pairs of members that cannot connect are in the agreed view, and no plan uses them."""

from itertools import combinations

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.view import View
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Start
from tests.support.routers import put_behind_routers

pytestmark = pytest.mark.usefixtures("full_size_probes")

SECOND_US = 1_000_000
SAMPLE_US = 10_000
SETTLED_US = 12 * SECOND_US


def view_of(cluster: SimCluster, number: int) -> View:
    node = cluster.hosts[number].node
    assert node is not None
    return node.survey(cluster.agenda.now_us).view


def unreachable_pairs(cluster: SimCluster, number: int = 0) -> set[tuple[int, int]]:
    """Return the unreachable pairs of hosts in the view of host ``number``."""
    view = view_of(cluster, number)
    rank = {node: place for place, node in enumerate(view.members)}
    ranks = {n: rank[h.node_id] for n, h in enumerate(cluster.hosts) if h.node_id in rank}
    unreachable = network_of(view).unreachable
    return {(a, b) for a, b in combinations(ranks, 2) if unreachable[ranks[a], ranks[b]]}


def formed(hosts: int, closed: range, seed: int) -> SimCluster:
    """Return a settled cluster in which the hosts ``closed`` are behind routers."""
    cluster = SimCluster(hosts, seed)
    put_behind_routers(cluster, closed)
    cluster.found()
    for number in range(1, hosts):
        cluster.join(number)
    all_hosts = range(hosts)
    cluster.run_until(lambda: cluster.are_members(*all_hosts), within_us=30 * SECOND_US)
    cluster.run_for(SETTLED_US)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "first_closed"), [(6, 1), (6, 2), (3, 1)])
def test_cluster_behind_routers_trains_and_no_plan_uses_an_unreachable_pair(
    hosts: int, first_closed: int
) -> None:
    closed = range(first_closed, hosts)
    cluster = formed(hosts, closed, seed=5)
    assert all(unreachable_pairs(cluster, n) == {*combinations(closed, 2)} for n in range(hosts))
    starts: list[Start] = []

    def watch(_host: SimHost, send: Send) -> bool:
        if isinstance(send.message, Start) and send.message.kind is EntryKind.ROUND:
            starts.append(send.message)
        return False

    cluster.loses = watch
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    cluster.submit(0, epochs=2)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=60 * SECOND_US)
    members = {host.member.id for host in cluster.hosts}
    assert {frozenset(start.participants) for start in starts} == {frozenset(members)}
    assert {start.ballot.number for start in starts} == {0}, "an attempt failed"
    assert not any(start.avoid for start in starts), (
        "START must not repeat pairs that are in the view"
    )
    behind_routers = {cluster.hosts[number].name for number in closed}
    edges = cluster.status(0).topology.edges
    assert edges
    assert not any({edge.node, edge.parent} <= behind_routers for edge in edges)


@pytest.mark.slow
def test_pair_is_removed_from_unreachable_pairs_when_it_can_connect_again() -> None:
    cluster = formed(4, range(1, 4), seed=6)
    assert unreachable_pairs(cluster) == {(1, 2), (1, 3), (2, 3)}
    cluster.unblock(1, 2)
    cluster.unblock(2, 1)
    cluster.run_until(lambda: (1, 2) not in unreachable_pairs(cluster), within_us=10 * SECOND_US)
    assert unreachable_pairs(cluster) == {(1, 3), (2, 3)}


@pytest.mark.slow
def test_restarted_or_paused_member_creates_no_unreachable_pairs() -> None:
    cluster = SimCluster.formed(5, seed=7)

    def assert_all_reachable_for(duration_us: int) -> None:
        for _ in range(duration_us // SECOND_US):
            cluster.run_for(SECOND_US)
            assert not any(unreachable_pairs(cluster, n) for n in (0, 1, 2, 3))

    for pause_us in (SECOND_US // 2, 3 * SECOND_US, 12 * SECOND_US):
        cluster.pause(4, pause_us)
        assert_all_reachable_for(pause_us + 8 * SECOND_US)
    cluster.crash(4)
    assert_all_reachable_for(9 * SECOND_US)
    cluster.restart(4)
    assert_all_reachable_for(12 * SECOND_US)


@pytest.mark.slow
def test_unreachable_pairs_of_a_crashed_machine_are_kept() -> None:
    cluster = formed(5, range(2, 5), seed=8)
    before = unreachable_pairs(cluster)
    cluster.crash(4)
    cluster.run_for(10 * SECOND_US)
    assert unreachable_pairs(cluster) == before


@pytest.mark.slow
def test_member_behind_a_router_can_leave() -> None:
    cluster = formed(6, range(1, 6), seed=9)
    cluster.leave(5)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3, 4), within_us=20 * SECOND_US)
    cluster.run_until(lambda: not cluster.hosts[5].is_up, within_us=20 * SECOND_US)


@pytest.mark.slow
def test_another_publicly_reachable_machine_takes_over_when_leader_crashes() -> None:
    cluster = formed(7, range(2, 7), seed=10)
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    cluster.run_for(2 * SECOND_US)
    leader = next(n for n in (0, 1) if cluster.status(n).leader == cluster.hosts[n].name)
    cluster.crash(leader)
    other, since = 1 - leader, cluster.jobs(1 - leader)[-1].round
    cluster.run_until(lambda: cluster.jobs(other)[-1].round > since + 20, within_us=20 * SECOND_US)
    assert cluster.status(other).leader == cluster.hosts[other].name
