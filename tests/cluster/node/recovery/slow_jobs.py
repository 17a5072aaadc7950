"""Helpers for tests in which members crash or restart during a job with slow rounds."""

from collections.abc import Iterable

from greedw_p2p.ids import LineageId
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000
SLOW_US = 4_000
"""Compute time per sample, chosen so that a round takes on the order of 100 ms."""


def lineages(cluster: SimCluster) -> set[LineageId]:
    return {host.node.lineage for host in cluster.hosts if host.node is not None}


def round_of(cluster: SimCluster, number: int) -> int:
    jobs = cluster.jobs(number)
    return jobs[-1].round if jobs else -1


def oldest_first(cluster: SimCluster) -> list[int]:
    """Return the host indexes, oldest member first."""
    names = [host.name for host in cluster.hosts]
    return [names.index(member.name) for member in cluster.status(0).members]


def training(hosts: int, seed: int, *, epochs: int = 10) -> SimCluster:
    """Return a cluster in the middle of a job with eight slow rounds per epoch."""
    cluster = SimCluster.formed(hosts, seed)
    cluster.run_for(2 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = SLOW_US
    cluster.submit(seed % hosts, samples=192, epochs=epochs, batch=24)
    cluster.run_until(lambda: round_of(cluster, 0) > 20, within_us=60 * SECOND_US)
    return cluster


def assert_job_finishes(cluster: SimCluster, numbers: Iterable[int]) -> None:
    """Run the job to completion, and check that the digests and lineages agree."""
    living = list(numbers)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in living), within_us=200 * SECOND_US
    )
    cluster.run_for(SECOND_US)
    job = cluster.jobs(living[0])[-1]
    assert job.round == job.rounds
    assert len(set(job.digests.values())) == 1
    assert len(lineages(cluster)) == 1
