"""A permanently broken link excludes no node: a member that reaches all nodes leads."""

import pytest

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node.effects import Send
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Commit

SECOND_US = 1_000_000
SAMPLE_US = 20_000


def leader_of(cluster: SimCluster, number: int) -> int:
    """Return the index of the leader, as seen by host ``number``."""
    name = cluster.status(number).leader
    return next(n for n, host in enumerate(cluster.hosts) if host.name == name)


def disconnect(cluster: SimCluster, one: int, other: int) -> None:
    """Block both directions between two hosts permanently."""
    cluster.block(one, other)
    cluster.block(other, one)


@pytest.mark.slow
@pytest.mark.parametrize("trains", [False, True])
def test_newcomer_unreachable_from_leader_is_admitted(trains: bool) -> None:
    cluster = SimCluster(4, seed=3)
    cluster.found()
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)
    if trains:
        for host in cluster.hosts:
            host.unit_us = SAMPLE_US
        cluster.submit(0, epochs=100_000)
        cluster.run_until(lambda: cluster.job_state(1) == "running", within_us=20 * SECOND_US)
        cluster.run_for(5 * SECOND_US)
    disconnect(cluster, leader_of(cluster, 1), 3)
    cluster.join(3)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=30 * SECOND_US)


@pytest.mark.slow
def test_member_whose_link_to_leader_fails_computes_again_under_new_leader() -> None:
    cluster = SimCluster.formed(4, seed=4)
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.job_state(1) == "running", within_us=20 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    rounds: list[Entry] = []

    def watch(_host: SimHost, send: Send) -> bool:
        if isinstance(send.message, Commit) and send.message.entry.kind is EntryKind.ROUND:
            rounds.append(send.message.entry)
        return False

    cluster.loses = watch
    leader = leader_of(cluster, 1)
    cut = (leader + 1) % 4
    disconnect(cluster, leader, cut)
    cluster.run_for(15 * SECOND_US)
    rounds.clear()
    cluster.run_for(8 * SECOND_US)
    hosts = [host.member.id for host in cluster.hosts]
    assert all(
        {disconnect.member for disconnect in entry.contributions} == {*hosts} for entry in rounds
    )
    assert len({entry.leader for entry in rounds}) == 1, "the leader keeps changing"
    assert rounds[0].leader not in (hosts[leader].node, hosts[cut].node)
