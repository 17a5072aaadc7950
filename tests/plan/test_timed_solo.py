"""Measured data-parallel rounds against a round that was timed in single-node mode."""

from collections.abc import Callable
from itertools import groupby

import pytest

from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.mode import RemainingWork, estimate_modes
from greedw_p2p.plan.view import RoundReport, View, ViewDelta, Workload
from tests.support.plan.mode_views import NODES, config_of, view_of

WORKLOAD, CONFIG, ORIGIN = Workload(nbytes=800_000, solo_units=30), config_of(3), NODES[1]
STEPS, SEGMENT, STATE_BYTES, SOLO_US = 300, 30, 2**28, 1_000_000


def started(mbit: float, remaining: RemainingWork, origin_us: int = SOLO_US) -> View:
    idle = next_view(view_of(mbit), CONFIG, ViewDelta(), Workload())
    reports = tuple(
        RoundReport(node, 30, us + 300_000, 300_000, 0, 0, 0, is_origin=node == ORIGIN, solo_us=us)
        for node, us in zip(NODES, (SOLO_US, origin_us, SOLO_US), strict=False)
    )
    return next_view(idle, CONFIG, ViewDelta((), reports), WORKLOAD, remaining)


def train(round_ms: Callable[[int], int]) -> tuple[list[str | None], float]:
    """Return the sequence of trainers and the seconds. Compression hides in the compute times."""
    view, step, trainers, total_us = started(100, RemainingWork(STEPS, STATE_BYTES)), 0, [], 0
    while step < STEPS:
        trainers.append(view.solo_trainer)
        rounds, us = 1, 1_000 * round_ms(step)
        reports = [RoundReport(n, 10, us - 100_000, 0, 0, 0, 0, us) for n in NODES[:3]]
        if view.solo_trainer is not None:
            rounds, us = min(SEGMENT, STEPS - step), SOLO_US
            reports = [RoundReport(view.solo_trainer, 30, us, 0, 0, 0, 0, solo_rounds=rounds)]
        step, total_us = step + rounds, total_us + rounds * us
        remaining = RemainingWork(STEPS - step, STATE_BYTES)
        view = next_view(view, CONFIG, ViewDelta((), tuple(reports)), WORKLOAD, remaining)
        assert estimate_modes(view).solo_ns[ORIGIN] == pytest.approx(1_000 * SOLO_US, rel=0.01)
    return [trainer for trainer, _ in groupby(trainers)], total_us / 1e6


@pytest.mark.parametrize("times_ms", [[1_060], [1_200], [3_000], [950, 1_400]])
def test_slower_rounds_are_left_once_for_the_submitting_node(times_ms: list[int]) -> None:
    trainers, seconds = train(lambda step: times_ms[step % len(times_ms)])
    assert trainers == [None, ORIGIN]
    # Besides the permitted loss, there are the warm-up round and the one that exceeds it.
    assert seconds <= 1.02 * STEPS + 2 * (max(times_ms) / 1_000 - 1)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("rounds", "slow_ms"), [(1, 20_000), (2, 5_000), (10, 1_150)])
def test_faster_rounds_survive_passing_delays(rounds: int, slow_ms: int) -> None:
    assert train(lambda step: slow_ms if step % 100 < rounds else 700)[0] == [None]


@pytest.mark.slow_variants
@pytest.mark.parametrize("first", [100, 200, 270])
def test_earlier_gains_outweigh_the_slow_rounds_during_an_evaluation(first: int) -> None:
    assert train(lambda step: 1_800 if first <= step < first + 20 else 700)[0] == [None]


def test_rounds_that_become_slow_for_the_rest_of_the_job_are_left() -> None:
    trainers, seconds = train(lambda step: 700 if step < 100 else 2_000)
    assert trainers == [None, ORIGIN]
    assert seconds < 1.03 * STEPS


@pytest.mark.parametrize(("kept_states", "is_origin"), [(1, False), (100, True)])
def test_script_with_many_kept_states_trains_on_its_own_machine(kept_states, is_origin) -> None:
    view = started(4, RemainingWork(10_000, STATE_BYTES, kept_states), 2 * SOLO_US)
    assert view.solo_trainer is not None
    assert (view.solo_trainer == ORIGIN) == is_origin
