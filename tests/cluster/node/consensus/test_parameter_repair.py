"""Members whose optimizers round differently. The oracle compares their parameters."""

import pytest
from msgspec.structs import replace

from greedw_p2p.description.repair_schedule import is_repaired_after, mean_repair_interval
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.rounding import train, training


def mismatches(cluster: SimCluster, number: int) -> list[str]:
    notes = cluster.hosts[number].notes
    return [note.event for note in notes if note.event.startswith("replica ")]


@pytest.mark.slow
def test_like_members_publish_no_parameters() -> None:
    cluster, job = training(2, 2, 2)
    assert not any(host.workers[job].published for host in cluster.hosts)


@pytest.mark.slow
def test_unlike_members_are_repaired_and_never_fetch_the_state() -> None:
    cluster, job = training(1, 2, 0)
    assert any(host.workers[job].published for host in cluster.hosts)
    assert not any(mismatches(cluster, number) for number in range(3))


@pytest.mark.slow
def test_fastest_job_is_repaired_only_before_evaluations_and_survives_a_lost_worker() -> None:
    cluster = SimCluster.formed(3, seed=2)
    for host, rounding in zip(cluster.hosts, (1, 2, 3), strict=True):
        host.unit_us, host.program.rounding = 2_000, rounding
    job = cluster.submit(0, samples=110 * 30, batch=30, epochs=100, fastest=True)

    def published() -> set[bytes]:
        return {entry for host in cluster.hosts for entry in host.workers[job].published}

    train(cluster)
    before = published()
    cluster.hosts[2].workers[job].crash("killed", 1_000)
    train(cluster)
    train(cluster)
    assert published() == before
    train(cluster)
    assert len(published() - before) == 1
    assert not any(mismatches(cluster, number) for number in range(3))
    assert len(cluster.hosts[0].node.ledger.entry.contributions) == 3

    spec = cluster.hosts[0].workers[job].spec
    assert mean_repair_interval(spec) == 100
    assert mean_repair_interval(spec.with_mode(is_fastest=False)) == 1
    unevaluated = replace(spec, held_out=0).with_steps(2_500)
    assert [n for n in range(1, 2_501) if is_repaired_after(unevaluated, n)] == [1000, 2000, 2500]


@pytest.mark.slow
def test_member_that_differs_despite_an_equal_signature_is_repaired_from_then_on() -> None:
    cluster, job = training(1, 1, 1)
    cluster.hosts[2].corrupt_next_state(job)
    train(cluster)
    assert any(host.workers[job].published for host in cluster.hosts)
    cluster.hosts[2].corrupt_next_state(job)
    train(cluster)
    assert mismatches(cluster, 2) == ["replica rounded differently"]
    assert not cluster.status(2).health_warnings
