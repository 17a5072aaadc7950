"""Weights, skipped samples and faults reach the job's status and audit from every member."""

import math
from collections.abc import Callable, Mapping

import pytest
from msgspec.structs import replace

from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.log.audit import FAULTS_MAX, FaultKind
from greedw_p2p.reduction.parts import MetricSums
from greedw_p2p.testing.cluster import SimCluster
from tests.support.node.clusters import audit_of

Amend = Callable[[int | None, MetricSums], MetricSums]
HOSTS = range(3)
BOOM = "loss() in x.py failed: ValueError: boom"


def ended(amends: Mapping[int, Amend], faulty: range = range(0), epochs: int = 2) -> SimCluster:
    """Run a job of 4 rounds per epoch to its end; the oracle lets ``faulty`` rounds be skipped."""
    cluster = SimCluster.formed(len(HOSTS), seed=5)
    for number, amend in amends.items():
        cluster.hosts[number].program.adjust_metrics = amend
        cluster.hosts[number].infinite_rounds = frozenset(faulty)
    cluster.submit(0, epochs=epochs)
    states = "finished", "paused", "failed"
    cluster.run_until(lambda: all(cluster.job_state(n) in states for n in HOSTS), within_us=10**8)
    return cluster


def test_loss_is_total_loss_sum_divided_by_total_weight() -> None:
    def weighted(loss_sum: float, weight: float) -> Amend:
        return lambda _, metric_sums: MetricSums(metric_sums.samples, loss_sum, 0, weight)

    cluster = ended({0: weighted(100, 100), 1: weighted(9, 1), 2: weighted(9, 1)})
    job = cluster.jobs(0)[-1]
    assert job.loss == job.held_out_loss == pytest.approx(118 / 102)
    assert job.warnings == ()


def test_job_continues_without_non_finite_held_out_samples_and_names_them() -> None:
    def amend(number: int | None, metric_sums: MetricSums) -> MetricSums:
        if number is not None:
            return metric_sums
        fault = "held-out sample 5 has a loss that is not finite"
        return MetricSums(
            metric_sums.samples, metric_sums.loss_sum - 0.5, 0, skipped=1, fault=fault
        )

    cluster = ended({1: amend})
    job = cluster.jobs(0)[-1]
    assert (job.state, job.held_out_loss, job.held_out_skipped) == ("finished", 0.5, 1)
    (warning,) = job.warnings
    assert "omits 1 of 8 samples: held-out sample 5 has" in warning
    assert audit_of(cluster).complete


def test_job_fails_when_all_held_out_samples_are_skipped() -> None:
    def amend(number: int | None, metric_sums: MetricSums) -> MetricSums:
        return (
            MetricSums(metric_sums.samples, 0.0, 0, skipped=metric_sums.samples)
            if number is None
            else metric_sums
        )

    job = ended(dict.fromkeys(HOSTS, amend)).jobs(0)[-1]
    assert job.state == "failed"
    assert "learning rate" in job.reason


def skips_one_sample(number: int | None, metric_sums: MetricSums) -> MetricSums:
    if number is None:
        return metric_sums
    return MetricSums(
        metric_sums.samples,
        metric_sums.loss_sum - 0.5,
        0,
        skipped=1,
        fault=BOOM,
        diagnosis=Diagnosis(location="sample 9"),
    )


def test_skipped_local_steps_are_missing_in_the_audit() -> None:
    cluster = ended({1: skips_one_sample})
    job, report = cluster.jobs(0)[-1], audit_of(cluster)
    assert (job.state, job.loss, job.skipped_samples) == ("finished", 0.5, 8)
    assert job.warnings == (f"local steps were skipped in round 1: {BOOM} (sample 9; on host-1)",)
    assert [skip.is_in_reason for skip in job.skips] == [False]
    assert (report.complete, report.samples, report.expected) == (False, 120, 128)
    assert [(e.first, e.last, e.samples) for e in report.epochs] == [(1, 2, 60)]
    assert {fault.kind for fault in report.faults} == {FaultKind.SKIPPED_STEPS}


@pytest.mark.slow
def test_audit_omits_epochs_whose_skipped_steps_exceed_the_fault_limit() -> None:
    known = FAULTS_MAX // 4
    report = audit_of(ended({1: skips_one_sample}, epochs=known + 2))
    assert report.samples == 60 * (known + 2)
    assert [(e.first, e.last, e.samples) for e in report.epochs] == [(1, known, 60)]


def test_rounds_in_which_every_step_was_skipped_pause_the_job() -> None:
    def amend(_number: int | None, metric_sums: MetricSums) -> MetricSums:
        return MetricSums(metric_sums.samples, 0.0, 0, skipped=metric_sums.samples)

    job = ended(dict.fromkeys(HOSTS, amend), faulty=range(8)).jobs(0)[-1]
    assert (job.state, job.round, job.skipped_rounds, job.loss) == ("paused", 3, 3, None)
    assert "--lr" in job.reason


def test_exception_on_other_members_is_reported_as_the_cause_everywhere() -> None:
    def raises(sample: int) -> Amend:
        return lambda _, metric_sums: MetricSums(
            metric_sums.samples,
            math.nan,
            0,
            fault=BOOM,
            diagnosis=Diagnosis(location=f"sample {sample}"),
        )

    cluster = ended({1: raises(3), 2: raises(7)}, faulty=range(8))
    job, cause = cluster.jobs(0)[-1], f"{BOOM} (sample 3; on host-1, host-2)"
    assert [skip.is_in_reason for skip in job.skips] == [True]
    assert job.advice is not None
    assert job.advice.command == f"greedw resume {job.id}"
    assert job.state == "paused"
    assert job.reason.startswith(cause)
    notes = [n for n in cluster.hosts[0].notes if n.event in {"round passed over", "job paused"}]
    texts = [*job.warnings, *(str(note.fields["reason"]) for note in notes)]
    texts += [fault.what for fault in audit_of(cluster).faults]
    assert len(texts) == 7
    for text in texts:
        assert cause in text
        assert "finite" not in text
        assert "learning rate" not in text


def test_pause_reason_also_names_machines_that_failed_in_earlier_rounds() -> None:
    def raises_in(*rounds: int) -> Amend:
        failed = {"loss_sum": math.nan, "fault": BOOM, "diagnosis": Diagnosis(location="sample 1")}
        return lambda n, metric_sums: replace(
            metric_sums, **(failed if n in rounds else {"loss_sum": 1.0})
        )

    job = ended({1: raises_in(0), 2: raises_in(1, 2)}, faulty=range(3)).jobs(0)[-1]
    assert job.reason.startswith(f"{BOOM} (sample 1; on host-1, host-2)")
