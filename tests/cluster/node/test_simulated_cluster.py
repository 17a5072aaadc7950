"""Whole clusters of real nodes in virtual time; the oracle checks every message and commit."""

import random

import pytest

from greedw_p2p.cluster.node.status import MemberStatus, NodeState
from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster, member_names
from greedw_p2p.wire.messages import RequestFault

SECOND_US = 1_000_000


def formed(hosts: int, seed: int) -> SimCluster:
    """Return a cluster in which all hosts are members."""
    cluster = SimCluster(hosts, seed)
    cluster.found()
    cluster.run_for(300_000)
    for number in range(1, hosts):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(hosts)), within_us=30 * SECOND_US)
    return cluster


def training(hosts: int, seed: int, *, epochs: int = 2) -> SimCluster:
    """Return a cluster with a running job."""
    cluster = formed(hosts, seed)
    cluster.submit(hosts - 1, epochs=epochs)
    cluster.run_until(lambda: cluster.jobs(0) != (), within_us=20 * SECOND_US)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    return cluster


def finished(cluster: SimCluster, *numbers: int) -> bool:
    return all(cluster.job_state(number) == "finished" for number in numbers)


def members(cluster: SimCluster, number: int) -> tuple[MemberStatus, ...]:
    return cluster.status(number).members


def random_run(seed: int) -> SimCluster:
    """Train while connections break, hosts pause and members leave, and check the result."""
    rng = random.Random(seed)  # noqa: S311 - a test is seeded, not secret
    hosts = rng.randint(1, 7)
    cluster = SimCluster(
        hosts, seed, replay=f"pytest tests/cluster/node -k 'random_run and {seed}'"
    )
    cluster.found()
    for number in range(1, hosts):
        cluster.run_for(rng.randrange(400_000))
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(hosts)), within_us=30 * SECOND_US)
    cluster.submit(
        rng.randrange(hosts),
        samples=rng.randint(1, 80),
        epochs=rng.randint(1, 3),
        batch=rng.randint(1, 20),
    )
    cluster.run_until(
        lambda: cluster.job_state(0) not in ("", "preparing"), within_us=20 * SECOND_US
    )
    staying = list(range(hosts))
    left: list[int] = []
    for _ in range(rng.randint(0, 12)):
        cluster.run_for(rng.randrange(60_000))
        disturb(cluster, rng, staying, left)
    cluster.run_until(lambda: finished(cluster, *staying), within_us=120 * SECOND_US)
    cluster.run_until(
        lambda: all(cluster.hosts[n].stopped for n in left) and cluster.are_members(*staying),
        within_us=60 * SECOND_US,
    )
    # Paused hosts have not sent the heartbeat of the last round yet.
    cluster.run_for(5 * SECOND_US)
    digests = {d for n in staying for d in cluster.jobs(n)[-1].digests.values()}
    # A member has no digest if it was unreachable at the end of the job and returned after the
    # others had left.
    assert len(digests) == 1 or (left and not digests), cluster.describe()
    return cluster


def disturb(cluster: SimCluster, rng: random.Random, staying: list[int], left: list[int]) -> None:
    kind = rng.randrange(4)
    if kind == 0 and len(staying) > 1:
        cluster.drop_connection(*rng.sample(staying, 2))
    elif kind == 1 and len(staying) > 1:
        cluster.drop_bulk(*rng.sample(staying, 2))
    elif kind == 2:
        cluster.pause(rng.choice(staying), rng.randrange(3 * SECOND_US))
    elif len(staying) > 1 and rng.random() < 0.3:
        leaver = rng.choice(staying)
        staying.remove(leaver)
        left.append(leaver)
        cluster.leave(leaver)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_run_trains_every_sample_once_with_equal_replicas(seed: int) -> None:
    cluster = random_run(seed)
    assert cluster.oracle.rounds > 0


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [1, 2, 3, 5])
def test_cluster_trains_to_the_end_for_any_number_of_nodes(hosts: int) -> None:
    cluster = training(hosts, seed=7)
    cluster.run_until(lambda: finished(cluster, *range(hosts)), within_us=60 * SECOND_US)
    cluster.run_for(SECOND_US)
    job = cluster.jobs(0)[-1]
    assert job.round == job.rounds == cluster.oracle.rounds == 8
    assert job.accuracy_round == 8
    assert sorted(job.digests) == sorted(host.name for host in cluster.hosts)
    assert len(set(job.digests.values())) == 1


def test_batch_smaller_than_the_number_of_nodes_trains_to_the_end() -> None:
    cluster = formed(5, seed=3)
    cluster.submit(1, samples=7, epochs=1, batch=2)
    cluster.run_until(lambda: finished(cluster, *range(5)), within_us=60 * SECOND_US)
    assert cluster.oracle.rounds == 4


def test_all_links_are_measured_within_seconds_of_forming() -> None:
    cluster = formed(4, seed=5)
    cluster.run_until(
        lambda: (t := cluster.status(2).topology).links_known == t.links_wanted == 12,
        within_us=10 * SECOND_US,
    )


def test_link_estimates_become_precise_within_seconds_ignoring_crashed_member() -> None:
    cluster = formed(4, seed=5)

    def is_rough() -> bool:
        return cluster.hosts[2].node._link_monitor.has_provisional_links()

    assert is_rough()
    cluster.crash(3)
    cluster.run_until(lambda: not is_rough(), within_us=10 * SECOND_US)
    assert cluster.status(2).topology.links_known == 6  # the links among the three survivors


@pytest.mark.slow
def test_training_continues_after_founder_leaves() -> None:
    cluster = training(4, seed=11, epochs=20)
    cluster.run_for(200_000)
    request = cluster.leave(0)
    cluster.run_until(lambda: cluster.hosts[0].stopped is not None, within_us=20 * SECOND_US)
    assert [(r.request, r.error) for r in cluster.hosts[0].replies] == [(request, "")]
    cluster.run_until(lambda: finished(cluster, 1, 2, 3), within_us=60 * SECOND_US)
    assert sorted(member_names(cluster, 1)) == ["host-1", "host-2", "host-3"]


def test_sole_member_leaves_immediately() -> None:
    cluster = formed(1, seed=2)
    cluster.leave(0)
    assert cluster.hosts[0].stopped is not None


def test_all_members_can_leave_simultaneously() -> None:
    cluster = formed(4, seed=13)
    for number in range(4):
        cluster.leave(number)
    cluster.run_until(lambda: all(h.stopped for h in cluster.hosts), within_us=20 * SECOND_US)
    assert not any(h.stopped.failed for h in cluster.hosts if h.stopped)


@pytest.mark.slow
@pytest.mark.parametrize("victim", range(4))
def test_crash_is_detected_immediately_by_all_and_job_continues(
    victim: int,
) -> None:
    cluster = training(4, seed=17, epochs=25)
    cluster.run_for(100_000)
    cluster.crash(victim)
    cluster.run_for(50_000)
    living = [n for n in range(4) if n != victim]
    for number in living:
        states = {member.name: member.state for member in cluster.status(number).members}
        assert states[f"host-{victim}"] == "failed"
        assert cluster.job_state(number) == "running", cluster.describe()
    cluster.run_until(lambda: finished(cluster, *living), within_us=30 * SECOND_US)
    assert cluster.oracle.rounds == cluster.jobs(living[0])[-1].rounds


@pytest.mark.slow
def test_silent_peer_is_excluded_within_five_seconds_and_rejoins_when_it_resumes() -> None:
    cluster = training(3, seed=19, epochs=2_000)
    for host in cluster.hosts:
        host.unit_us = 20_000
    victim = next(n for n in range(3) if cluster.status(0).leader != f"host-{n}")
    cluster.pause(victim, for_us=8 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    other = next(n for n in range(3) if n != victim)
    rounds = cluster.oracle.rounds
    states = {member.name: member.state for member in cluster.status(other).members}
    assert states[f"host-{victim}"] == "suspected"
    cluster.run_for(SECOND_US)
    assert cluster.oracle.rounds > rounds
    cluster.run_until(
        lambda: (
            any(m.id == cluster.hosts[victim].node_id and m.share for m in members(cluster, 0))
            and f"host-{victim}" in cluster.jobs(other)[-1].digests
        ),
        within_us=20 * SECOND_US,
    )


@pytest.mark.slow
def test_younger_of_two_nodes_freezes_until_oldest_is_reachable_again() -> None:
    cluster = training(2, seed=23, epochs=50)
    cluster.pause(0, for_us=20 * SECOND_US)
    cluster.run_for(4 * SECOND_US)
    status = cluster.status(1)
    assert status.state is NodeState.FROZEN
    assert "no quorum: 1 of 2 machines reachable" in status.pause
    assert cluster.job_state(1) == "waiting"
    cluster.run_until(lambda: finished(cluster, 0, 1), within_us=60 * SECOND_US)


@pytest.mark.slow
def test_oldest_of_two_nodes_continues_without_the_other() -> None:
    cluster = training(2, seed=23, epochs=50)
    cluster.crash(1)
    cluster.run_until(lambda: finished(cluster, 0), within_us=30 * SECOND_US)
    assert cluster.oracle.rounds == cluster.jobs(0)[-1].rounds


def test_surviving_members_can_stop_the_job() -> None:
    cluster = training(4, seed=29, epochs=5_000)
    names = {status.name: number for number, status in enumerate(cluster.statuses())}
    leader = names[cluster.status(0).leader or ""]
    asked = (leader + 1) % 4
    cluster.crash(leader)
    cluster.stop_job(asked, _job_id(cluster, asked))
    cluster.run_until(lambda: cluster.job_state(asked) == "stopped", within_us=20 * SECOND_US)
    assert "stopped by a user" in cluster.jobs(asked)[-1].reason


def test_running_job_stops_after_current_round_on_request() -> None:
    cluster = training(3, seed=31, epochs=100)
    job = cluster.oracle.rounds
    cluster.stop_job(2, _job_id(cluster, 2))
    cluster.run_until(lambda: cluster.job_state(2) == "stopped", within_us=20 * SECOND_US)
    assert cluster.hosts[2].replies[-1].error == ""
    assert cluster.oracle.rounds >= job


@pytest.mark.slow
def test_job_continues_after_worker_failure_while_the_rest_are_a_quorum() -> None:
    cluster = training(4, seed=37, epochs=20)
    cluster.run_for(100_000)
    cluster.hosts[3].kill_worker(_job_id(cluster, 3), "worker died: signal 9")
    cluster.run_until(lambda: finished(cluster, *range(4)), within_us=60 * SECOND_US)
    assert cluster.oracle.rounds == cluster.jobs(0)[-1].rounds


@pytest.mark.slow
def test_job_fails_with_worker_errors_when_the_rest_are_not_a_quorum() -> None:
    cluster = training(4, seed=37, epochs=5_000)
    cluster.run_for(100_000)
    assert cluster.status(1).members[0].name == "host-0"
    for number in (3, 0):
        assert cluster.job_state(1) == "running"
        cluster.hosts[number].kill_worker(_job_id(cluster, number), f"signal {number}")
        cluster.run_for(SECOND_US)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "failed" for n in range(4)), within_us=20 * SECOND_US
    )
    reason = cluster.jobs(1)[-1].reason
    assert "signal 0 (on host-0)" in reason
    assert "signal 3 (on host-3)" in reason
    cluster.submit(0)
    cluster.run_until(lambda: finished(cluster, *range(4)), within_us=60 * SECOND_US)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [1, 2, 3])
@pytest.mark.parametrize("seed", range(4))
def test_job_ends_everywhere_whenever_a_worker_dies(hosts: int, seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - a test is seeded, not secret
    cluster = training(hosts, seed=seed, epochs=40)
    cluster.run_for(50_000 + rng.randrange(20_000))
    victim = rng.randrange(hosts)
    is_oldest = cluster.status(0).members[0].name == cluster.hosts[victim].name
    cluster.hosts[victim].kill_worker(_job_id(cluster, victim), "worker died: signal 9")
    end = "failed" if is_oldest and hosts < 3 else "finished"
    cluster.run_until(
        lambda: all(cluster.job_state(n) == end for n in range(hosts)),
        within_us=30 * SECOND_US,
    )
    cluster.submit(0)
    cluster.run_until(lambda: finished(cluster, *range(hosts)), within_us=60 * SECOND_US)


def test_job_is_refused_before_first_round_naming_the_node_that_lacks_data() -> None:
    cluster = formed(3, seed=41)
    cluster.hosts[1].refusal_reason = "data set /data has hash aa, the job names bb"
    cluster.submit(2)
    cluster.run_until(lambda: cluster.hosts[2].replies != [], within_us=20 * SECOND_US)
    reply = cluster.hosts[2].replies[-1]
    assert "host-1 cannot run it: data set /data has hash aa" in reply.error
    assert reply.fault is RequestFault.UNFIT
    assert cluster.oracle.rounds == 0


def test_job_is_refused_while_another_runs() -> None:
    cluster = training(3, seed=43, epochs=100)
    cluster.submit(1)
    cluster.run_until(lambda: cluster.hosts[1].replies != [], within_us=20 * SECOND_US)
    assert "is running; stop it first" in cluster.hosts[1].replies[-1].error
    assert cluster.hosts[1].replies[-1].fault is RequestFault.BUSY


def leader_of(cluster: SimCluster) -> int:
    names = [status.name for status in cluster.statuses()]
    return names.index(cluster.status(0).leader or "")


def test_job_is_refused_immediately_with_reason_when_no_quorum_is_reachable() -> None:
    cluster = formed(3, seed=44)
    asked = leader_of(cluster)
    others = [n for n in range(3) if n != asked]
    for number in others:
        cluster.pause(number, for_us=20 * SECOND_US)
    cluster.run_for(8 * SECOND_US)
    job = cluster.submit(asked)
    reply = cluster.hosts[asked].replies[-1]
    assert (reply.job, reply.fault) == (job, RequestFault.UNREACHABLE)
    assert "frozen: no quorum: 1 of 3 machines reachable" in reply.error
    cluster.run_for(30 * SECOND_US)
    assert all(cluster.job_state(n) == "" for n in range(3))


@pytest.mark.slow
@pytest.mark.parametrize("by_the_leader", [True, False])
def test_failed_submission_does_not_start_when_quorum_returns(
    by_the_leader: bool,
) -> None:
    cluster = formed(3, seed=45)
    leader = leader_of(cluster)
    asked = leader if by_the_leader else (leader + 1) % 3
    for number in range(3):
        if number != asked:
            cluster.pause(number, for_us=25 * SECOND_US)
    cluster.submit(asked)
    cluster.run_until(lambda: cluster.hosts[asked].replies != [], within_us=20 * SECOND_US)
    reply = cluster.hosts[asked].replies[-1]
    assert reply.fault is RequestFault.UNREACHABLE
    cluster.run_for(40 * SECOND_US)
    assert all(cluster.job_state(n) == "" for n in range(3))
    cluster.submit(asked)
    cluster.run_until(lambda: finished(cluster, 0, 1, 2), within_us=60 * SECOND_US)


def test_job_starts_without_a_member_that_is_not_reachable() -> None:
    cluster = formed(3, seed=47)
    leader = cluster.status(0).leader
    victim = next(n for n in (1, 2) if leader not in {cluster.hosts[n].node_id, f"host-{n}"})
    cluster.crash(victim)
    cluster.submit(0)
    living = [n for n in range(3) if n != victim]
    cluster.run_until(lambda: finished(cluster, *living), within_us=20 * SECOND_US)


def test_sole_member_continues_in_new_lineage_after_restart() -> None:
    cluster = formed(1, seed=47)
    before = cluster.status(0).lineage
    cluster.crash(0)
    cluster.restart(0)
    cluster.run_for(SECOND_US)
    status = cluster.status(0)
    assert status.state is NodeState.MEMBER
    assert status.lineage != before
    cluster.submit(0)
    cluster.run_until(lambda: finished(cluster, 0), within_us=30 * SECOND_US)


def test_restarted_member_is_admitted_as_new_incarnation_when_no_job_runs() -> None:
    cluster = formed(3, seed=53)
    # Until the links are measured, entries follow one another and the leader may change.
    cluster.run_for(8 * SECOND_US)
    victim = next(n for n in range(3) if cluster.status(n).name != cluster.status(n).leader)
    cluster.crash(victim)
    cluster.run_for(SECOND_US)
    cluster.restart(victim)

    def incarnations() -> dict[str, int]:
        return {m.name: m.incarnation for m in cluster.status(victim).members}

    cluster.run_until(lambda: incarnations().get(f"host-{victim}") == 2, within_us=20 * SECOND_US)
    assert cluster.are_members(0, 1, 2)


@pytest.mark.slow
def test_trace_is_determined_by_the_seed() -> None:
    one = random_run(4).trace_digest()
    assert random_run(4).trace_digest() == one
    assert random_run(8).trace_digest() != one


def _job_id(cluster: SimCluster, number: int) -> JobId:
    return JobId(cluster.jobs(number)[-1].id)
