"""States that die with their workers: catching up, rolling back to a checkpoint, or failing."""

import pytest

from greedw_p2p.cluster.node.recovery.lost_state import ROLLBACKS_MAX
from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000
EPOCH_ROUNDS = 40


def training(hosts: int, rounds: int) -> tuple[SimCluster, JobId]:
    """Return a cluster that has trained some rounds. It writes a checkpoint after each epoch."""
    cluster = SimCluster.formed(hosts, seed=5)
    for host in cluster.hosts:
        host.unit_us = 2_000
    job = cluster.submit(0, samples=16 * EPOCH_ROUNDS, epochs=1000)
    train(cluster, rounds)
    return cluster, job


def train(cluster: SimCluster, rounds: int, within_s: int = 20) -> None:
    target = cluster.oracle.rounds + rounds
    cluster.run_until(lambda: cluster.oracle.rounds >= target, within_us=within_s * SECOND_US)


def crash_workers(cluster: SimCluster, job: JobId, *numbers: int) -> None:
    for number in numbers or range(len(cluster.hosts)):
        cluster.hosts[number].crash_worker(job, "signal 9", restart_after_us=100_000)


def events_of(cluster: SimCluster, number: int) -> list[str]:
    return [note.event for note in cluster.hosts[number].notes]


@pytest.mark.slow
@pytest.mark.parametrize("victim", range(3))
def test_node_catches_up_after_each_crash_and_is_not_taken_for_faulty(victim: int) -> None:
    cluster, job = training(3, 5)
    for _ in range(3):
        crash_workers(cluster, job, victim)
        cluster.run_for(2 * SECOND_US)
        assert cluster.hosts[victim].workers[job].digest
    assert events_of(cluster, victim).count("state lost") == 3
    assert "replica diverged" not in events_of(cluster, victim)
    assert cluster.oracle.recovery.count == 0


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [1, 2, 3, 4])
def test_job_returns_to_a_checkpoint_within_seconds_if_all_workers_die(hosts: int) -> None:
    cluster, job = training(hosts, EPOCH_ROUNDS + 10)
    crash_workers(cluster, job)
    cluster.run_until(lambda: cluster.oracle.recovery.count == 1, within_us=15 * SECOND_US)
    train(cluster, 3, within_s=3)
    assert EPOCH_ROUNDS < cluster.jobs(0)[-1].round < EPOCH_ROUNDS + 10


@pytest.mark.slow
def test_members_reincarnate_and_continue_when_state_is_lost_with_oldest_member() -> None:
    cluster, job = training(3, EPOCH_ROUNDS + 10)
    crash_workers(cluster, job, 1, 2)
    cluster.crash(0)
    cluster.run_for(SECOND_US)
    cluster.restart(0)
    cluster.run_until(lambda: cluster.oracle.recovery.count == 1, within_us=20 * SECOND_US)
    train(cluster, 3)
    # Host 0 and one other are a quorum, so the third keeps its incarnation.
    assert [n for n in range(3) if "votes given up" in events_of(cluster, n)] in ([1], [2])
    assert cluster.oracle.recovery.count == 1


@pytest.mark.slow
@pytest.mark.parametrize("holder", range(3))
def test_job_returns_to_a_checkpoint_that_only_one_member_has(holder: int) -> None:
    cluster, job = training(3, 1)
    for number, host in enumerate(cluster.hosts):
        host.disk.full = number != holder
    train(cluster, EPOCH_ROUNDS + 10)
    crash_workers(cluster, job)
    cluster.run_until(lambda: cluster.oracle.recovery.count == 1, within_us=20 * SECOND_US)
    train(cluster, 3)


@pytest.mark.slow_variants
@pytest.mark.parametrize("hosts", [1, 2, 3])
def test_job_fails_with_a_reason_if_all_workers_die_before_the_first_checkpoint(hosts: int) -> None:
    cluster, job = training(hosts, 5)
    crash_workers(cluster, job)
    cluster.run_until(lambda: cluster.job_state(0) == "failed", within_us=10 * SECOND_US)
    assert "lost with its worker before the first checkpoint" in cluster.jobs(0)[-1].reason
    cluster.submit(0)
    train(cluster, 3)


def test_job_fails_if_its_worker_always_dies_before_the_next_checkpoint() -> None:
    cluster, job = training(1, EPOCH_ROUNDS + 10)
    for _ in range(ROLLBACKS_MAX):
        crash_workers(cluster, job)
        train(cluster, 10)
    crash_workers(cluster, job)
    cluster.run_until(lambda: cluster.job_state(0) == "failed", within_us=10 * SECOND_US)
    assert f"checkpoint of round {EPOCH_ROUNDS}" in cluster.jobs(0)[-1].reason


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "load_s"), [(1, 90), (3, 30)])
def test_slow_load_after_the_return_to_a_checkpoint_causes_no_second_one(
    hosts: int, load_s: int
) -> None:
    cluster, job = training(hosts, EPOCH_ROUNDS + 10)
    for host in cluster.hosts:
        host.load_us = load_s * SECOND_US
    crash_workers(cluster, job)
    cluster.run_for(5 * SECOND_US)
    train(cluster, 3, within_s=load_s + 20)
    assert cluster.oracle.recovery.count == 1


def test_node_whose_worker_dies_in_the_last_step_fetches_the_final_state() -> None:
    cluster, job = training(3, 5)
    slow = cluster.hosts[2]
    slow.apply_us = SECOND_US
    cluster.stop_job(0, job)
    cluster.run_until(lambda: cluster.job_state(2) == "stopped", within_us=5 * SECOND_US)
    crash_workers(cluster, job, 2)
    cluster.run_for(SECOND_US // 10)  # the condition is trivial until one member has the checkpoint
    cluster.run_until(cluster.oracle.liveness.all_have_final_state, within_us=5 * SECOND_US)
    assert "last state fetched" in events_of(cluster, 2)
