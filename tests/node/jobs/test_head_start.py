"""A member that is slow to load a job does not make it later."""

import pytest

from greedw_p2p.jobs.spec import JobPhase
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000


def formed(*unit_us, load_s=0):
    """Return a cluster of which the last member takes long to load a job."""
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


def submit(cluster, origin=0):
    job = cluster.submit(origin, samples=6_400, epochs=15, alone=True)
    return cluster.hosts[origin].workers[job]._process


def took_us(cluster, origin=0):
    began_us, ledger = cluster.agenda.now_us, cluster.hosts[origin].node.ledger
    submit(cluster, origin)
    cluster.run_until(
        lambda: ledger.job is not None and ledger.job.phase is JobPhase.FINISHED,
        within_us=100 * SECOND_US,
    )
    return cluster.agenda.now_us - began_us


@pytest.mark.parametrize("origin", [0, 1])
@pytest.mark.parametrize("load_s", [4, 60])
def test_job_ends_as_soon_as_on_one_machine(origin, load_s):
    cluster = formed(100, 100, 100, load_s=load_s)
    assert took_us(cluster, origin) <= 1.05 * took_us(formed(100))
    ledger = cluster.hosts[0].node.ledger
    cluster.run_for(10 * SECOND_US)
    (job,) = cluster.hosts[0].node.jobs(cluster.agenda.now_us)
    assert job.id == ledger.job.spec.id
    assert (len(job.digests), len(set(job.digests.values()))) == (3, 1)


def test_much_faster_machine_is_chosen_all_the_same_and_the_head_start_ends():
    cluster = formed(200, 20, 200, load_s=1)
    process, ledger = submit(cluster), cluster.hosts[0].node.ledger
    cluster.run_for(SECOND_US // 2)
    assert process._lone.next > 0
    cluster.run_for(SECOND_US)
    assert ledger.view.alone == cluster.hosts[1].node_id
    assert process._lone is None


def test_head_start_ends_when_the_host_pauses():
    cluster = formed(100, 100, load_s=4)
    process = submit(cluster)
    cluster.run_for(SECOND_US)
    assert process._lone.next > 0
    cluster.hosts[0].allowed_percent = 0
    cluster.run_for(SECOND_US)
    assert process._lone is None


def test_there_is_none_where_rounds_will_be_shared():
    cluster = formed(100_000, 100_000, load_s=4)
    process = submit(cluster)
    cluster.run_for(SECOND_US)
    assert process._lone is None


def test_every_member_names_who_is_waited_for():
    cluster = formed(100_000, 100_000, 100_000, load_s=4)
    submit(cluster, origin=1)
    cluster.run_for(3 * SECOND_US)
    late = cluster.hosts[2].node.status(0).name
    told = {host.node.jobs(cluster.agenda.now_us)[0].reason for host in cluster.hosts}
    assert told == {f"waiting for {late}"}


@pytest.mark.parametrize("origin", [0, 1])
def test_job_that_is_stopped_around_its_beginning_does_not_go_on(origin):
    def submitted():
        cluster = formed(100_000, 100_000, 100_000)
        return cluster, cluster.submit(origin, epochs=1_000), cluster.hosts[0].node.ledger

    cluster, _, ledger = submitted()
    steps = 0
    while ledger.job is None:
        cluster.agenda.step()
        steps += 1
    for early in range(0, min(steps, 30), 2):
        cluster, job, ledger = submitted()
        for _ in range(steps - early):
            cluster.agenda.step()
        cluster.stop_job(origin, job)
        cluster.run_for(10 * SECOND_US)
        assert ledger.running_job is None, early
