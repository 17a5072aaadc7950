"""Weights and faults reach the job's status from every member."""

import math
from collections.abc import Callable, Mapping

import pytest

from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.reduction.parts import MetricSums
from greedw_p2p.testing.cluster import SimCluster

Amend = Callable[[int | None, MetricSums], MetricSums]
HOSTS = range(3)
BOOM = "loss() in x.py failed: ValueError: boom"


def ended(amends: Mapping[int, Amend], faulty: range = range(0), epochs: int = 2) -> SimCluster:
    """Run a job of 4 rounds per epoch to its end; the oracle lets ``faulty`` rounds fail."""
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


def test_non_finite_held_out_loss_fails_the_job_with_its_cause_and_its_state() -> None:
    def amend(number: int | None, metric_sums: MetricSums) -> MetricSums:
        if number is not None:
            return metric_sums
        return MetricSums(metric_sums.samples, math.nan, 0, fault="see held-out sample 5")

    cluster = ended({1: amend})
    job = cluster.jobs(0)[-1]
    assert (job.state, job.round, job.held_out_loss) == ("failed", 4, None)
    assert "not finite: see held-out sample 5. Check the samples" in job.reason
    cluster.run_for(10**6)
    assert max(one.entry.job.next_round for _, one in cluster.hosts[0].disk.checkpoints()) == 4


def test_exception_on_all_members_is_reported_once_as_the_cause() -> None:
    def raises(sample: int) -> Amend:
        return lambda _, metric_sums: MetricSums(
            metric_sums.samples,
            math.nan,
            0,
            fault=BOOM,
            diagnosis=Diagnosis(location=f"sample {sample}"),
        )

    cluster = ended({number: raises(number + 3) for number in HOSTS}, faulty=range(8))
    job = cluster.jobs(0)[-1]
    assert job.state == "paused"
    assert job.reason.startswith(
        f"round 1 has failed: {BOOM} (sample 3; on host-0, host-1, host-2)"
    )
    assert "finite" not in job.reason
    assert "learning rate" not in job.reason
