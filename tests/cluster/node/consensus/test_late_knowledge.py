"""Recovery when only crashed nodes know the latest decision of a lineage."""

import pytest

from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.testing.cluster import SimCluster, member_names
from greedw_p2p.wire.messages import Accept, Commit, Entries, NewLineage, Prepare

SECOND_US = 1_000_000


def are_members(cluster: SimCluster, *numbers: int) -> bool:
    """Return whether exactly these hosts' current incarnations are members with a quorum."""
    return cluster.are_members(*numbers) and all(
        cluster.status(number).state is NodeState.MEMBER for number in numbers
    )


@pytest.mark.slow
def test_successor_known_only_to_crashed_node_is_awaited_and_adopted_after_restart() -> None:
    cluster = SimCluster(4, seed=31)
    cluster.found()
    cluster.join(1)
    cluster.run_until(lambda: are_members(cluster, 0, 1), within_us=20 * SECOND_US)
    cluster.crash(0)
    for number in (2, 3):
        cluster.join(number)
    cluster.loses = lambda _, send: isinstance(send.message, NewLineage)
    cluster.restart(0)
    successions = cluster.oracle.recovery
    cluster.run_until(lambda: successions.count == 1, within_us=60 * SECOND_US)
    cluster.crash(0)
    assert not cluster.oracle.liveness.must_make_progress(all_are_up=False)
    cluster.loses = lambda _host, _send: False
    cluster.run_for(200 * SECOND_US)
    assert successions.count == 1
    states = [cluster.status(number).state for number in (1, 2, 3)]
    assert states == [NodeState.FROZEN, NodeState.JOINING, NodeState.JOINING]
    cluster.restart(0)
    assert cluster.oracle.liveness.must_make_progress(all_are_up=False)
    cluster.run_until(lambda: are_members(cluster, 0, 1, 2, 3), within_us=100 * SECOND_US)


def test_recovery_succeeds_when_a_node_missed_the_config_in_which_it_is_a_quorum() -> None:
    cluster = SimCluster.formed(3, seed=32)
    last = cluster.hosts[1].node_id
    kinds = Accept | Commit | Entries | Prepare
    cluster.loses = lambda _, send: send.to.node == last and isinstance(send.message, kinds)
    cluster.leave(0)
    stay = ("host-1", "host-2")
    cluster.run_until(lambda: member_names(cluster, 2) == stay, within_us=20 * SECOND_US)
    for number in range(3):
        cluster.crash(number)
    cluster.loses = lambda _host, _send: False
    for number in (1, 2):
        cluster.restart(number)
    cluster.run_until(lambda: are_members(cluster, 1, 2), within_us=60 * SECOND_US)
    assert cluster.oracle.recovery.count == 1
