"""Workers that hang early in their job, or while it ends."""

import pytest

from greedw_p2p.cluster.executor.watchdog import HANG_TIMEOUT_US_MIN
from greedw_p2p.cluster.node.state_sync.final_state import RETRY_PERIOD_US
from greedw_p2p.ids import JobId
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.programs import ProgramFailureMode

SECOND_US = 1_000_000
LONG = 100_000


def hanging(hosts: int, numbers: tuple[int, ...], rounds: int) -> tuple[SimCluster, JobId]:
    """Return a cluster and its job, whose workers on some hosts hang after ``rounds`` rounds."""
    cluster = SimCluster.formed(hosts, seed=4)
    for host in cluster.hosts:
        host.unit_us = 20_000
    job = cluster.submit(0, epochs=LONG)
    cluster.run_until(
        lambda: cluster.job_state(0) == "running" and cluster.oracle.rounds >= rounds,
        within_us=20 * SECOND_US,
    )
    cluster.run_for(10_000)  # the computation in progress is past the point at which it could hang
    affected = [cluster.hosts[number] for number in numbers]
    for host in affected:
        host.program.failure_mode = ProgramFailureMode.HANGS
    cluster.run_until(lambda: all(h.workers[job].hangs for h in affected), within_us=20 * SECOND_US)
    for host in affected:
        host.program.repair()
    cluster.run_for(4 * SECOND_US)
    return cluster, job


@pytest.mark.parametrize("rounds", [0, 3])
def test_hang_after_the_first_share_has_the_watchdogs_short_timeout(rounds: int) -> None:
    cluster, _ = hanging(2, (0,), rounds)
    (lost,) = [note for note in cluster.hosts[0].notes if note.event == "worker lost"]
    assert f"restarted after {HANG_TIMEOUT_US_MIN // SECOND_US} s" in str(lost.fields["reason"])


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "numbers"), [(1, (0,)), (2, (0,)), (2, (0, 1)), (3, (0, 1))])
def test_queued_job_starts_after_a_job_with_hanging_workers_is_stopped(
    hosts: int, numbers: tuple[int, ...]
) -> None:
    cluster, first = hanging(hosts, numbers, rounds=3)
    second = cluster.submit(hosts - 1, epochs=1, may_queue=True)
    cluster.run_for(SECOND_US)
    cluster.stop_job(0, first)
    # If all workers hang, the members search in vain for the final state.
    search_us = RETRY_PERIOD_US if len(numbers) == hosts else 0
    cluster.run_until(
        lambda: any(job.id == second and job.state == "finished" for job in cluster.jobs(0)),
        within_us=HANG_TIMEOUT_US_MIN + search_us + 10 * SECOND_US,
    )


def test_member_fetches_the_final_state_that_its_hanging_worker_cannot_save() -> None:
    cluster, job = hanging(2, (0,), rounds=3)
    cluster.stop_job(1, job)
    cluster.run_for(HANG_TIMEOUT_US_MIN)
    hung, healthy = (
        [
            c.state
            for _, c in host.disk.checkpoints()
            if c.entry.job and c.entry.job.phase == "stopped"
        ]
        for host in cluster.hosts
    )
    assert hung == healthy != []
