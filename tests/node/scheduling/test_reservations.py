"""Runs with ranks hold a place in the job queue."""

import pytest
from msgspec.structs import replace

from greedw_p2p.node import events
from greedw_p2p.testing.cluster import SimCluster
from tests.node.scheduling.test_queue import SECOND_US, busy, queue, status_of, wait_for_state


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
