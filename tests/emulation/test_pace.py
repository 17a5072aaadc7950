"""How a worker is kept at the pace of a slower machine, on a clock of the test's own."""

from pathlib import Path

import pytest

from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_p2p.jobs.cost import JobCost

from .conftest import Clock

MS = 1_000_000


def compute(pace: CpuSlowdown, clock: Clock, samples: int, worked_ns: int) -> float:
    """Compute samples in four buckets; return how many milliseconds that took."""
    began_ns = clock.monotonic_ns()
    pace.begin_samples(samples)
    for _ in range(4):
        clock.worked_ns += worked_ns // 4
        pace.delay_compute()
    pace.end_samples()
    return (clock.monotonic_ns() - began_ns) / MS


def test_samples_take_as_much_longer_as_the_node_is_slow(
    place: LabNodeContext, clock: Clock
) -> None:
    pace = CpuSlowdown(place)
    for samples in (8, 16, 100):
        assert compute(pace, clock, samples, samples * MS) == pytest.approx(10 * samples, abs=1)


def test_what_others_cost_on_the_same_core_is_not_slowed_down(
    place: LabNodeContext, clock: Clock
) -> None:
    pace = CpuSlowdown(place)
    pace.load("job", JobCost(MS, 5 * MS))
    # Ten times what was timed; of what the work takes beyond that only the work itself.
    for samples, worked in ((20, 25), (20, 60), (20, 20), (1, 18), (100, 105)):
        expected = 9 * (5 + samples) + worked
        assert compute(pace, clock, samples, worked * MS) == pytest.approx(expected, abs=1)


def test_buckets_are_ready_in_proportion_once_it_is_known_how_busy_the_host_is(
    place: LabNodeContext, clock: Clock
) -> None:
    pace = CpuSlowdown(place)
    pace.load("job", JobCost(MS))
    compute(pace, clock, 20, 40 * MS)
    pace.begin_samples(20)
    for quarter in (1, 2, 3, 4):
        clock.worked_ns += 10 * MS
        slept_ns = clock.slept_ns
        pace.delay_compute()
        assert (clock.slept_ns - slept_ns) / MS == pytest.approx(9 * 5, abs=1), quarter


def test_applying_a_result_takes_what_was_timed_in_parts_or_at_once(
    place: LabNodeContext, clock: Clock
) -> None:
    pace = CpuSlowdown(place)
    for apply_ms, expected in ((0, 9 * 8), (4, 9 * 4)):
        pace.load("job", JobCost(MS, 0, apply_ms * MS))
        for parts in ((1.0,), (0.25, 0.75)):
            slept_ns = clock.slept_ns
            for part in parts:
                pace.begin()
                clock.worked_ns += int(part * 8 * MS)
                pace.delay_apply(part)
            assert (clock.slept_ns - slept_ns) / MS == pytest.approx(expected, abs=1)


def test_a_computation_that_was_called_off_is_not_made_up_for(
    place: LabNodeContext, clock: Clock
) -> None:
    pace = CpuSlowdown(place)
    pace.load("job", JobCost(MS))
    pace.begin_samples(20)
    clock.worked_ns += 15 * MS
    pace.delay_compute()
    assert compute(pace, clock, 20, 20 * MS) == pytest.approx(200, abs=1)


def test_a_wait_that_ends_late_is_made_up_for_within_its_computation_alone(
    place: LabNodeContext, clock: Clock
) -> None:
    pace = CpuSlowdown(place)
    clock.late_ns = 5 * MS
    assert compute(pace, clock, 4, 4 * MS) == pytest.approx(40 + 5, abs=0.2)
    clock.late_ns = 0
    assert compute(pace, clock, 1, MS) == pytest.approx(10, abs=0.2)


def test_all_nodes_of_a_lab_go_by_the_least_that_one_of_them_has_found(tmp_path: Path) -> None:
    nodes = {name: NodeConditions() for name in "abc"}
    conditions = Conditions.create(tmp_path / "conditions", nodes)
    for name, job, cost in (("a", 1, (13, 3, 4)), ("b", 1, (8, 9, 5)), ("c", 2, (5, 2, 1))):
        conditions.set_cost(name, job, JobCost(*cost))
    assert [conditions.cost_of(job) for job in (1, 2, 3)] == [
        JobCost(8, 3, 4),
        JobCost(5, 2, 1),
        JobCost(),
    ]
    conditions.set_cost("c", 1, JobCost())  # it was not timed there
    assert conditions.cost_of(1) == JobCost(8, 3, 4)


def test_all_nodes_tell_of_a_round_what_the_first_has_found(tmp_path: Path) -> None:
    nodes = {name: NodeConditions() for name in "ab"}
    conditions = Conditions.create(tmp_path / "conditions", nodes)
    asked = ("b", 1, 50), ("a", 1, 30), ("a", 2, 70), ("b", 2, 90)
    assert [conditions.round_ns(*each) for each in asked] == [50, 50, 70, 70]
