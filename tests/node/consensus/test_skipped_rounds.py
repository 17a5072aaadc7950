"""Rounds with non-finite gradients are skipped, and the responsible node is named."""

import pytest

from greedw_p2p.description.progress import CONSECUTIVE_SKIPS_MAX
from greedw_p2p.log.audit import FaultKind
from greedw_p2p.log.audit_report import audit
from greedw_p2p.testing.cluster import SimCluster

SECOND_US = 1_000_000


def run_to_the_end(infinite: dict[int, set[int]]) -> SimCluster:
    """Run a job on three hosts until it ends; ``infinite`` maps hosts to non-finite rounds."""
    cluster = SimCluster.formed(3, seed=5)
    for number, rounds in infinite.items():
        cluster.hosts[number].infinite_rounds = frozenset(rounds)
    cluster.submit(0, epochs=5)
    cluster.run_until(
        lambda: all(cluster.job_state(n) in ("finished", "paused") for n in range(3)),
        within_us=60 * SECOND_US,
    )
    return cluster


def skip_reasons(cluster: SimCluster, number: int) -> list[str]:
    notes = cluster.hosts[number].notes
    return [str(n.fields["reason"]) for n in notes if n.event == "round passed over"]


def test_job_continues_after_isolated_skipped_rounds() -> None:
    cluster = run_to_the_end({1: {2, 3, 6}, 2: {3}})
    assert [cluster.job_state(n) for n in range(3)] == ["finished"] * 3
    reasons = skip_reasons(cluster, 0)
    assert [reason.partition(" was")[0] for reason in reasons] == ["round 3", "round 4", "round 7"]
    assert reasons[0] == "round 3 was skipped: the gradients were not finite (on host-1)"
    assert "(on host-1, host-2)" in reasons[1]
    assert cluster.jobs(0)[-1].reason == ""


def test_audit_reports_skipped_rounds() -> None:
    cluster = run_to_the_end({1: {2}})
    node = cluster.hosts[2].node
    assert node is not None
    *_, record = node.records()
    report = audit(record, str)
    assert not report.complete
    assert [(span.first, span.last) for span in report.missing] == [(3, 3)]
    assert [(fault.round, fault.kind) for fault in report.faults] == [(3, FaultKind.SKIPPED_ROUND)]


def test_job_pauses_after_consecutive_non_finite_rounds_and_another_job_can_start() -> None:
    first = 4
    cluster = run_to_the_end({2: set(range(first, 1000))})
    assert [cluster.job_state(n) for n in range(3)] == ["paused"] * 3
    job = cluster.jobs(0)[-1]
    assert job.round == first + CONSECUTIVE_SKIPS_MAX
    assert "host-2" in job.reason
    assert f"greedw resume {job.id} --lr 0.01" in job.reason
    for host in cluster.hosts:
        paused = [note for note in host.notes if note.event == "job paused"]
        assert [note.fields["reason"] for note in paused] == [job.reason]
    cluster.hosts[2].infinite_rounds = frozenset()
    cluster.submit(1, epochs=1)
    cluster.run_until(lambda: cluster.job_state(0) == "finished", within_us=60 * SECOND_US)
    assert [known.state for known in cluster.jobs(0)] == ["paused", "finished"]


def test_no_checkpoint_is_written_for_the_state_at_the_pause() -> None:
    cluster = run_to_the_end({2: set(range(4, 1000))})
    for host in cluster.hosts:
        jobs = [checkpoint.entry.job for _, checkpoint in host.disk.checkpoints()]
        assert jobs
        assert all(job is not None and job.next_round <= 4 for job in jobs)


@pytest.mark.slow
def test_final_state_is_written_when_last_round_is_skipped() -> None:
    cluster = run_to_the_end({1: {19}})
    assert cluster.job_state(0) == "finished"
    written = [checkpoint.entry.job for _, checkpoint in cluster.hosts[0].disk.checkpoints()]
    assert (written[0] and written[0].next_round) == 20


@pytest.mark.slow
@pytest.mark.parametrize("consecutive", range(1, CONSECUTIVE_SKIPS_MAX))
def test_only_consecutive_non_finite_rounds_pause_the_job(consecutive: int) -> None:
    infinite = {n for n in range(15) if n % (consecutive + 1)}
    cluster = run_to_the_end({0: infinite})
    assert cluster.job_state(0) == "finished"
    assert len(skip_reasons(cluster, 1)) == len(infinite)
