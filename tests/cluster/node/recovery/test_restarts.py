"""All members restart after the same entry, and the job resumes from that entry."""

import pytest

from greedw_p2p.cluster.node import events
from greedw_p2p.ids import EntryIndex
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000
LATER = 5
"""Number of entries between the restart request and the restart."""


def trains(cluster, number, *, beyond):
    """Return whether a host is up and has committed more than ``beyond`` rounds."""
    if cluster.hosts[number].node is None:
        return False
    jobs = cluster.jobs(number)
    return bool(jobs) and jobs[-1].round > beyond


def training(hosts, seed):
    cluster = SimCluster.formed(hosts, seed=seed)
    cluster.run_for(2 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = 4_000
    cluster.submit(0, samples=192, epochs=40, batch=24)
    cluster.run_until(lambda: trains(cluster, 0, beyond=20), within_us=60 * SECOND_US)
    return cluster


def all_restart(cluster, after):
    """Request a restart of all hosts, wait for it, and return their newest checkpoints."""
    incarnations = {host.name: host.member.incarnation for host in cluster.hosts}
    lineage = cluster.hosts[0].node.lineage
    for host in cluster.hosts:
        host.deliver(events.Restart(after))
    cluster.run_until(
        lambda: all(host.member.incarnation > incarnations[host.name] for host in cluster.hosts),
        within_us=10 * SECOND_US,
    )
    return [host.disk.newest_checkpoint(lineage) for host in cluster.hosts]


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [1, 2, 3, 5])
def test_all_members_restart_after_same_entry_and_job_resumes_within_seconds(hosts):
    cluster = training(hosts, seed=hosts)
    after = EntryIndex(cluster.status(0).committed + LATER)
    found = all_restart(cluster, after)
    assert {checkpoint.index for checkpoint in found} == {after}
    assert len({checkpoint.state for checkpoint in found}) == 1

    reached = found[0].entry.job.next_round
    cluster.run_until(
        lambda: all(trains(cluster, n, beyond=reached) for n in range(hosts)),
        within_us=8 * SECOND_US,
    )
    assert cluster.are_members(*range(hosts))
    genesis = cluster.hosts[0].node.records()[-1]
    assert genesis.state.next_round > reached


@pytest.mark.slow
def test_member_waiting_to_restart_restarts_immediately_for_a_past_entry():
    cluster = training(3, seed=7)
    host = cluster.hosts[2]
    incarnation = host.member.incarnation
    host.deliver(events.Restart(EntryIndex(1_000_000)))
    cluster.run_for(2 * SECOND_US)
    assert host.member.incarnation == incarnation
    host.deliver(events.Restart(EntryIndex(0)))
    cluster.run_until(lambda: host.member.incarnation > incarnation, within_us=10 * SECOND_US)


@pytest.mark.slow
def test_all_members_restart_when_job_ends_before_the_requested_entry():
    cluster = training(3, seed=8)
    incarnations = [host.member.incarnation for host in cluster.hosts]
    for host in cluster.hosts:
        host.deliver(events.Restart(EntryIndex(1_000_000)))
    cluster.run_until(
        lambda: all(
            host.member.incarnation > incarnation
            for host, incarnation in zip(cluster.hosts, incarnations, strict=True)
        ),
        within_us=120 * SECOND_US,
    )
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)
