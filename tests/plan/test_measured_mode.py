"""The execution mode follows measured steps, even if the predictions are wrong."""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import groupby

import pytest

from greedw_p2p.plan.fold import next_view, preferred_root
from greedw_p2p.plan.followers import segment_us
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.view import RoundReport, ViewDelta, Workload
from tests.plan.test_mode import NODES, config_of, view_of

WORKLOAD, CONFIG, ORIGIN = Workload(nbytes=200_000, solo_units=30), config_of(3), NODES[1]


@dataclass
class Training:
    is_solo: list[bool] = field(default_factory=list)
    leaders: list[str] = field(default_factory=list)
    seconds: float = 0.0

    @property
    def modes(self) -> list[str]:
        return ["solo" if is_solo else "rounds" for is_solo, _ in groupby(self.is_solo)]


def train(
    round_ms: Callable[[int], int],
    solo_ms: int,
    timed_ms: int,
    *,
    mbit: float = 1_000,
    steps: int = 300,
    state_bytes: int = 2**24,
) -> Training:
    """Train a job whose solo step was timed at ``timed_ms``, and whose shares take a third."""
    timed_us, done = 1_000 * timed_ms, Training()
    reports = [
        RoundReport(n, 30, timed_us, 0, 0, 0, 0, is_origin=n == ORIGIN, solo_us=timed_us)
        for n in NODES[:3]
    ]
    view = next_view(view_of(mbit), CONFIG, ViewDelta(), Workload())
    while (step := len(done.is_solo)) < steps:
        remaining = RemainingWork(steps - step, state_bytes)
        view = next_view(view, CONFIG, ViewDelta((), tuple(reports)), WORKLOAD, remaining)
        rounds, us = 1, 1_000 * round_ms(step)
        reports = [RoundReport(n, 10, timed_us // 3, 0, 0, 0, 0, us) for n in NODES[:3]]
        if (trainer := view.solo_trainer) is not None:
            us = 1_000 * solo_ms
            rounds = min(-(-segment_us(view, CONFIG, trainer, state_bytes) // us), steps - step)
            reports = [RoundReport(trainer, 30, us, 0, 0, 0, 0, solo_rounds=rounds)]
        done.is_solo += [trainer is not None] * rounds
        done.leaders += [preferred_root(view)] * rounds
        done.seconds += rounds * us / 1e6
    return done


def test_one_machine_is_tried_and_kept_if_it_is_faster_than_predicted():
    done = train(lambda _: 1_600, solo_ms=1_300, timed_ms=1_810)
    assert done.is_solo.index(True) < 20
    assert done.is_solo[-1]
    assert done.seconds < 1.04 * 300 * 1.3


def test_failed_trial_ends_within_twenty_steps_and_keeps_the_leader():
    done = train(lambda _: 1_600, solo_ms=2_000, timed_ms=1_810)
    assert done.modes == ["rounds", "solo", "rounds"]
    assert not any(done.is_solo[20:])
    assert len(set(done.leaders[done.is_solo.index(True) :])) == 1


@pytest.mark.parametrize(("timed_ms", "mbit"), [(2_200, 1_000), (1_810, 8)])
def test_hopeless_or_expensive_trial_is_omitted(timed_ms, mbit):
    assert train(lambda _: 1_600, 2_000, timed_ms, mbit=mbit).modes == ["rounds"]


def test_rounds_resume_after_one_segment_that_is_slower_than_predicted():
    done = train(lambda _: 154, solo_ms=221, timed_ms=130, steps=400, state_bytes=2**20)
    assert done.modes == ["rounds", "solo", "rounds"]
    assert sum(done.is_solo) <= 10


def test_rounds_that_met_a_passing_load_are_tried_again():
    done = train(lambda step: 3_000 if step < 9 else 330, 750, 750, mbit=40, steps=400)
    assert done.modes == ["rounds", "solo", "rounds"]
    assert done.seconds < 0.65 * 400 * 0.75


@pytest.mark.slow
def test_retries_of_rounds_that_stay_slow_become_rare():
    done = train(lambda _: 1_500, solo_ms=1_000, timed_ms=1_000, steps=20_000)
    assert 2 < done.modes.count("rounds") < 10
    assert done.seconds < 1.01 * 20_000
    assert len(set(done.leaders[done.is_solo.index(True) :])) == 1
