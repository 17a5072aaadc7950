"""Members behind routers report a healthy cluster although they reach no quorum directly."""

import pytest

from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.testing.cluster import SimCluster
from tests.support.routers import put_behind_routers

SECOND_US = 1_000_000


@pytest.fixture
def cluster() -> SimCluster:
    """Return five hosts that can connect only to the first host."""
    cluster = SimCluster(5, seed=11)
    put_behind_routers(cluster, range(1, 5))
    cluster.found()
    for number in range(1, 5):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(5)), within_us=30 * SECOND_US)
    cluster.run_for(12 * SECOND_US)
    return cluster


@pytest.mark.slow
def test_member_behind_a_router_sees_all_others_and_starts_a_job(cluster: SimCluster) -> None:
    status = cluster.status(4)
    assert (status.state, status.hears_quorum, status.pause) == (NodeState.MEMBER, True, "")
    assert {member.state for member in status.members} == {"alive"}
    assert status.topology.unreachable == status.health_warnings == ()
    for host in cluster.hosts:
        host.unit_us = 10_000
    cluster.submit(4, epochs=20)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=10 * SECOND_US)
    cluster.run_for(SECOND_US)
    assert cluster.job_state(4) == "running"
    assert all(member.can_compute for member in cluster.status(4).members)
    cluster.run_until(lambda: cluster.job_state(4) == "finished", within_us=30 * SECOND_US)


@pytest.mark.slow
def test_cluster_freezes_and_warns_until_its_only_public_machine_restarts(
    cluster: SimCluster,
) -> None:
    cluster.crash(0)
    cluster.run_for(3 * SECOND_US)
    status = cluster.status(4)
    assert status.state is NodeState.FROZEN
    (warning,) = status.health_warnings
    assert "host-1" in warning.text
    cluster.restart(0)
    cluster.run_until(
        lambda: {s.state for s in cluster.statuses()} == {NodeState.MEMBER},
        within_us=90 * SECOND_US,
    )
    assert cluster.are_members(*range(5))
