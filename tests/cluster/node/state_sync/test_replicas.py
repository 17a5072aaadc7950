"""A member with a corrupted replica discards it, and its daemon keeps running."""

import pytest

from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000


def training(hosts: int, seed: int) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed)
    for host in cluster.hosts:
        host.unit_us = 10_000
    cluster.submit(0, epochs=100_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 3, within_us=20 * SECOND_US)
    return cluster


def corrupt_state(cluster: SimCluster, number: int) -> None:
    cluster.hosts[number].corrupt_next_state(cluster.jobs(number)[-1].id)


def events_of(cluster: SimCluster, number: int) -> list[str]:
    return [note.event for note in cluster.hosts[number].notes]


def computes(cluster: SimCluster, number: int) -> bool:
    members = cluster.status(number).members
    return any(member.is_self and member.can_compute for member in members)


def leader_of(cluster: SimCluster) -> int:
    leader = cluster.status(0).leader
    return next(n for n, host in enumerate(cluster.hosts) if host.name == leader)


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [3, 5])
@pytest.mark.parametrize("leads", [True, False])
@pytest.mark.parametrize("seed", range(2))
def test_member_with_diverged_replica_fetches_correct_state_and_continues(
    hosts: int, seed: int, *, leads: bool
) -> None:
    cluster = training(hosts, seed)
    leader = leader_of(cluster)
    bad = leader if leads else (leader + 1) % hosts
    corrupt_state(cluster, bad)
    cluster.run_until(lambda: "state installed" in events_of(cluster, bad), within_us=5 * SECOND_US)
    assert events_of(cluster, bad).count("replica diverged") == 1
    cluster.run_until(lambda: computes(cluster, bad), within_us=2 * SECOND_US)
    reached = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > reached + 5, within_us=5 * SECOND_US)
    assert not cluster.hosts[bad].is_corrupted
    assert all(host.is_up for host in cluster.hosts)
    (warning,) = cluster.status(bad).health_warnings
    assert f"host-{bad} has discarded its replica" in warning.text
    assert [cluster.status(n).health_warnings for n in range(hosts) if n != bad] == [()] * (
        hosts - 1
    )


@pytest.mark.slow
def test_second_divergence_ends_job_on_that_member_but_not_its_daemon() -> None:
    cluster = training(3, seed=3)
    bad = (leader_of(cluster) + 1) % 3
    for times in (1, 2):
        corrupt_state(cluster, bad)
        cluster.run_until(
            lambda times=times: events_of(cluster, bad).count("replica diverged") == times,
            within_us=5 * SECOND_US,
        )
        cluster.run_for(2 * SECOND_US)
    assert "worker failed" in events_of(cluster, bad)
    assert not computes(cluster, bad)
    (warning,) = cluster.status(bad).health_warnings
    assert f"has ended on host-{bad}" in warning.text
    reached = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > reached + 5, within_us=5 * SECOND_US)
    assert cluster.are_members(0, 1, 2)
    job = cluster.jobs(0)[-1].id
    cluster.stop_job(bad, job)
    cluster.run_until(lambda: cluster.job_state(bad) == "stopped", within_us=5 * SECOND_US)
    cluster.submit(bad)
    cluster.run_until(lambda: cluster.job_state(bad) == "finished", within_us=20 * SECOND_US)
    assert cluster.status(bad).health_warnings == ()
