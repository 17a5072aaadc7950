"""Members with a permanently failed worker still vote and serve the state that it saved."""

import pytest

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.ids import MemberId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import Accept, Ack

SECOND_US = 1_000_000
SAMPLE_US = 500_000


def training(seed: int) -> SimCluster:
    """Return three hosts in the middle of a round that takes seconds."""
    cluster = SimCluster.formed(3, seed)
    cluster.submit(0, epochs=1_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 2, within_us=20 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = SAMPLE_US
    rounds = cluster.oracle.rounds
    cluster.run_until(lambda: cluster.oracle.rounds > rounds, within_us=60 * SECOND_US)
    cluster.run_for(SECOND_US // 2)
    return cluster


def a_follower(cluster: SimCluster) -> int:
    """Return the first host that is not the leader."""
    return next(n for n in range(3) if cluster.status(0).leader != f"host-{n}")


def fail_worker(cluster: SimCluster, number: int) -> None:
    job = cluster.jobs(number)[-1].id
    cluster.hosts[number].kill_worker(job, "it raised for the fourth time", saves=True)


def restart(cluster: SimCluster, *numbers: int) -> None:
    """Crash hosts simultaneously and restart them 1 s later."""
    for number in numbers:
        cluster.crash(number)
    cluster.run_for(SECOND_US)
    for number in numbers:
        cluster.restart(number)


def sources_of(cluster: SimCluster, number: int) -> list[object]:
    """Return the sources from which a host installed the job's state."""
    notes = cluster.hosts[number].notes
    return [note.fields["source"] for note in notes if note.event == "state installed"]


@pytest.mark.slow
def test_state_is_fetched_from_member_without_worker_if_it_has_the_only_replica() -> None:
    cluster = training(seed=3)
    before = cluster.jobs(0)[-1].round
    assert before > 2
    fail_worker(cluster, 0)
    restart(cluster, 1, 2)
    cluster.run_until(
        lambda: cluster.jobs(1) != () and cluster.jobs(1)[-1].round > before,
        within_us=60 * SECOND_US,
    )
    assert "host-0" in {*sources_of(cluster, 1), *sources_of(cluster, 2)}
    assert cluster.job_state(0) == "running"


@pytest.mark.slow
def test_member_with_only_replica_does_not_leave_until_others_have_the_state() -> None:
    cluster = training(seed=5)
    before = cluster.jobs(0)[-1].round
    fail_worker(cluster, 0)
    for number in (1, 2):
        cluster.hosts[number].load_us = 10 * SECOND_US
    restart(cluster, 1, 2)
    cluster.run_until(
        lambda: cluster.are_members(0, 1, 2) and cluster.oracle.recovery.count == 1,
        within_us=30 * SECOND_US,
    )
    cluster.leave(0)
    cluster.run_until(lambda: cluster.hosts[0].stopped is not None, within_us=60 * SECOND_US)
    cluster.run_until(lambda: cluster.jobs(1)[-1].round > before, within_us=60 * SECOND_US)
    assert cluster.hosts[0].replies[-1].error == ""


def restart_the_leader_while_a_round_is_accepted(cluster: SimCluster, failed: int) -> int:
    """Restart the leader after exactly one other host has accepted its round.

    Return that host. The third host, ``failed``, has no worker and learns of the round later.
    """
    leader = next(n for n in range(3) if cluster.status(0).leader == f"host-{n}")
    other = next(n for n in range(3) if n not in (leader, failed))
    voters: list[MemberId] = []

    def drop_acks_and_one_accept(host: SimHost, send: effects.Send) -> bool:
        if isinstance(send.message, Ack):
            voters.append(host.member.id)
        to_the_failed = send.to == cluster.hosts[failed].member.id
        return isinstance(send.message, Ack) or (isinstance(send.message, Accept) and to_the_failed)

    cluster.loses = drop_acks_and_one_accept
    cluster.run_until(lambda: voters != [], within_us=60 * SECOND_US)
    assert voters == [cluster.hosts[other].member.id]
    cluster.crash(leader)
    cluster.loses = lambda _host, _send: False
    cluster.run_for(SECOND_US)
    cluster.restart(leader)
    return other


@pytest.mark.slow
def test_member_without_worker_votes_for_a_round_if_it_has_the_preceding_state() -> None:
    cluster = training(seed=7)
    before = cluster.jobs(0)[-1].round
    failed = a_follower(cluster)
    fail_worker(cluster, failed)
    other = restart_the_leader_while_a_round_is_accepted(cluster, failed)
    cluster.run_until(lambda: cluster.jobs(other)[-1].round > before + 2, within_us=60 * SECOND_US)
    assert cluster.oracle.recovery.count == 0


@pytest.mark.slow
def test_member_that_cannot_vote_on_rounds_reincarnates_when_it_blocks_the_others() -> None:
    cluster = training(seed=7)
    first = cluster.jobs(0)[-1].round
    failed = a_follower(cluster)
    fail_worker(cluster, failed)
    cluster.run_until(lambda: cluster.jobs(0)[-1].round > first + 2, within_us=90 * SECOND_US)
    before = cluster.jobs(0)[-1].round
    incarnation = cluster.hosts[failed].member.incarnation
    assert cluster.status(0).leader != f"host-{failed}"
    other = restart_the_leader_while_a_round_is_accepted(cluster, failed)
    cluster.run_for(50 * SECOND_US)
    assert cluster.hosts[failed].member.incarnation == incarnation, (
        "the others may still get the state"
    )
    cluster.run_until(lambda: cluster.jobs(other)[-1].round > before + 2, within_us=60 * SECOND_US)
    assert cluster.hosts[failed].member.incarnation == incarnation + 1
    assert cluster.oracle.recovery.count == 1
    assert cluster.oracle.liveness.all_are_members()


@pytest.mark.slow
def test_newcomer_that_refused_running_job_joins_once_loading_is_permitted() -> None:
    cluster = SimCluster(4, seed=12)
    cluster.found()
    for number in (1, 2):
        cluster.run_for(SECOND_US)
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=30 * SECOND_US)
    job = cluster.submit(0, epochs=10_000)
    cluster.run_until(lambda: cluster.oracle.rounds >= 2, within_us=20 * SECOND_US)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 20
    newcomer = cluster.hosts[3]
    newcomer.refusal_reason = "its owner has not allowed it"
    cluster.join(3)
    cluster.run_until(
        lambda: "has not allowed it" in cluster.status(3).pause, within_us=20 * SECOND_US
    )
    cluster.run_for(20 * SECOND_US)
    assert not cluster.are_members(0, 1, 2, 3)

    newcomer.refusal_reason = ""
    newcomer.deliver(events.JobMayLoad(job))
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=60 * SECOND_US)
    cluster.run_until(lambda: "host-3" in cluster.jobs(0)[-1].digests, within_us=20 * SECOND_US)


@pytest.mark.slow
def test_warning_about_member_that_refused_running_job_clears_once_it_computes() -> None:
    cluster = SimCluster.formed(3, seed=4)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 20
    late = cluster.hosts[2]
    late.refusal_reason = "its owner has not allowed it"
    cluster.pause(2, 6 * SECOND_US)
    job = cluster.submit(0, epochs=10_000)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    cluster.run_until(lambda: bool(worker_warnings(cluster)), within_us=60 * SECOND_US)
    assert "host-2: cannot join the running job: its owner" in worker_warnings(cluster)[0]

    late.refusal_reason = ""
    late.deliver(events.JobMayLoad(job))
    cluster.run_until(lambda: not worker_warnings(cluster), within_us=5 * SECOND_US)
    assert cluster.status(2).members[2].can_compute
    # A later failure is reported independently of the earlier refusal.
    fail_worker(cluster, 2)
    cluster.run_until(lambda: bool(worker_warnings(cluster)), within_us=20 * SECOND_US)
    assert "for the fourth time" in worker_warnings(cluster)[0]


def worker_warnings(cluster: SimCluster) -> list[str]:
    """Return the leader's health warnings about workers."""
    leader = next(n for n in range(3) if cluster.status(0).leader == f"host-{n}")
    return [c.text for c in cluster.status(leader).health_warnings if c.subject == "worker"]
