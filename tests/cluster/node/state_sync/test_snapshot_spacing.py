"""Optional snapshots of a large state are spaced by their disk writes."""

import itertools

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from tests.support.node.catching_up import events_of, job_of
from tests.support.node.checkpoint_requests import CheckpointRequests, rounds_of

from .large_jobs import INTERVAL_US, SECOND_US, large_job


def gaps_us(times_us: list[int]) -> list[int]:
    return [after - before for before, after in itertools.pairwise(times_us)]


@pytest.mark.slow
def test_only_the_first_and_the_final_checkpoint_ignore_the_interval() -> None:
    cluster = large_job(2, 2)
    requests = CheckpointRequests(cluster)
    cluster.run_for(5 * INTERVAL_US // 2)
    assert rounds_of(requests.of(1))[0] == 4
    gaps = gaps_us(requests.times_us(1))
    assert len(gaps) == 2
    assert all(INTERVAL_US <= gap < INTERVAL_US + SECOND_US for gap in gaps)
    cluster.stop_job(0, job_of(cluster))
    cluster.run_for(3 * SECOND_US)
    assert rounds_of(requests.of(1))[3:] == [cluster.jobs(1)[-1].round]


def test_leaving_member_writes_a_checkpoint_within_the_interval() -> None:
    cluster = large_job(3, 3)
    requests = CheckpointRequests(cluster)
    cluster.run_for(10 * SECOND_US)
    cluster.leave(2)
    cluster.run_until(lambda: cluster.hosts[2].stopped is not None, within_us=5 * SECOND_US)
    assert len(requests.of(2)) == 2


def test_first_segment_is_short_and_each_segment_is_a_checkpoint() -> None:
    cluster = large_job(1, 1, alone=True)
    requests, started_us = CheckpointRequests(cluster), cluster.agenda.now_us
    cluster.run_for(3 * INTERVAL_US)
    assert [checkpoint.entry.kind for checkpoint in requests.of(0)] == [EntryKind.SEGMENT] * 3
    gaps = gaps_us([started_us, *requests.times_us(0)])
    assert [round(gap / (10 * SECOND_US)) for gap in gaps] == [3, 6, 6]


@pytest.mark.slow
def test_standby_member_copies_once_per_interval_although_rounds_are_long() -> None:
    cluster = large_job(4, 4, alone=True, unit_us=2 * SECOND_US, slow=3)
    cluster.run_for(INTERVAL_US)
    assert cluster.hosts[3].node.ledger.view.standby == (cluster.hosts[3].node_id,)
    before = events_of(cluster, 3).count("state installed")
    cluster.run_for(2 * INTERVAL_US)
    assert 1 <= events_of(cluster, 3).count("state installed") - before <= 2
