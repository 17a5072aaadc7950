"""A worker's costs per pass, and the conversion of a share's time to that of typical samples."""

import math
import random

import pytest

from greedw_p2p.description.passes.costs import PassCosts, PlannedShare, ShareWork
from greedw_p2p.description.passes.meter import TimedPass, WorkMeter, fit
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.shares.reported_speeds import implausible_reports, reported_speeds
from greedw_p2p.plan.shares.speeds import fold_speeds
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.parts import MetricSums

A, B = NodeId("a" * 32), NodeId("b" * 32)


@pytest.mark.parametrize(("fixed", "saturation"), [(0, 0), (60, 0), (60, 400), (2_000, 0)])
def test_fit_predicts_passes_despite_jitter_and_delays(fixed, saturation):
    rng, true = random.Random(0), PassCosts(1, fixed, saturation)  # noqa: S311
    sizes = [round(20 * 100 ** rng.random()) for _ in range(100)]
    factors = [4 if at % 20 == 0 else rng.gauss(1, 0.1) for at in range(100)]
    times = [
        TimedPass(s, round(1e4 * true.of_pass(s) * f)) for s, f in zip(sizes, factors, strict=True)
    ]

    found = PassCosts(1, *fit(times))

    for size in (20, 200, 600):
        expected = true.of_pass(size) / true.of_pass(2_000)
        assert found.of_pass(size) / found.of_pass(2_000) == pytest.approx(expected, rel=0.2)


def test_similar_sizes_give_no_fit_and_a_constant_time_gives_the_fewest_passes():
    assert fit([TimedPass(*one) for one in [(100, 5), (110, 9), (100, 4), (120, 3)]]) is None
    assert fit([TimedPass(size, 7) for size in (100, 300, 200, 50)])[0] >= 3_000


@pytest.mark.parametrize("download", [0, 500, 3_000])
def test_download_after_the_last_pass_does_not_make_large_passes_dear(download):
    rng, true, times = random.Random(0), PassCosts(1, 400), []  # noqa: S311
    for _ in range(40):
        sizes = sorted(round(100 * 20 ** rng.random()) for _ in range(3))
        for size in sizes:
            cost = true.of_pass(size) + download * (size == sizes[-1])
            times.append(TimedPass(size, round(1e4 * cost * rng.gauss(1, 0.05)), size == sizes[-1]))

    found = PassCosts(1, *fit(times))

    assert found.of_pass(100) / found.of_pass(2_000) == pytest.approx(500 / 2_400, rel=0.15)


def test_equal_samples_are_not_timed_and_keep_their_time():
    meter = WorkMeter(typical=30, batch=4)
    meter.record_sizes(180, 6)
    meter.record_passes(6, [120, 60])

    assert not meter.is_timed(120, 4)
    assert meter.work.typical_time(1_000) == 1_000


def test_typical_size_follows_a_lasting_change_but_not_one_long_share():
    meter = WorkMeter(typical=30, batch=4)
    for size in [30] * 20 + [90]:
        meter.record_sizes(4 * size, 4)
    assert meter.costs.typical < 35
    for _ in range(50):
        meter.record_sizes(4 * 90, 4)
    assert meter.costs.typical > 85


@pytest.mark.parametrize(
    ("dealing_ns", "saved_percent", "is_slow"), [(10, 0, False), (100, 0, True), (300, 30, False)]
)
def test_worker_stops_regrouping_if_dealing_takes_longer_than_it_saves(
    dealing_ns, saved_percent, is_slow
):
    meter = WorkMeter(typical=30, batch=4)
    while meter.is_judging:
        assert not meter.costs.is_dealing_slow
        meter.record_dealing(dealing_ns, 1_000, saved_percent)

    assert meter.costs.is_dealing_slow == is_slow
    meter.begin(())
    assert meter.regroups != is_slow
    meter.begin((PlannedShare(0, 4, 1, meter.costs),))
    assert meter.regroups


def report(node, compute_us, work):
    return RoundReport(node, 4, compute_us, 0, 0, 0, 0, solo_us=0, work=work)


def test_short_texts_change_neither_the_speed_nor_the_time_alone():
    usual, short = ShareWork(100, 100, PassCosts(25)), ShareWork(40, 100, PassCosts(25))
    speeds = ()
    for _ in range(5):
        speeds = fold_speeds(speeds, [report(A, 500_000, usual), report(B, 500_000, usual)], (A, B))

    after = fold_speeds(speeds, [report(A, 200_000, short), report(B, 500_000, usual)], (A, B))

    assert [one.idle_solo_ns(8) for one in after] == [10**9, 10**9]
    assert [one.costs for one in after] == [PassCosts(25)] * 2


def test_positions_without_a_sample_show_no_speed_and_are_plausible():
    reports = [report(A, 5, ShareWork(0, 100, PassCosts(25)))]

    assert not reported_speeds(reports)
    assert not implausible_reports(reports)


def test_sum_of_shares_that_were_dealt_differently_is_unusable():
    one, same, empty, other = (MetricSums(4, 1.0, 0, deal=deal) for deal in (7, 7, 0, 8))

    assert empty.plus(one).plus(same).is_usable
    assert math.isnan(empty.plus(one).plus(other).plus(same).loss_sum)
    assert one.plus(empty).plus(other).fault
