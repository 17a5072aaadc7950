"""The timing and content of checkpoints, and the handling of disk failures."""

import itertools

import pytest

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.state_sync.checkpointing import CHECKPOINT_INTERVAL_US
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from tests.support.node.checkpoint_requests import CheckpointRequests, rounds_of

SECOND_US = 1_000_000
JOB_US = 60 * SECOND_US


def trained(hosts: int, *, epochs: int = 3) -> tuple[SimCluster, CheckpointRequests]:
    """Return a cluster that has finished a job with four rounds per epoch."""
    cluster = SimCluster.formed(hosts, seed=11)
    requests = CheckpointRequests(cluster)
    cluster.submit(0, epochs=epochs)
    numbers = range(hosts)
    cluster.run_until(
        lambda: all(cluster.job_state(n) == "finished" for n in numbers), within_us=JOB_US
    )
    cluster.run_for(SECOND_US)
    return cluster, requests


@pytest.mark.parametrize("hosts", [1, 3])
def test_every_member_writes_checkpoint_after_each_evaluation_and_at_job_end(
    hosts: int,
) -> None:
    cluster, requests = trained(hosts)
    for number in range(hosts):
        written = requests.of(number)
        assert rounds_of(written) == [4, 8, 12]
        assert {c.entry.kind for c in written} == {EntryKind.EVALUATION}
        last = written[-1].entry.job
        assert last is not None
        assert last.phase is JobPhase.FINISHED
        assert written[-1].trail is not None
        assert [(r.first, r.stop, r.samples) for r in written[-1].trail.runs] == [(0, 12, 192)]
        assert {c.state for c in requests.of(number)} == {c.state for c in requests.of(0)}
        assert cluster.status(number).checkpoint is not None


def test_checkpoint_contains_state_digest_and_view_for_next_entry() -> None:
    cluster, requests = trained(2)
    for checkpoint in requests.of(1):
        assert checkpoint.view.entry == checkpoint.index + 1
        assert checkpoint.view.members == tuple(sorted(h.node_id for h in cluster.hosts))
        assert checkpoint.state


def test_job_stopped_mid_epoch_is_checkpointed_at_its_last_round() -> None:
    cluster = SimCluster.formed(2, seed=3)
    requests = CheckpointRequests(cluster)
    job = cluster.submit(0, samples=64_000, epochs=1)
    cluster.run_until(lambda: cluster.jobs(0)[-1].round >= 9, within_us=JOB_US)
    cluster.stop_job(1, job)
    cluster.run_until(lambda: cluster.job_state(1) == "stopped", within_us=JOB_US)
    cluster.run_for(SECOND_US)
    done = cluster.jobs(0)[-1].round
    for number in (0, 1):
        (written,) = requests.of(number)
        assert rounds_of([written]) == [done]
        assert written.entry.job is not None
        assert written.entry.job.phase is JobPhase.STOPPED


@pytest.mark.slow
def test_long_epoch_is_written_every_thirty_seconds() -> None:
    cluster = SimCluster.formed(2, seed=5)
    requests = CheckpointRequests(cluster)
    cluster.submit(0, samples=100_000_000, batch=100_000, epochs=1)
    cluster.run_for(7 * CHECKPOINT_INTERVAL_US // 2)
    for number in (0, 1):
        times = requests.times_us(number)
        assert len(times) == 3
        gaps = [after - before for before, after in itertools.pairwise(times)]
        # A round takes a second.
        assert all(0 <= gap - CHECKPOINT_INTERVAL_US < 2 * SECOND_US for gap in gaps)
        assert rounds_of(requests.of(number)) == sorted(rounds_of(requests.of(number)))


@pytest.mark.parametrize("hosts", [1, 3])
def test_member_that_leaves_a_running_job_writes_its_state_first(hosts: int) -> None:
    cluster = SimCluster.formed(hosts, seed=7)
    requests = CheckpointRequests(cluster)
    cluster.submit(0, samples=640_000, epochs=1)
    cluster.run_until(lambda: cluster.jobs(0)[-1].round >= 5, within_us=JOB_US)
    before = cluster.jobs(hosts - 1)[-1].round
    cluster.leave(hosts - 1)
    leaver = cluster.hosts[hosts - 1]
    cluster.run_until(lambda: leaver.stopped is not None, within_us=JOB_US)
    (written,) = requests.of(hosts - 1)
    assert rounds_of([written])[0] >= before


def test_member_without_a_job_writes_nothing() -> None:
    cluster = SimCluster.formed(2, seed=9)
    requests = CheckpointRequests(cluster)
    cluster.run_for(2 * CHECKPOINT_INTERVAL_US)
    assert requests.of(0) == requests.of(1) == []


def notes(host: SimHost, event: str) -> list[effects.Note]:
    return [note for note in host.notes if note.event == event]


def test_job_continues_on_full_disk_and_failure_and_recovery_are_reported_once() -> None:
    cluster = SimCluster.formed(2, seed=13)
    full = cluster.hosts[1]
    full.disk.full = True
    job = cluster.submit(0, epochs=3)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=JOB_US)
    cluster.run_for(SECOND_US)
    (failed,) = notes(full, "checkpoint failed")
    assert failed.severity is effects.Severity.WARNING
    assert (failed.fields["job"], failed.fields["reason"]) == (job, "No space left on device")
    status = cluster.status(1).checkpoint
    assert status is not None
    assert (status.job, status.error) == (None, "No space left on device")
    assert notes(cluster.hosts[0], "checkpoint failed") == []

    full.disk.full = False
    again = cluster.submit(0, epochs=1)
    cluster.run_until(
        lambda: cluster.jobs(1)[-1].id == again and cluster.job_state(1) == "finished",
        within_us=JOB_US,
    )
    cluster.run_for(SECOND_US)
    severities = [note.severity for note in notes(full, "checkpoint written")]
    assert severities[0] is effects.Severity.INFO
    status = cluster.status(1).checkpoint
    assert status is not None
    assert (status.job, status.round, status.error) == (again, 4, "")


def test_final_checkpoint_may_complete_long_after_job_ends() -> None:
    cluster = SimCluster.formed(1, seed=13)
    requests = CheckpointRequests(cluster)
    (host,) = cluster.hosts
    host.disk.full = True
    job = cluster.submit(0, epochs=2)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=JOB_US)
    cluster.run_for(CHECKPOINT_INTERVAL_US)
    host.deliver(events.CheckpointEnded(requests.of(0)[-1].index, ""))
    status = cluster.status(0).checkpoint
    assert status is not None
    assert (status.job, status.round, status.error) == (job, 8, "")


def test_member_resuming_from_own_checkpoint_keeps_audit_trail_of_earlier_rounds() -> None:
    cluster = SimCluster.formed(2, seed=11)
    requests = CheckpointRequests(cluster)
    for host in cluster.hosts:
        host.unit_us = SECOND_US // 10
    cluster.submit(0, epochs=3)
    disk = cluster.hosts[0].disk
    cluster.run_until(lambda: disk.newest_durable_index() is not None, within_us=JOB_US)
    cluster.crash(0)  # the oldest member, without which the other has no quorum
    cluster.run_for(SECOND_US)
    cluster.restart(0)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=2 * JOB_US)
    cluster.run_for(SECOND_US)
    sources = [n.fields["source"] for n in cluster.hosts[0].notes if n.event == "state installed"]
    assert sources == ["host-0"]
    trail = requests.of(0)[-1].trail
    assert trail is not None
    assert [(run.first, run.stop, run.samples) for run in trail.runs] == [(0, 12, 192)]
