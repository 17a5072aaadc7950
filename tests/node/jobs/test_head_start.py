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


def submit(cluster, origin=0, epochs=15):
    job = cluster.submit(origin, samples=6_400, epochs=epochs, alone=True)
    return cluster.hosts[origin].workers[job]._process


def took_us(cluster, origin=0, epochs=15):
    began_us, ledger = cluster.agenda.now_us, cluster.hosts[origin].node.ledger
    submit(cluster, origin, epochs)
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


@pytest.mark.parametrize(
    ("unit_us", "origin", "load_s"), [(1_500, 0, 2), (1_500, 1, 4), (5_000, 0, 20)]
)
def test_shared_rounds_go_on_from_the_head_start(unit_us, origin, load_s):
    """Without it, all would be later by what the slowest takes to load: often later than one."""
    cluster = formed(unit_us, unit_us, unit_us, load_s=load_s)
    one_us, all_us = (took_us(formed(*[unit_us] * count), epochs=1) for count in (1, 3))
    ahead = min(load_s * SECOND_US / one_us, 1)
    assert took_us(cluster, origin, epochs=1) <= 1.1 * (ahead * one_us + (1 - ahead) * all_us)


def test_head_start_is_kept_though_a_member_first_tells_that_it_allows_less():
    cluster = formed(5_000, 5_000, 5_000, load_s=4)
    cluster.hosts[1].allowed_percent = 50
    submit(cluster)
    ledger = cluster.hosts[0].node.ledger
    cluster.run_until(lambda: ledger.job and ledger.job.next_round, within_us=10 * SECOND_US)
    assert ledger.job.next_round > 30


def test_second_machine_that_is_left_to_load_takes_part_when_it_is_ready():
    one_us, both_us = (took_us(formed(*[5_000] * count), epochs=2) for count in (1, 2))
    ahead = 20 * SECOND_US / one_us
    late_us = took_us(formed(5_000, 5_000, load_s=20), epochs=2)
    assert late_us <= 1.07 * (ahead * one_us + (1 - ahead) * both_us)


def test_head_start_that_is_handed_over_is_not_told_as_the_way_to_train():
    cluster = formed(5_000, 5_000, 5_000, load_s=3)
    submit(cluster)
    node, chosen, told = cluster.hosts[0].node, set(), set()
    while node.ledger.job is None or node.ledger.job.next_round < 20:
        cluster.agenda.step()
        chosen.add(node.ledger.view.alone)
        told |= {job.ways.alone for job in node.jobs(cluster.agenda.now_us) if job.ways}
    assert (chosen, told) == ({None, cluster.hosts[0].node_id}, {""})


def test_much_faster_machine_is_chosen_all_the_same_and_goes_on_from_the_head_start():
    cluster = formed(200, 20, 200, load_s=1)
    process, ledger = submit(cluster), cluster.hosts[0].node.ledger
    cluster.run_for(SECOND_US // 2)
    assert process._lone.next > 0
    cluster.run_for(SECOND_US)
    assert ledger.view.alone == cluster.hosts[1].node_id
    handed = ledger.job.next_round
    cluster.run_for(3 * SECOND_US)
    assert ledger.job.next_round > handed == process._lone.next > 0


def test_head_start_ends_when_the_host_pauses():
    cluster = formed(100, 100, load_s=4)
    process = submit(cluster)
    cluster.run_for(SECOND_US)
    assert process._lone.next > 0
    cluster.hosts[0].allowed_percent = 0
    cluster.run_for(SECOND_US)
    assert process._lone is None


def test_with_long_rounds_there_is_none_until_the_others_are_a_round_late():
    cluster = formed(100_000, 100_000, load_s=8)
    process = submit(cluster)
    cluster.run_for(SECOND_US)
    assert process._lone is None
    cluster.run_for(4 * SECOND_US)
    assert process._lone.next > 0


def test_job_that_is_stopped_before_its_head_start_gets_none():
    cluster = formed(100_000, 100_000, load_s=8)
    job = cluster.submit(0, samples=6_400, alone=True)
    cluster.run_for(SECOND_US)
    cluster.stop_job(0, job)
    cluster.run_for(10 * SECOND_US)
    assert (cluster.hosts[0].workers, cluster.hosts[0].node.ledger.job) == ({}, None)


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
