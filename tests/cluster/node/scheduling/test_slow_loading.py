"""A member that is slow to load a job delays it by a few seconds at most."""

import pytest

from greedw_p2p.cluster.node.scheduling.job_data import DATA_WAIT_US
from greedw_p2p.description.progress import JobPhase
from tests.support.node.clusters import SECOND_US, formed


def submit(cluster, origin=0, epochs=15):
    return cluster.submit(origin, samples=6_400, epochs=epochs, alone=True)


def took_us(cluster, origin=0, epochs=15):
    started_us, ledger = cluster.agenda.now_us, cluster.hosts[origin].node.ledger
    submit(cluster, origin, epochs)
    cluster.run_until(
        lambda: ledger.job is not None and ledger.job.phase is JobPhase.FINISHED,
        within_us=100 * SECOND_US,
    )
    return cluster.agenda.now_us - started_us


@pytest.mark.slow
@pytest.mark.parametrize("origin", [0, 1])
@pytest.mark.parametrize("load_s", [4, 60])
def test_job_takes_as_long_as_on_one_machine_plus_a_bounded_wait(origin, load_s):
    cluster = formed(100, 100, 100, load_s=load_s)
    wait_us = min(load_s * SECOND_US, DATA_WAIT_US)
    assert took_us(cluster, origin) <= 1.05 * took_us(formed(100)) + wait_us
    ledger = cluster.hosts[0].node.ledger
    cluster.run_for(10 * SECOND_US)
    (job,) = cluster.hosts[0].node.jobs(cluster.agenda.now_us)
    assert job.id == ledger.job.spec.id
    assert (len(job.digests), len(set(job.digests.values()))) == (3, 1)


@pytest.mark.slow
def test_slow_loading_second_machine_participates_once_ready():
    one_us, both_us = (took_us(formed(*[5_000] * count), epochs=2) for count in (1, 2))
    solo = (20 * SECOND_US - DATA_WAIT_US) / one_us
    late_us = took_us(formed(5_000, 5_000, load_s=20), epochs=2)
    assert late_us <= DATA_WAIT_US + 1.07 * (solo * one_us + (1 - solo) * both_us)


def test_job_that_is_stopped_while_a_member_loads_it_is_unloaded_everywhere():
    cluster = formed(100_000, 100_000, load_s=8)
    job = cluster.submit(0, samples=6_400, alone=True)
    cluster.run_for(SECOND_US)
    cluster.stop_job(0, job)
    cluster.run_for(10 * SECOND_US)
    assert (cluster.hosts[0].workers, cluster.hosts[0].node.ledger.job) == ({}, None)


def test_every_member_names_the_member_that_is_still_loading():
    cluster = formed(100_000, 100_000, 100_000, load_s=4)
    submit(cluster, origin=1)
    cluster.run_for(3 * SECOND_US)
    late = cluster.hosts[2].node.status(0).name
    reasons = {host.node.jobs(cluster.agenda.now_us)[0].reason for host in cluster.hosts}
    assert reasons == {f"waiting for {late}"}


@pytest.mark.slow
@pytest.mark.parametrize("origin", [0, 1])
def test_job_that_is_stopped_around_its_start_does_not_continue(origin):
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
