"""The queues of whole runs under faults, and jobs beside a busy device."""

import itertools

import pytest

from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.cluster.whole_runs.records import HostPhase
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase
from greedw_p2p.testing.whole_runs import WholeRunSimulation, run_whole_runs
from tests.support.node.clusters import SECOND_US, formed


def test_seed_repeats():
    assert run_whole_runs(1) == run_whole_runs(1)


@pytest.mark.slow
@pytest.mark.boundary
def test_no_run_or_result_is_lost_when_faults_hit_every_state():
    faults = set()
    for seed in range(60):
        simulation = WholeRunSimulation(seed)
        assert simulation.run(), f"seed {seed} stalls"
        faults |= simulation.faults
    states = map(repr, [*SentPhase, *HostPhase])
    assert faults >= set(itertools.product(["crash", "reboot", "partition"], states))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("busy", "state"), [([2], "running"), ([0], "running"), ([0, 2], "preparing")]
)
@pytest.mark.parametrize("is_queued", [False, True])
def test_job_waits_for_whole_runs_only_if_its_quorum_needs_their_devices(busy, state, is_queued):
    cluster = formed(100_000, 100_000, 100_000)
    origin = cluster.hosts[1].node
    if is_queued:
        earlier = cluster.submit(1, epochs=100_000)
        cluster.run_for(5 * SECOND_US)
    for index in busy:
        cluster.hosts[index].load_us = 40 * SECOND_US
    job = cluster.submit(1, epochs=100_000, may_queue=is_queued)
    if is_queued:
        cluster.run_for(8 * SECOND_US)
        cluster.stop_job(1, earlier)

    def status():
        return next(one for one in origin.jobs(cluster.agenda.now_us) if one.id == job)

    for second in range(38):
        for index in busy:
            cluster.hosts[index].deliver(InstallProgress(job, "", whole_run="sweep-1"))
        cluster.run_for(SECOND_US)
        if second >= 3:
            assert status().state == state
            assert "the run sweep-1 uses the device of" in status().reason
            assert not origin.status(cluster.agenda.now_us).health_warnings
    cluster.run_for(15 * SECOND_US)
    assert (status().state, status().reason) == ("running", "")
    assert all(job in host.workers for host in cluster.hosts)
