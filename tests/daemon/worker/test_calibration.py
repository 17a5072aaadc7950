"""Estimation of a computation's fixed cost from synthetic timings."""

import dataclasses
import itertools
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker import calibration
from greedw_daemon.worker.calibration import (
    APPLY_BUDGET_NS,
    BUDGET_NS,
    PASSES_MAX,
    SAMPLES_MAX,
    Calibration,
    FixedCost,
    calibrate_job,
    fit_cost,
    measure_apply_ns,
    program_cost,
)
from greedw_p2p.compute.jobs.cost import JobCost
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_replica
from greedw_p2p.reduction.parts import MetricSums


def _times(fixed_ns: int, unit_ns: int, sizes: list[int]) -> Callable[[int], int]:
    """Return a timing function with exactly these costs that records the requested sizes."""

    def time_of(count: int) -> int:
        sizes.append(count)
        return fixed_ns + count * unit_ns

    return time_of


@pytest.mark.parametrize(("fixed_ns", "units"), [(0, 0), (6_000, 1), (150_000, 25), (600_000, 100)])
def test_fixed_cost_is_measured_in_sample_units(fixed_ns: int, units: float) -> None:
    cost = fit_cost(_times(fixed_ns, 6_000, []), 256)
    assert cost.fixed_units == pytest.approx(units, abs=1e-6)
    assert cost.duration_ns(40) == pytest.approx(fixed_ns + 40 * 6_000)


def test_delays_in_all_but_one_pass_do_not_affect_estimate() -> None:
    passes: dict[int, int] = {}

    def time_of(count: int) -> int:
        passes[count] = passes.get(count, 0) + 1
        delay = 0 if passes[count] == count % PASSES_MAX + 1 else 5_000_000
        return 150_000 + count * 6_000 + delay

    assert fit_cost(time_of, 256).fixed_units == pytest.approx(25)


def test_brief_speedup_is_not_mistaken_for_fixed_cost() -> None:
    timed = iter(range(100))

    def time_of(count: int) -> int:
        return count * (6_000 if next(timed) == 15 else 10_000)  # the largest size, in one pass

    assert fit_cost(time_of, 256).fixed_units == 0


def test_no_more_samples_are_timed_than_a_round_has() -> None:
    for samples in (16, 100, 10**6):
        sizes: list[int] = []
        fit_cost(_times(1_000, 10, sizes), samples)
        assert max(sizes) == min(samples, SAMPLES_MAX)
        assert min(sizes) > 1
        assert len(sizes) == 4 * PASSES_MAX


def test_only_whole_micro_batches_are_timed() -> None:
    sizes: list[int] = []
    fit_cost(_times(1_000, 10, sizes), 100, 16)
    assert sorted(set(sizes)) == [16, 48, 96]


def test_too_small_round_has_no_fixed_cost() -> None:
    for samples in (1, 2, 3):
        sizes: list[int] = []
        assert fit_cost(_times(1_000_000, 10, sizes), samples) == JobCost()
        assert sizes == []


def test_large_sizes_that_cannot_be_timed_repeatedly_are_excluded() -> None:
    """A busy host delays the first passes by far more than the cost of a few samples."""
    passes: dict[int, int] = {}

    def time_of(count: int) -> int:
        passes[count] = passes.get(count, 0) + 1
        return 400_000 * count + (20_000_000 if passes[count] < 3 else 0)

    assert fit_cost(time_of, 256).fixed_units == pytest.approx(0, abs=1e-6)
    assert {size for size, times in passes.items() if times > 1} == {16, 32}


def test_slow_computations_are_timed_only_twice() -> None:
    sizes: list[int] = []
    assert fit_cost(_times(0, BUDGET_NS, sizes), 256).fixed_units == 0
    assert sizes == [16, 32]


def test_fixed_cost_is_bounded_if_additional_samples_are_free() -> None:
    cost = fit_cost(_times(1_000_000, 0, []), 256)
    assert cost.fixed_units == pytest.approx(SAMPLES_MAX)
    assert cost.duration_ns(64) == pytest.approx(1_000_000, rel=0.05)
    assert fit_cost(_times(1_000_000, 1, []), 64).fixed_units == pytest.approx(64)


def test_superlinear_timings_give_no_negative_fixed_cost() -> None:
    assert fit_cost(lambda count: count * count, 256).fixed_units == 0


def test_share_during_which_host_slowed_down_is_ignored() -> None:
    cost = FixedCost(2)
    for count, unit_us in (
        (375, 6_000),
        (375, 14_000),
        (375, 24_000),
        (140, 24_000),
        (130, 24_000),
    ):
        cost.record_share(count, unit_us * (2 + count))
    assert cost.units == pytest.approx(2)


@pytest.mark.parametrize("timed", [0.0, 30.0, 128.0])
@pytest.mark.parametrize("fixed_ms", [0, 100, 1_000])
def test_wrong_fixed_cost_is_corrected_by_first_shares_of_different_sizes(
    timed: float, fixed_ms: int
) -> None:
    cost = FixedCost(timed)
    for count in (40, 2):
        cost.record_share(count, 1_000 * (fixed_ms + 100 * count))
    assert cost.units == pytest.approx(fixed_ms / 100)
    assert cost.fixed_us_of(1_000 * (fixed_ms + 1_000), 10) == pytest.approx(1_000 * fixed_ms)


def test_host_slowdown_does_not_change_fixed_cost() -> None:
    cost = FixedCost()
    for count in (40, 4):
        cost.record_share(count, 500 + 100 * count)
    for count in (40, 10, 12):
        cost.record_share(count, 4 * (500 + 100 * count))
    assert cost.units == pytest.approx(5)


def test_smaller_share_of_a_slowed_host_is_not_taken_for_a_fixed_cost() -> None:
    cost = FixedCost(1)
    for count, compute_us in [(8, 1_170_000)] * 20 + [(2, 950_000)] * 3:
        cost.record_share(count, compute_us)
    assert cost.units == 1


def test_shares_of_similar_size_do_not_change_fixed_cost() -> None:
    cost = FixedCost(7)
    for count, compute_us in ((30, 3_100), (40, 3_900), (35, 3_800), (36, 3_300)):
        cost.record_share(count, compute_us)
    assert cost.units == 7


def test_apply_estimate_follows_recent_timings_and_scales_with_host_speed() -> None:
    cost = FixedCost(0, 4.0)
    assert cost.estimate_apply_us(1_000) == 4_000
    for apply_us in (2_000, 90_000, 2_000, 2_000):  # one was delayed
        cost.record_apply(apply_us, 1_000)
    assert cost.estimate_apply_us(1_000) == 2_000
    assert cost.estimate_apply_us(4_000) == 8_000


def test_apply_estimate_is_zero_without_valid_timing() -> None:
    cost = FixedCost()
    cost.record_apply(0, 1_000)
    cost.record_apply(1_000, 0)
    assert cost.estimate_apply_us(1_000) == 0


def test_apply_is_timed_until_minimum_is_known_or_budget_is_spent() -> None:
    for times, least in (([9, 5, 7, 6, 8, 1], 5), ([APPLY_BUDGET_NS, 1], APPLY_BUDGET_NS)):
        assert measure_apply_ns(iter(times).__next__) == least


@given(
    shares=st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 10**9)), max_size=30),
    timed=st.floats(0, SAMPLES_MAX),
)
def test_fixed_cost_stays_within_bounds_for_any_timings(
    shares: list[tuple[int, int]], timed: float
) -> None:
    cost = FixedCost(timed)
    for count, compute_us in shares:
        cost.record_share(count, compute_us)
        assert 0 <= cost.units <= SAMPLES_MAX
        assert 0 <= cost.fixed_us_of(compute_us, count) <= compute_us


@pytest.mark.slow
def test_cpu_quota_bounds_the_time_of_a_pass_that_ran_at_full_speed() -> None:
    spec = JobRequest("mnist-2nn", batch=64).spec(JobId("job-1"), open_data("mnist-2nn", ""))
    replica = open_replica(spec)
    replica.warm()
    replica.initialize()
    gradient = aligned_floats(replica.layout.gradient.elements)

    def apply_ns(quota_step_ns: int) -> float:
        now_ns, quota_ns = (itertools.count(0, step).__next__ for step in (1_000, quota_step_ns))
        return calibrate_job(replica, gradient, spec, now_ns, quota_ns=quota_ns).apply_ns

    assert (apply_ns(0), apply_ns(4_000)) == (1_000, 4_000)


def test_whole_step_corrects_the_extrapolation_from_small_sizes() -> None:
    def unsaturated(_count: int) -> int:
        return 20_000_000

    fitted = fit_cost(unsaturated, 64, 2)
    assert fitted.duration_ns(64) > 2 * unsaturated(64)
    assert program_cost(unsaturated, 64, 2).duration_ns(64) == pytest.approx(unsaturated(64))


@pytest.mark.parametrize(
    ("step_ms", "micro_batch_size", "expected"),
    [(320, 2, [4, 8, 32]), (900, 2, [4, 8, 32]), (900, 16, [16, 32]), (3_000, 2, [4, 8])],
)
def test_real_size_model_is_timed_in_at_most_three_passes(
    step_ms: int, micro_batch_size: int, expected: list[int]
) -> None:
    sizes: list[int] = []
    unit_ns = step_ms * 1_000_000 // 40
    cost = program_cost(_times(8 * unit_ns, unit_ns, sizes), 32, micro_batch_size)
    assert sizes == expected
    assert (cost.duration_ns(32), cost.fixed_units) == pytest.approx((step_ms * 1e6, 8))


def test_solo_time_has_the_fixed_cost_but_none_of_the_costs_of_rounds() -> None:
    spec = JobRequest("mnist-2nn", batch=32).spec(JobId("job-1"), open_data("mnist-2nn", ""))
    spent_ms: list[int] = []

    def spend(ms: int) -> MetricSums:
        spent_ms.append(ms)
        return MetricSums(1, 1.0, 0)

    def compute(_round, _start, count, *, gradient, ready):
        return spend(100 + 25 * count + 150 * (gradient is not None))

    replica = SimpleNamespace(
        accumulates=True,
        layout=None,
        begin_share=lambda *_, **__: None,
        compute=compute,
        apply=lambda *_: spend(150 + 100),
        digest=lambda: spend(50),
        train=lambda _: spend(100 + 25 * 32 + 100),
    )
    cost = calibrate_job(replica, aligned_floats(1), spec, lambda: 1_000_000 * sum(spent_ms))
    assert cost == Calibration(25e6, 250e6, 300e6, 1e9, download_ns=150e6, upload_ns=150e6)
    compressed = dataclasses.replace(cost, compression_ns=40e6).with_compression()
    assert compressed == JobCost(sample_ns=25e6, fixed_ns=120e6, apply_ns=170e6)
    assert sum(spent_ms) == 3_550


@pytest.mark.parametrize("delayed", range(5))
def test_one_delayed_pass_does_not_distort_a_scripts_short_step(delayed):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    mode = SimpleNamespace(local=None, choice=None)
    sizes = {"round_samples": 32, "unit_samples": 2, "rounds": 100, "first_round": 0}
    spec = SimpleNamespace(kind="program", script=object(), mode=mode, **sizes)
    spec.batch_range = lambda number: (32 * number, 32 * number + 32)
    spent_ms = []

    def spend(samples):
        spent_ms.append(samples + 20 * (len(spent_ms) == delayed))
        return MetricSums(1, 1.0, 0)

    replica = SimpleNamespace(
        accumulates=True,
        layout=None,
        compute=lambda _round, _start, count, **_: spend(count),
        train=lambda _: spend(32),
        **dict.fromkeys(("begin_share", "apply", "digest"), lambda *_, **__: None),
    )
    cost = calibrate_job(replica, aligned_floats(1), spec, lambda: 10**6 * sum(spent_ms))
    assert cost == Calibration(1e6, 0, 0, 32e6)
    assert len(spent_ms) == 5


@pytest.mark.parametrize("batch", [4, 16])
@pytest.mark.parametrize(("sample_s", "first_factor"), [(0.5, 0.3), (0.5, 3), (20, 0.5), (20, 2)])
def test_scripts_long_step_is_timed_on_a_typical_batch(monkeypatch, sample_s, first_factor, batch):
    monkeypatch.setattr(calibration, "_typical_share", lambda _spec, _replica, n: (3, 64 - n))
    mode = SimpleNamespace(local=None, choice=None)
    sizes = {"round_samples": 16, "unit_samples": 1, "rounds": 100, "first_round": 0}
    script = SimpleNamespace(batch_size=batch)
    spec = SimpleNamespace(kind="program", script=script, mode=mode, **sizes)
    spec.batch_range = lambda number: (16 * number, 16 * number + 16)
    spent_s = []

    def spend(number, start, samples, **_):
        assert start + samples == 16 * (number + 1)
        spent_s.append(samples * sample_s * (1 if number == 3 else first_factor))
        return MetricSums(1, 1.0, 0)

    replica = SimpleNamespace(
        accumulates=True,
        layout=None,
        compute=spend,
        train=lambda number: spend(number, 16 * number, 16),
        **dict.fromkeys(("begin_share", "apply", "digest"), lambda *_, **__: None),
    )
    cost = calibrate_job(replica, aligned_floats(1), spec, lambda: round(1e9 * sum(spent_s)))
    assert cost.duration_ns(16) == pytest.approx(16e9 * sample_s)
    assert sum(spent_s) < 300
    assert sum(spent_s) <= (2 + batch) * sample_s


def test_step_that_is_timed_on_one_batch_has_one_update_and_one_copy(monkeypatch):
    monkeypatch.setattr(calibration, "_typical_share", lambda _spec, _replica, n: (0, 16 - n))
    mode, script = SimpleNamespace(local=None, choice=None), SimpleNamespace(batch_size=4)
    sizes = {"round_samples": 16, "unit_samples": 1, "rounds": 100, "first_round": 0}
    spec = SimpleNamespace(kind="program", script=script, mode=mode, **sizes)
    spent_ms, copy_ms, step_ms = [], 100, 200

    def compute(_round, _start, samples, gradient, **_):
        spent_ms.append(500 * samples + (0 if gradient is None else copy_ms))
        return MetricSums(1, 1.0, 0)

    replica = SimpleNamespace(
        accumulates=True,
        layout=None,
        compute=compute,
        apply=lambda *_: spent_ms.append(copy_ms + step_ms),
        **dict.fromkeys(("begin_share", "digest"), lambda *_, **__: None),
    )
    cost = calibrate_job(replica, aligned_floats(1), spec, lambda: 10**6 * sum(spent_ms))
    assert cost == Calibration(500e6, 100e6, 300e6, 8200e6, download_ns=100e6, upload_ns=100e6)


def test_local_sgd_prefers_a_timed_whole_step_to_a_line_through_small_shares():
    noisy = Calibration(85, 17 * 420, apply_ns=7)
    plain = Calibration(120, 200, apply_ns=30, solo_ns=3_030)
    assert noisy.with_local_steps(plain, 24, 17) == Calibration(120, 17 * 150, apply_ns=7)
    assert noisy.with_local_steps(Calibration(120, 200), 24, 17) == noisy
    assert Calibration().with_local_steps(plain, 24, 17) == Calibration()


@pytest.mark.parametrize("lacks_step", [True, False])
def test_worker_that_joins_during_local_sgd_times_a_whole_step(lacks_step):
    mode = SimpleNamespace(local=SimpleNamespace(splits_batches=True, round_steps=17), choice=None)
    sizes = {"batch": 24, "part_samples": 2, "round_samples": 17 * 24}
    spec = SimpleNamespace(kind="program", mode=mode, rounds=6, first_round=0, **sizes)
    spent_ms = []

    def compute(_round, _start, count, **_):
        spent_ms.append({2: 590, 6: 930, 24: 3_030}[count])  # the first pass is delayed
        return MetricSums(1, 1.0, 0)

    idle = dict.fromkeys(("begin_share", "apply", "digest"), lambda *_, **__: None)
    replica = SimpleNamespace(accumulates=True, compute=compute, **idle)
    cost = calibrate_job(replica, None, spec, lambda: 10**6 * sum(spent_ms), lacks_step=lacks_step)
    assert cost.duration_ns(17 * 24) / 17e6 == pytest.approx(3_030 if lacks_step else 2_460)
