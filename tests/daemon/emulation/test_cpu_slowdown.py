"""Emulation of a slower CPU in a worker, on a fake clock."""

from pathlib import Path

import pytest

from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_p2p.compute.jobs.cost import JobCost

from .conftest import Clock

MS = 1_000_000


def compute(slowdown: CpuSlowdown, clock: Clock, samples: int, worked_ns: int) -> float:
    """Compute samples in four buckets, and return the elapsed milliseconds."""
    began_ns = clock.monotonic_ns()
    slowdown.begin_samples(samples)
    for _ in range(4):
        clock.worked_ns += worked_ns // 4
        slowdown.delay_compute()
    slowdown.end_samples()
    return (clock.monotonic_ns() - began_ns) / MS


def test_compute_time_is_multiplied_by_the_slowdown(lab_node: LabNodeContext, clock: Clock) -> None:
    slowdown = CpuSlowdown(lab_node)
    for samples in (8, 16, 100):
        assert compute(slowdown, clock, samples, samples * MS) == pytest.approx(10 * samples, abs=1)


def test_overhead_from_core_contention_is_not_multiplied(
    lab_node: LabNodeContext, clock: Clock
) -> None:
    slowdown = CpuSlowdown(lab_node)
    slowdown.load("job", JobCost(MS, 5 * MS))
    # The calibrated cost is multiplied by 10. Time beyond that cost counts only once.
    for samples, worked in ((20, 25), (20, 60), (20, 20), (1, 18), (100, 105)):
        expected = 9 * (5 + samples) + worked
        assert compute(slowdown, clock, samples, worked * MS) == pytest.approx(expected, abs=1)


def test_delay_is_spread_over_the_buckets_once_the_host_load_is_known(
    lab_node: LabNodeContext, clock: Clock
) -> None:
    slowdown = CpuSlowdown(lab_node)
    slowdown.load("job", JobCost(MS))
    compute(slowdown, clock, 20, 40 * MS)
    slowdown.begin_samples(20)
    for quarter in (1, 2, 3, 4):
        clock.worked_ns += 10 * MS
        slept_ns = clock.slept_ns
        slowdown.delay_compute()
        assert (clock.slept_ns - slept_ns) / MS == pytest.approx(9 * 5, abs=1), quarter


def test_apply_takes_the_calibrated_time(lab_node: LabNodeContext, clock: Clock) -> None:
    slowdown = CpuSlowdown(lab_node)
    for apply_ms, expected in ((0, 9 * 8), (4, 9 * 4)):
        slowdown.load("job", JobCost(MS, 0, apply_ms * MS))
        slept_ns = clock.slept_ns
        slowdown.begin()
        clock.worked_ns += 8 * MS
        slowdown.delay_apply()
        assert (clock.slept_ns - slept_ns) / MS == pytest.approx(expected, abs=1)


def test_canceled_computation_does_not_delay_the_next_one(
    lab_node: LabNodeContext, clock: Clock
) -> None:
    slowdown = CpuSlowdown(lab_node)
    slowdown.load("job", JobCost(MS))
    slowdown.begin_samples(20)
    clock.worked_ns += 15 * MS
    slowdown.delay_compute()
    assert compute(slowdown, clock, 20, 20 * MS) == pytest.approx(200, abs=1)


def test_oversleeping_is_compensated_only_within_the_same_computation(
    lab_node: LabNodeContext, clock: Clock
) -> None:
    slowdown = CpuSlowdown(lab_node)
    clock.late_ns = 5 * MS
    assert compute(slowdown, clock, 4, 4 * MS) == pytest.approx(40 + 5, abs=0.2)
    clock.late_ns = 0
    assert compute(slowdown, clock, 1, MS) == pytest.approx(10, abs=0.2)


def test_all_nodes_use_the_lowest_cost_that_any_node_measured(tmp_path: Path) -> None:
    nodes = {name: NodeConditions() for name in "abc"}
    conditions = Conditions.create(tmp_path / "conditions", nodes)
    for name, job, cost in (("a", 1, (13, 3, 4)), ("b", 1, (8, 9, 5)), ("c", 2, (5, 2, 1))):
        conditions.set_cost(name, job, JobCost(*cost))
    assert [conditions.cost_of(job) for job in (1, 2, 3)] == [
        JobCost(8, 3, 4),
        JobCost(5, 2, 1),
        JobCost(),
    ]
    conditions.set_cost("c", 1, JobCost())  # c did not calibrate this job
    assert conditions.cost_of(1) == JobCost(8, 3, 4)


def test_all_nodes_report_the_first_measured_round_time(tmp_path: Path) -> None:
    nodes = {name: NodeConditions() for name in "ab"}
    conditions = Conditions.create(tmp_path / "conditions", nodes)
    asked = ("b", 1, 50), ("a", 1, 30), ("a", 2, 70), ("b", 2, 90)
    assert [conditions.round_ns(*each) for each in asked] == [50, 50, 70, 70]


@pytest.mark.parametrize("host_ms", [1, 3])
def test_pace_makes_a_round_independent_of_the_host(
    lab_node: LabNodeContext, clock: Clock, host_ms: int
) -> None:
    lab_node.conditions.set_pace(20 * MS)
    slowdown = CpuSlowdown(lab_node)
    slowdown.load("job", JobCost(host_ms * MS), round_units=40)
    assert compute(slowdown, clock, 8, 8 * host_ms * MS) == pytest.approx(10 * 8 * 20, abs=1)


def test_straggler_is_four_times_slower_in_its_fraction_of_the_rounds(
    lab_node: LabNodeContext, clock: Clock
) -> None:
    lab_node.conditions.set("a", NodeConditions(slowdown=10, straggles=0.25))
    slowdown = CpuSlowdown(lab_node)
    times_ms = []
    for round_number in range(400):
        began_ns = clock.monotonic_ns()
        slowdown.begin_samples(1, round_number)
        clock.worked_ns += MS
        slowdown.end_samples()
        times_ms.append(round((clock.monotonic_ns() - began_ns) / MS))
    assert set(times_ms) == {10, 40}
    assert 80 < times_ms.count(40) < 120
