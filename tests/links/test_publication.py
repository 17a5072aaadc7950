"""The schedule of log entries that contain only link measurements."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from greedw_p2p.limits import ENTRY_LINKS_MAX
from greedw_p2p.links import publication
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.publication import PublicationSchedule
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.wire.messages import Prepare

SECOND_US = 1_000_000


def cells_of(members):
    nodes = [f"{number:032x}" for number in range(members)]
    return tuple(LinkCell(writer, peer, 1, 1, 0, 64) for writer in nodes for peer in nodes)


VIEW = cells_of(16)
REFINED = replace(VIEW[1], version=2, cost=70)


def intervals_s(updates, view, *, has_queue=False):
    """Return the times between the entries of ten minutes with constant updates."""
    schedule = PublicationSchedule(0)
    times_us = []
    for now_us in range(0, 600 * SECOND_US, SECOND_US // 2):
        if schedule.is_due(updates, view, now_us, has_queue=has_queue):
            schedule.record_entry(now_us)
            times_us.append(now_us)
    return [(later - earlier) / SECOND_US for earlier, later in pairwise(times_us)]


@pytest.mark.parametrize(("members", "longest_s"), [(2, 1), (4, 4), (16, 64)])
def test_interval_of_refinements_grows_with_the_time_and_the_cluster(members, longest_s):
    intervals = intervals_s((REFINED,), cells_of(members))
    assert intervals == sorted(intervals)
    assert (intervals[0], intervals[-1]) == (1, longest_s)


@pytest.mark.parametrize(
    ("updates", "view", "has_queue"),
    [
        ((REFINED,), VIEW[2:], False),
        ((REFINED,), (replace(VIEW[1], cost=CODE_UNKNOWN), *VIEW[2:]), False),
        ((replace(REFINED, is_unreachable=True),), VIEW, False),
        ((replace(REFINED, incarnation=2),), VIEW, False),
        ((REFINED,) * ENTRY_LINKS_MAX, VIEW, False),
        ((REFINED,), VIEW, True),
    ],
    ids=["new link", "first cost", "unreachable", "restart", "full entry", "queued job"],
)
def test_urgent_measurements_are_due_every_second(updates, view, has_queue):
    assert set(intervals_s(updates, view, has_queue=has_queue)) == {1}


def test_no_entry_is_due_without_updates():
    assert not intervals_s((), VIEW, has_queue=True)


@pytest.mark.slow
def test_leader_collects_noisy_measurements_without_being_replaced(monkeypatch):
    monkeypatch.setattr(publication, "INTERVAL_US_PER_CELL", 10 * SECOND_US)
    cluster = SimCluster.formed(3, seed=1)
    cluster.run_for(120 * SECOND_US)
    ledger = cluster.hosts[0].node.ledger
    first_index = ledger.index
    cell = ledger.view.links[1]
    kinds = set()
    cluster.loses = lambda _, send: kinds.add(type(send.message))

    for version in range(1000, 1090):
        for host in cluster.hosts:
            host.node._context.links.merge([replace(cell, version=version)])
        cluster.run_for(SECOND_US)

    assert 2 <= ledger.index - first_index <= 3
    assert Prepare not in kinds
