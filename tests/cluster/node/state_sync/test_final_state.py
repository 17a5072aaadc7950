"""Every member that could run a job gets its final state, without blocking other work."""

from collections.abc import Callable

import pytest

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.node import effects
from greedw_p2p.cluster.node.state_sync.final_state import RETRY_PERIOD_US
from greedw_p2p.ids import JobId, MemberId, StateDigest
from greedw_p2p.limits import TICK_US
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import GetSnapshot, SnapshotOffer

SECOND_US = 1_000_000
HOSTS = 3
LAST = HOSTS - 1
"""Index of the host that misses the end of the job. It is not the leader."""


def training(*, rounds: int, epochs: int = 1, members: int = HOSTS) -> tuple[SimCluster, JobId]:
    """Return a training cluster in which the first ``members`` hosts are members."""
    cluster = SimCluster(HOSTS, seed=4)
    cluster.found()
    for number in range(1, members):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(members)), within_us=20 * SECOND_US)
    job = cluster.submit(0, samples=16 * rounds, epochs=epochs)
    cluster.run_until(lambda: cluster.job_state(members - 1) == "running", within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US // 10)
    return cluster, job


def last_checkpoint(host: SimHost, job: JobId) -> Checkpoint | None:
    found = (c for _, c in host.disk.checkpoints() if c.entry.job and c.entry.job.spec.id == job)
    return max(found, key=lambda c: c.index, default=None)


def final_states(cluster: SimCluster, job: JobId) -> list[StateDigest | None]:
    """Return the digest of a job's final state on each host's disk, or None if missing."""
    found = [last_checkpoint(host, job) for host in cluster.hosts]
    return [
        c.state if c and c.entry.job and c.entry.job.phase != "running" else None for c in found
    ]


def ends(cluster: SimCluster, *numbers: int) -> Callable[[], bool]:
    return lambda: all(cluster.job_state(n) not in {"running", "waiting"} for n in numbers)


def notes(host: SimHost, event: str) -> list[effects.Note]:
    return [note for note in host.notes if note.event == event]


def stall_until_job_ends(cluster: SimCluster) -> None:
    """Pause the last host, and run until the others have ended the job."""
    cluster.pause(LAST, 10 * SECOND_US)
    others = [number for number in range(len(cluster.hosts)) if number != LAST]
    cluster.run_until(ends(cluster, *others), within_us=9 * SECOND_US)


def all_have(cluster: SimCluster, job: JobId) -> Callable[[], bool]:
    return lambda: None not in final_states(cluster, job)


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [20, 80])
def test_member_that_was_stalled_at_job_end_gets_final_state(rounds: int) -> None:
    """With the longer job, the missed entries are no longer retained either."""
    cluster, job = training(rounds=rounds)
    stall_until_job_ends(cluster)
    cluster.run_until(all_have(cluster, job), within_us=20 * SECOND_US)
    assert len({*final_states(cluster, job)}) == 1
    cluster.run_for(2 * TICK_US)
    for number in range(HOSTS):
        digests = cluster.jobs(number)[-1].digests
        assert len(digests) == HOSTS
        assert len({*digests.values()}) == 1
    host = cluster.hosts[LAST]
    written = last_checkpoint(host, job)
    assert written is not None
    assert written.trail is not None
    assert [(run.first, run.stop) for run in written.trail.runs] == [(0, rounds)]
    assert len(notes(host, "last state fetched")) == 1
    assert host.workers == {}


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_permanent", [True, False])
def test_worker_failure_on_final_state_does_not_block_next_job(
    is_permanent: bool,
) -> None:
    cluster, job = training(rounds=1000)
    host = cluster.hosts[LAST]
    host.apply_us = SECOND_US
    cluster.run_for(SECOND_US // 10)
    cluster.stop_job(0, job)
    cluster.run_until(ends(cluster, LAST), within_us=20 * SECOND_US)
    assert host.node.save_status(job).pending, "the last result is still being applied"
    if is_permanent:
        host.kill_worker(job, "it raised")
    else:
        host.crash_worker(job, "it was killed", restart_after_us=60 * SECOND_US)
    host.apply_us = 300
    cluster.submit(0, epochs=1)
    cluster.run_until(lambda: cluster.job_state(LAST) == "finished", within_us=20 * SECOND_US)
    assert len(notes(host, "last state missing")) == 1


def test_newcomer_still_catching_up_at_job_end_gets_final_state() -> None:
    cluster, job = training(rounds=1000, members=2)
    cluster.hosts[LAST].load_us = 3 * SECOND_US
    cluster.join(LAST)
    cluster.run_until(lambda: cluster.job_state(LAST) == "running", within_us=9 * SECOND_US)
    cluster.stop_job(0, job)
    cluster.run_until(all_have(cluster, job), within_us=20 * SECOND_US)
    assert len({*final_states(cluster, job)}) == 1
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)


def test_member_that_restarts_before_receiving_final_state_gets_it_afterward() -> None:
    cluster, job = training(rounds=10, epochs=1000)
    has_checkpoint = lambda: last_checkpoint(cluster.hosts[LAST], job) is not None  # noqa: E731
    cluster.run_until(has_checkpoint, within_us=20 * SECOND_US)
    cluster.pause(LAST, 5 * SECOND_US)
    cluster.stop_job(0, job)
    cluster.run_until(ends(cluster, 0, 1), within_us=4 * SECOND_US)
    cluster.crash(LAST)
    cluster.restart(LAST)
    cluster.run_until(all_have(cluster, job), within_us=20 * SECOND_US)
    assert len({*final_states(cluster, job)}) == 1


@pytest.mark.slow
def test_member_without_checkpoint_that_was_down_at_job_end_gets_final_state() -> None:
    cluster, job = training(rounds=80)
    cluster.crash(LAST)
    assert last_checkpoint(cluster.hosts[LAST], job) is None
    cluster.run_until(ends(cluster, 0, 1), within_us=20 * SECOND_US)
    cluster.restart(LAST)
    cluster.run_until(all_have(cluster, job), within_us=20 * SECOND_US)
    assert len({*final_states(cluster, job)}) == 1


def test_restarted_member_with_final_state_reports_it_and_fetches_nothing() -> None:
    cluster, job = training(rounds=20)
    cluster.run_until(all_have(cluster, job), within_us=20 * SECOND_US)
    cluster.crash(LAST)
    cluster.restart(LAST)
    cluster.run_until(lambda: len(cluster.jobs(0)[-1].digests) == HOSTS, within_us=20 * SECOND_US)
    assert notes(cluster.hosts[LAST], "last state fetched") == []


def test_node_that_joins_after_job_end_does_not_get_final_state() -> None:
    cluster, job = training(rounds=20, members=2)
    cluster.run_until(ends(cluster, 0, 1), within_us=20 * SECOND_US)
    cluster.join(LAST)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2), within_us=20 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    assert final_states(cluster, job)[LAST] is None
    assert notes(cluster.hosts[LAST], "last state missing") == []


@pytest.mark.slow
def test_member_with_permanently_failed_worker_does_not_fetch_final_state() -> None:
    cluster, job = training(rounds=60)
    cluster.hosts[LAST].kill_worker(job, "it raised")
    cluster.run_until(ends(cluster, *range(HOSTS)), within_us=20 * SECOND_US)
    cluster.run_for(5 * SECOND_US)
    assert final_states(cluster, job)[LAST] is None
    assert notes(cluster.hosts[LAST], "last state missing") == []


def test_next_job_does_not_wait_for_missing_final_state_which_is_logged_once() -> None:
    cluster, job = training(rounds=20)
    for host in cluster.hosts[:LAST]:
        host.disk.full = True  # so that no member can serve the state
    stall_until_job_ends(cluster)
    cluster.run_until(ends(cluster, LAST), within_us=20 * SECOND_US)
    cluster.run_for(SECOND_US)
    again = cluster.submit(0, epochs=1)
    cluster.run_until(
        lambda: final_states(cluster, again)[LAST] is not None, within_us=2 * SECOND_US
    )
    assert final_states(cluster, job) == [None] * HOSTS
    (note,) = notes(cluster.hosts[LAST], "last state missing")
    assert note.fields["job"] == job
    assert "another job has started" in str(note.fields["reason"])


@pytest.mark.slow
def test_unavailable_final_state_is_logged_once_and_fetched_from_returning_member() -> None:
    cluster, job = training(rounds=20)
    cluster.loses = lambda _host, send: isinstance(send.message, SnapshotOffer)
    stall_until_job_ends(cluster)
    cluster.run_for(RETRY_PERIOD_US + 20 * SECOND_US)
    (note,) = notes(cluster.hosts[LAST], "last state missing")
    assert "it did not respond" in str(note.fields["reason"])
    asked: list[MemberId] = []

    def record_request(host: SimHost, send: effects.Send) -> bool:
        if isinstance(send.message, GetSnapshot):
            asked.append(send.to)
        return False

    cluster.loses = record_request
    cluster.run_for(20 * SECOND_US)
    assert asked == []
    cluster.crash(1)
    cluster.restart(1)
    cluster.run_until(all_have(cluster, job), within_us=20 * SECOND_US)
    assert asked == [cluster.hosts[1].member.id]
