"""Forms simulated clusters, sets their speed and reads their audits."""

from greedw_p2p.cluster.log.audit_report import AuditReport, audit
from greedw_p2p.config import Address, secondary_name
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.profiles import SECOND

SECOND_US = 1_000_000


def audit_of(cluster: SimCluster) -> AuditReport:
    node = cluster.hosts[0].node
    assert node is not None
    *_, record = node.records()
    return audit(record, str)


def cluster_of(machines: int, secondaries: int) -> SimCluster:
    """Return a cluster whose last hosts are the founder's secondary nodes."""
    cluster = SimCluster(machines + secondaries, seed=1)
    founder = cluster.found()
    for gpu, host in enumerate(cluster.hosts[machines:], start=1):
        host.name = secondary_name(founder.name, gpu)
        host.address = Address(founder.address.host, gpu)
    numbers = range(len(cluster.hosts))
    for number in numbers[1:]:
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*numbers), within_us=30 * SECOND)
    return cluster


def formed(*unit_us, load_s=0):
    """Return a cluster whose last member needs ``load_s`` extra seconds to load a job."""
    cluster, numbers = SimCluster(len(unit_us), 2), range(len(unit_us))
    for host, us in zip(cluster.hosts, unit_us, strict=True):
        host.unit_us = us
    cluster.hosts[-1].load_us += load_s * SECOND_US
    cluster.found()
    cluster.run_for(SECOND_US)
    for number in numbers[1:]:
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*numbers), within_us=30 * SECOND_US)
    cluster.run_for(3 * SECOND_US)
    return cluster


def set_sample_time(cluster: SimCluster, unit_us: int) -> None:
    for host in cluster.hosts:
        host.unit_us = unit_us
