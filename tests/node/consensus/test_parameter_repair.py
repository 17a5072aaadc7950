"""Members whose optimizers round differently. The oracle compares their parameters."""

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


def mismatches(cluster: SimCluster, number: int) -> list[str]:
    notes = cluster.hosts[number].notes
    return [note.event for note in notes if note.event.startswith("replica ")]


def test_like_members_publish_no_parameters() -> None:
    cluster, job = training(2, 2, 2)
    assert not any(host.workers[job].published for host in cluster.hosts)


def test_unlike_members_are_repaired_and_never_fetch_the_state() -> None:
    cluster, job = training(1, 2, 0)
    assert any(host.workers[job].published for host in cluster.hosts)
    assert not any(mismatches(cluster, number) for number in range(3))


def test_member_that_differs_despite_an_equal_signature_is_repaired_from_then_on() -> None:
    cluster, job = training(1, 1, 1)
    cluster.hosts[2].corrupt_next_state(job)
    train(cluster)
    assert any(host.workers[job].published for host in cluster.hosts)
    cluster.hosts[2].corrupt_next_state(job)
    train(cluster)
    assert mismatches(cluster, 2) == ["replica rounded differently"]
    assert not cluster.status(2).health_warnings
