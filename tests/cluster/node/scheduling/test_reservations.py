"""Runs with ranks, and scripts that compute their own steps, hold a place in the job queue."""

import pytest
from msgspec.structs import replace

from greedw_p2p.cluster.log.job_queue import has_turn
from greedw_p2p.cluster.node import events
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.job_queue import SECOND_US, busy, queue, status_of, wait_for_state


def reserve(cluster, number, monkeypatch):
    """Give a host a run with ranks, and return the list of its runs."""
    host, runs = cluster.hosts[number], ["ranks-1"]
    deliver = host.deliver

    def with_runs(event):
        deliver(
            replace(event, rank_runs=tuple(runs)) if isinstance(event, events.Ticked) else event
        )

    monkeypatch.setattr(host, "deliver", with_runs)
    cluster.run_until(lambda: host.node.ledger.queued("ranks-1"), within_us=10 * SECOND_US)
    return runs


def turn(cluster):
    return cluster.hosts[0].node.rank_facts().turn


@pytest.mark.slow
def test_a_run_has_its_turn_between_jobs_and_leaves_no_record(monkeypatch):
    cluster, first = busy(3)
    runs = reserve(cluster, 1, monkeypatch)
    second = queue(cluster, 2)
    assert turn(cluster) == first

    cluster.stop_job(0, first)
    cluster.run_for(90 * SECOND_US)
    assert (turn(cluster), status_of(cluster, 0, second).state) == ("ranks-1", "queued")
    runs.clear()

    wait_for_state(cluster, second, "finished", within_s=20)
    assert [job.id for job in cluster.jobs(0)] == [first, second]


@pytest.mark.slow
def test_the_place_of_a_dead_node_is_dropped(monkeypatch):
    cluster = SimCluster.formed(3, 5)
    reserve(cluster, 2, monkeypatch)
    job = queue(cluster, 0)

    cluster.crash(2)

    wait_for_state(cluster, job, "finished", within_s=90)


def pending_job(cluster, number, monkeypatch):
    """Give a host a pending job, and return a function that submits it on any host."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "_submit_spec", lambda _host, spec, **_: spec)
        spec = cluster.submit(number, epochs=2)
    host, deliver = cluster.hosts[number], cluster.hosts[number].deliver

    def with_job(event):
        is_tick = isinstance(event, events.Ticked)
        deliver(replace(event, pending_jobs=(spec.id,)) if is_tick else event)

    monkeypatch.setattr(host, "deliver", with_job)
    cluster.run_until(lambda: has_turn(host.node.ledger.entry.queue, spec.id), within_us=10**7)

    def submit(on):
        cluster._last_request_id += 1
        return cluster._submit_spec(cluster.hosts[on], spec, may_queue=True)

    return submit


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("has_died", [False, True])
def test_pending_job_starts_before_the_jobs_behind_its_reservation(monkeypatch, has_died, seed):
    cluster = SimCluster.formed(3, seed)
    submit = pending_job(cluster, seed % 3, monkeypatch)
    survivor = (seed + 1) % 3
    later = queue(cluster, survivor)
    cluster.run_for(20 * SECOND_US)
    assert status_of(cluster, survivor, later).state == "queued"

    if has_died:
        cluster.crash(seed % 3)
        cluster.run_for(15 * SECOND_US)
    first = submit(survivor if has_died else seed % 3)

    def states():
        return [(job.id, job.state) for job in cluster.jobs(survivor)]

    cluster.run_until(
        lambda: states() == [(first, "finished"), (later, "finished")], within_us=60 * SECOND_US
    )
    cluster.run_for(5 * SECOND_US)
    assert not cluster.hosts[survivor].node.ledger.entry.queue
