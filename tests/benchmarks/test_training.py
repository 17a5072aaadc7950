"""The comparison of training traces."""

import math

import pytest

import training
from training import DdpComparison, Trace


def trace(step_s: float, steps: int = 100) -> Trace:
    """Return a trace whose loss curve is independent of the step time."""
    return Trace(
        ends_s=[50 + step_s * step for step in range(steps)],
        losses=[math.exp(-step / 30) for step in range(steps)],
    )


def test_half_the_step_time_gives_speedup_of_two() -> None:
    found = DdpComparison.of("pair", trace(0.5), trace(1.0))
    assert found.times_faster == pytest.approx(2.0)
    assert found.loss == trace(1.0).lowest()


def test_comparison_uses_lowest_loss_that_both_reach() -> None:
    found = DdpComparison.of("pair", trace(0.5, steps=100), trace(0.5, steps=50))
    assert found.loss == trace(0.5, steps=50).lowest()
    assert found.times_faster == pytest.approx(1.0)


def test_slowdowns_are_unequal_and_leave_cpu_for_the_network(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(training.os, "sched_getaffinity", lambda _: {0, 1})
    slowdowns = training.slowdowns(8)
    assert sum(1 / slowdown for slowdown in slowdowns) == pytest.approx(0.5)
    assert max(slowdowns) == pytest.approx(8 * min(slowdowns))
