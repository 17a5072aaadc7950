"""The status that a node reports to users about itself and its peers."""

from functools import partial

import pytest

from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost

SECOND_US = 1_000_000
SAMPLE_US = 5_000
"""Compute time per sample, chosen for dozens of rounds per second instead of hundreds."""


def formed(hosts: int, seed: int) -> SimCluster:
    cluster = SimCluster.formed(hosts, seed)
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    return cluster


def test_members_with_same_name_get_distinct_names_everywhere() -> None:
    cluster = SimCluster(3, seed=61)
    for host in cluster.hosts:
        host.name = "raspberrypi"
    cluster.found()
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: len(cluster.status(0).members) == 3, within_us=20 * SECOND_US)
    cluster.submit(0)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=60 * SECOND_US)
    cluster.run_for(SECOND_US)
    status = cluster.status(1)
    names = {member.name for member in status.members}
    assert len(names) == 3
    assert all(name.startswith("raspberrypi-") for name in names)
    assert status.name in names
    assert status.leader in names
    assert set(status.jobs[-1].digests) == set(status.topology.shares) == names


def test_final_digests_stay_complete_while_later_entries_are_made() -> None:
    cluster = SimCluster(3, seed=67)
    cluster.found()
    for number in (1, 2):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)
    cluster.submit(1)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=60 * SECOND_US)
    cluster.run_for(SECOND_US)
    cluster.leave(2)
    gone: list[int] = []

    def check() -> bool:
        digests = cluster.jobs(0)[-1].digests
        assert {"host-0", "host-1"} <= set(digests)
        gone.append(len(digests))
        return cluster.hosts[2].stopped is not None

    cluster.run_until(check, within_us=20 * SECOND_US)
    assert gone[0] == 3


@pytest.mark.slow
def test_earlier_jobs_keep_digests_and_newcomer_shows_current_job_as_running() -> None:
    cluster = formed(3, seed=71)
    cluster.submit(1)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=60 * SECOND_US)
    cluster.run_for(SECOND_US)
    cluster.crash(2)
    cluster.run_for(50_000)
    cluster.evict(0, 2)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=20 * SECOND_US)
    cluster.submit(0, epochs=500)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    first, second = cluster.jobs(0)
    assert len(set(first.digests.values())) == 1
    assert {"host-0", "host-1"} <= set(first.digests)
    assert first.digests != second.digests
    cluster.hosts[2].load_us = 10 * SECOND_US
    cluster.restart(2)
    cluster.run_for(2 * SECOND_US)
    assert cluster.job_state(2) == "running"
    assert cluster.status(2).pause == f"waiting to be admitted: loading job {second.id}"


def test_restarted_member_without_quorum_reports_reason_and_advice() -> None:
    cluster = formed(3, seed=73)
    for number in range(3):
        cluster.crash(number)
    cluster.restart(2)
    cluster.run_for(5 * SECOND_US)
    status = cluster.status(2)
    assert "no node has responded yet" in status.pause
    assert status.state is NodeState.FROZEN
    assert status.quorum == 2
    assert sorted(member.state for member in status.members) == ["failed", "failed", "restarted"]
    missing = [f"{cluster.hosts[n].name} at {cluster.hosts[n].address}" for n in (0, 1)]
    assert all(name in status.advice for name in missing)
    assert "resumes automatically when at least 1 of host-" in status.advice
    cluster.restart(1)
    cluster.run_for(2 * SECOND_US)
    assert "are agreeing on how to resume" in cluster.status(2).advice
    assert "no machine that has the cluster's state is reachable" in cluster.status(2).pause
    cluster.run_for(40 * SECOND_US)
    assert cluster.status(2).advice == ""


def test_reported_quorum_size_depends_on_whether_oldest_member_is_reachable() -> None:
    cluster = formed(4, seed=79)
    assert cluster.status(1).quorum == 2
    oldest = next(n for n in range(4) if cluster.status(1).members[0].name == f"host-{n}")
    other = next(n for n in range(4) if n != oldest)
    cluster.crash(oldest)
    cluster.run_for(SECOND_US)
    assert cluster.status(other).quorum == 3


@pytest.mark.slow
def test_job_start_wait_resume_and_peer_departure_are_each_logged_once() -> None:
    cluster = formed(3, seed=83)
    cluster.submit(0, epochs=300)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    for number in (1, 2):
        cluster.pause(number, for_us=6 * SECOND_US)
    cluster.run_for(12 * SECOND_US)
    cluster.leave(2)
    cluster.run_until(lambda: cluster.are_members(0, 1), within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US)
    reported = [note.event for note in cluster.hosts[0].notes]
    for event in ("job started", "job waits", "job goes on", "peer left"):
        assert reported.count(event) == 1, reported
    assert "host-1 is not responding" in next(
        str(note.fields["reason"]) for note in cluster.hosts[0].notes if note.event == "job waits"
    )


@pytest.mark.slow
def test_survivor_of_oldest_member_explains_automatic_and_forced_recovery() -> None:
    cluster = formed(2, seed=89)
    cluster.submit(0, epochs=300)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    oldest = next(n for n in range(2) if cluster.status(0).members[0].name == f"host-{n}")
    cluster.crash(oldest)
    cluster.run_for(SECOND_US)
    advice = cluster.status(1 - oldest).advice
    address = cluster.hosts[oldest].address
    assert f"resumes automatically when host-{oldest} at {address} is back" in advice
    assert "greedw recover --force, which resumes from round" in advice
    cluster.evict(1 - oldest, oldest)
    assert "does not reach a quorum" in cluster.hosts[1 - oldest].replies[-1].error
    cluster.restart(oldest)
    cluster.run_for(SECOND_US)
    assert "are agreeing on how to resume" in cluster.status(1 - oldest).advice
    cluster.run_for(10 * SECOND_US)
    assert cluster.status(1 - oldest).advice == ""


@pytest.mark.slow
def test_stop_request_at_a_non_member_ends_the_job() -> None:
    cluster = formed(2, seed=91)
    cluster.submit(0, epochs=1000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    leader = next(n for n in range(2) if cluster.status(0).leader == f"host-{n}")
    cluster.crash(1 - leader)
    cluster.hosts[1 - leader].refusal_reason = "no data"
    cluster.restart(1 - leader)
    cluster.run_for(3 * SECOND_US)
    cluster.stop_job(1 - leader, JobId(cluster.jobs(leader)[-1].id))
    replies = cluster.hosts[1 - leader].replies
    cluster.run_until(lambda: bool(replies), within_us=20 * SECOND_US)
    assert (replies[-1].error, cluster.job_state(leader)) == ("", "stopped")


def test_idle_member_logs_quorum_loss_and_return_once_each() -> None:
    cluster = formed(3, seed=97)
    for number in (1, 2):
        cluster.pause(number, for_us=6 * SECOND_US)
    cluster.run_for(12 * SECOND_US)
    reported = [note for note in cluster.hosts[0].notes if note.event in {"frozen", "quorum back"}]
    assert [note.event for note in reported] == ["frozen", "quorum back"]
    assert reported[0].fields == {"reachable": 1, "members": 3, "needed": 2}


def test_share_of_unreachable_member_is_shown_as_redistributed() -> None:
    cluster = formed(3, seed=101)
    cluster.submit(0, epochs=1000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    gone = next(n for n in range(3) if cluster.status(0).leader != f"host-{n}")
    other = next(n for n in range(3) if n != gone)
    batch = cluster.jobs(other)[-1].batch
    cluster.crash(gone)
    cluster.run_for(SECOND_US)
    status = cluster.status(other)
    assert status.topology.unreachable == (f"host-{gone}",)
    assert f"host-{gone}" not in status.topology.shares
    assert sum(status.topology.shares.values()) == batch
    assert sum(member.share for member in status.members) == batch


def has_stopped(host: SimHost) -> bool:
    return host.stopped is not None


@pytest.mark.slow
def test_former_members_learn_which_member_they_must_wait_for() -> None:
    cluster = formed(4, seed=97)
    cluster.submit(0, epochs=500)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    for number in (1, 0, 2):
        cluster.leave(number)
        cluster.run_until(partial(has_stopped, cluster.hosts[number]), within_us=20 * SECOND_US)
    cluster.crash(3)
    for number in (0, 1, 2):
        cluster.restart(number)
    cluster.run_for(180 * SECOND_US)
    for number in (0, 1, 2):
        advice = cluster.status(number).advice
        assert f"when host-3 at {cluster.hosts[3].address} is back" in advice, number
        assert "greedw recover --force" in advice
    cluster.restart(3)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=120 * SECOND_US)


@pytest.mark.slow
def test_member_load_warning_is_shown_only_where_job_was_submitted() -> None:
    for origin in range(3):
        cluster = SimCluster.formed(3, seed=13)
        reporter, other = (cluster.hosts[number] for number in range(3) if number != origin)
        other.load_us = 3 * SECOND_US
        job = cluster.submit(origin)
        cluster.run_until(partial(is_loaded, reporter, job), within_us=5 * SECOND_US)
        work = reporter.workers[job]
        reporter.deliver(events.JobLoaded(work.spec, work.digest, "is old"))
        cluster.run_until(partial(is_finished, cluster), within_us=20 * SECOND_US)
        reported = [cluster.jobs(number)[-1].warnings for number in range(3)]
        assert reported == [
            (f"{reporter.name} is old",) if number == origin else () for number in range(3)
        ]


def is_loaded(host: SimHost, job: JobId) -> bool:
    return job in host.workers and not host.workers[job].is_loading


def is_finished(cluster: SimCluster) -> bool:
    return all(cluster.job_state(number) == "finished" for number in range(3))
