"""A simulated job that may run in single-node mode."""

from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000


def training(*unit_us: int, members: int = 0, seed: int = 2, **job) -> SimCluster:
    cluster, members = SimCluster(len(unit_us), seed), members or len(unit_us)
    for host, us in zip(cluster.hosts, unit_us, strict=True):
        host.unit_us = us
    cluster.found()
    cluster.run_for(SECOND_US)
    for number in range(1, members):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(members)), within_us=30 * SECOND_US)
    cluster.run_for(3 * SECOND_US)
    cluster.submit(0, **{"samples": 6_400, "epochs": 1_000_000, "alone": True} | job)
    return cluster
