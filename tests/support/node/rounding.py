"""A simulated job on hosts that round differently."""

from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000


def training(*roundings: int) -> tuple[SimCluster, JobId]:
    cluster = SimCluster.formed(len(roundings), seed=2)
    for host, rounding in zip(cluster.hosts, roundings, strict=True):
        host.unit_us, host.program.rounding = 2_000, rounding
    job = cluster.submit(0, epochs=100_000)
    train(cluster)
    return cluster, job


def train(cluster: SimCluster) -> None:
    target = cluster.oracle.rounds + 30
    cluster.run_until(lambda: cluster.oracle.rounds >= target, within_us=20 * SECOND_US)
