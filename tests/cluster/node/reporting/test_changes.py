"""Events that report changes in the replicated log."""

import pytest

from greedw_p2p.cluster.node.effects import Note, Severity
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000
SAMPLE_US = 4_000


def notes_of(cluster: SimCluster, number: int, event: str) -> list[Note]:
    return [note for note in cluster.hosts[number].notes if note.event == event]


def running(hosts: int, *, seed: int) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed=seed)
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    cluster.submit(0, epochs=5000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    cluster.run_for(3 * SECOND_US)
    return cluster


def leader_of(cluster: SimCluster) -> int:
    name = next(status.leader for status in cluster.statuses())
    return next(n for n, host in enumerate(cluster.hosts) if host.name == name)


def test_admissions_and_departures_are_reported_with_reasons() -> None:
    cluster = SimCluster.formed(3, seed=21)
    admitted = [note.fields["member"] for note in notes_of(cluster, 0, "member admitted")]
    assert sorted(map(str, admitted)) == ["host-1", "host-2"]
    cluster.leave(2)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=20 * SECOND_US)
    [left] = notes_of(cluster, 0, "member removed")
    assert (left.fields["member"], left.fields["reason"]) == ("host-2", "it left")
    assert left.severity is Severity.INFO


def test_member_with_new_incarnation_is_reported_as_replaced() -> None:
    cluster = SimCluster.formed(4, seed=22)
    cluster.crash(3)
    cluster.run_for(SECOND_US)
    cluster.restart(3)
    cluster.run_until(
        lambda: bool(notes_of(cluster, 0, "member replaced")), within_us=60 * SECOND_US
    )
    [note] = notes_of(cluster, 0, "member replaced")
    assert note.fields["member"] == "host-3"
    assert notes_of(cluster, 0, "member removed") == []


@pytest.mark.slow
def test_takeover_is_reported_with_reason_and_excluded_member() -> None:
    cluster = running(4, seed=23)
    leader = leader_of(cluster)
    other = (leader + 1) % 4
    before = len(cluster.hosts[other].notes)
    cluster.crash(leader)
    cluster.run_for(5 * SECOND_US)
    since = cluster.hosts[other].notes[before:]
    changed = [note for note in since if note.event == "leader changed"]
    assert changed
    assert changed[0].fields["reason"] == f"host-{leader} is unreachable or has left"
    repeated = [note for note in since if note.event == "attempt repeated"]
    assert repeated
    assert repeated[0].fields["who"] == f"without host-{leader}"
    assert cluster.jobs(other)[-1].state == "running"


@pytest.mark.slow
def test_tree_and_shares_are_reported_only_on_change_and_with_measurements() -> None:
    cluster = running(3, seed=24)
    for number in range(3):
        rounds = cluster.jobs(number)[-1].round
        assert rounds > 50
        trees, shares = (
            notes_of(cluster, number, "tree changed"),
            notes_of(cluster, number, "shares changed"),
        )
        assert 0 < len(trees) < 20
        assert 0 < len(shares) < 5
    for slower in (8, 1, 8):  # throughput may still be unknown before the first change
        before = len(notes_of(cluster, 0, "shares changed"))
        cluster.hosts[1].unit_us = SAMPLE_US * slower
        cluster.run_until(
            lambda before=before: len(notes_of(cluster, 0, "shares changed")) > before,  # type: ignore[misc]
            within_us=20 * SECOND_US,
        )
    newest = notes_of(cluster, 0, "shares changed")[-1].fields
    assert "host-1 went from " in str(newest["reason"])
    assert "ms per sample" in str(newest["reason"])
    assert "host-1 " in str(newest["shares"])


@pytest.mark.slow
def test_every_event_has_a_short_lowercase_name_and_scalar_fields() -> None:
    cluster = running(4, seed=25)
    cluster.crash(leader_of(cluster))
    cluster.run_for(5 * SECOND_US)
    for host in cluster.hosts:
        for note in host.notes:
            assert 2 <= len(note.event) <= 40, note.event
            assert note.event == note.event.lower()
            for value in note.fields.values():
                assert value is None or isinstance(value, str | int | float), note
