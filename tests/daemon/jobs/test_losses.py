"""The smoothed loss and the time breakdown that users see, computed over recent rounds."""

import math
import random

import pytest

from greedw_daemon.history.totals import (
    LOSS_WINDOW_MAX,
    LOSS_WINDOW_MIN,
    TIME_WINDOW_ROUNDS,
    LossWindow,
    SmoothedLoss,
    TimeBreakdown,
    TimeWindow,
)
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.view import RoundReport


def smoothed_loss(losses: list[float], epoch: int = 32) -> SmoothedLoss:
    window = LossWindow(epoch)
    for loss in losses:
        window.add(loss)
    smoothed = window.smoothed()
    assert smoothed is not None
    return smoothed


def noisy(mean_of: list[float], seed: int) -> list[float]:
    rng = random.Random(seed)  # noqa: S311
    return [mean * rng.lognormvariate(0, 0.3) for mean in mean_of]


def test_mean_covers_each_sample_of_the_latest_epoch_once() -> None:
    epoch = [0.1 * number for number in range(32)]
    for first in (0, 7, 31):
        smoothed = smoothed_loss([9.0] * 50 + epoch[first:] + epoch[:first])
        assert smoothed.mean == pytest.approx(sum(epoch) / 32)
        assert smoothed.rounds == 32
    assert smoothed_loss([9.0, *[1.0] * LOSS_WINDOW_MIN], epoch=1).mean == 1
    assert smoothed_loss([9.0, *[1.0] * LOSS_WINDOW_MAX], epoch=5000).mean == 1


def test_first_rounds_have_an_unbiased_mean_and_no_trend() -> None:
    assert smoothed_loss([2.3]) == SmoothedLoss(2.3, "", 1)
    assert smoothed_loss([2.3, 2.1]).mean == pytest.approx(2.2)


@pytest.mark.parametrize(("per_epoch", "trend"), [(0.8, "falling"), (1.25, "rising")])
def test_slow_trend_is_detected_despite_batch_noise(per_epoch: float, trend: str) -> None:
    line = [per_epoch ** (number / 32) for number in range(96)]
    assert [smoothed_loss(noisy(line, seed)).trend for seed in range(50)].count(trend) >= 48


def test_pure_noise_has_a_level_trend() -> None:
    assert [smoothed_loss(noisy([1.0] * 96, seed)).trend for seed in range(200)].count(
        "level"
    ) >= 196
    assert smoothed_loss([0.5] * 96).trend == "level"


def test_non_finite_losses_are_skipped() -> None:
    window = LossWindow(32)
    window.add(math.nan)
    assert window.smoothed() is None
    for loss in (1e300, math.inf):
        window.add(loss)
        assert window.smoothed() == SmoothedLoss(1e300, "", 1)


def test_loss_is_shown_even_if_its_square_overflows() -> None:
    assert smoothed_loss([1.0] * 8 + [1e160]).mean == pytest.approx(1e160 / 9)


def report(name: str, compute_us: int, transfer_us: int) -> RoundReport:
    return RoundReport(NodeId(name * 32), 8, compute_us, 0, 0, transfer_us, 0)


def test_time_is_split_into_computing_waiting_and_transferring() -> None:
    times = TimeWindow()
    times.add(())
    assert times.breakdown() is None
    # Both nodes take 100 ms: b computes for 60 ms, a for 20 ms, and the all-reduce follows.
    times.add((report("a", 20_000, 80_000), report("b", 60_000, 40_000)))
    assert times.breakdown() == TimeBreakdown(computing=0.4, waiting=0.2, transferring=0.4)
    for _ in range(TIME_WINDOW_ROUNDS):
        times.add((report("a", 50_000, 50_000),))
    assert times.breakdown() == TimeBreakdown(0.5, 0, 0.5)


def test_mean_weighs_each_round_by_its_weight() -> None:
    window = LossWindow(2)
    window.add(1.0, 1600.0)
    window.add(9.0, 16.0)
    assert window.smoothed() == SmoothedLoss(pytest.approx(1744 / 1616), "", 2)
