"""The execution mode follows measured steps, even if the predictions are wrong."""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import groupby

import pytest
from msgspec.structs import replace

from greedw_p2p.plan.fold import next_view, preferred_root
from greedw_p2p.plan.followers import segment_us
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.plan.view import RoundReport, ViewDelta, Workload
from tests.support.plan.mode_views import NODES, config_of, view_of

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
    later_mbit: float = 0,
    is_loaded: bool = False,
    follows_own_steps: bool = False,
    origin_factor: int = 1,
) -> Training:
    """Train a job whose solo step was timed at ``timed_ms``, and whose shares take a third."""
    timed_us, done = 1_000 * timed_ms, Training()
    factors = dict.fromkeys(NODES, 1) | {ORIGIN: origin_factor}
    reports = [
        RoundReport(n, 30, us, 0, 0, 0, 0, is_origin=n == ORIGIN, solo_us=us)
        for n in NODES[:3]
        for us in [timed_us * factors[n]]
    ]
    timings = ()
    view = next_view(view_of(mbit), CONFIG, ViewDelta(), Workload())
    while (step := len(done.is_solo)) < steps:
        remaining = RemainingWork(steps - step, state_bytes, 0, follows_own_steps)
        links = ()
        if later_mbit and step > 50:
            links = tuple(replace(cell, version=2) for cell in view_of(later_mbit).links)
        delta = ViewDelta(links, tuple(reports), timings=timings)
        view = next_view(view, CONFIG, delta, WORKLOAD, remaining)
        rounds, us, timings = 1, 1_000 * round_ms(step), ()
        share_us = us - 20_000 if is_loaded else timed_us // 3
        reports = [RoundReport(n, 10, share_us * factors[n], 0, 0, 0, 0, us) for n in NODES[:3]]
        if (trainer := view.solo_trainer) is not None:
            timings = tuple(replace(one, round_us=0) for one in reports if one.node != trainer)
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


def test_job_that_continues_a_scripts_own_steps_tries_no_machine_alone():
    done = train(lambda _: 1_600, solo_ms=1_810, timed_ms=1_810, follows_own_steps=True)
    assert done.modes == ["rounds"]


def test_machine_that_is_clearly_faster_than_the_scripts_is_still_tried():
    done = train(lambda _: 1_600, 1_300, 1_810, follows_own_steps=True, origin_factor=2)
    assert done.is_solo.index(True) < 20
    assert done.is_solo[-1]


def test_job_leaves_rounds_that_are_slower_than_the_scripts_own_steps():
    done = train(lambda _: 2_000, solo_ms=1_810, timed_ms=1_810, follows_own_steps=True)
    assert done.is_solo.index(True) < 20
    assert done.is_solo[-1]


@pytest.mark.parametrize(("timed_ms", "mbit"), [(2_200, 1_000), (1_810, 8)])
def test_hopeless_or_expensive_trial_is_omitted(timed_ms, mbit):
    assert train(lambda _: 1_600, 2_000, timed_ms, mbit=mbit).modes == ["rounds"]


def test_rounds_resume_after_one_segment_that_is_slower_than_predicted():
    done = train(lambda _: 154, solo_ms=221, timed_ms=130, steps=400, state_bytes=2**20)
    assert done.modes == ["rounds", "solo", "rounds"]
    assert sum(done.is_solo) <= 10


@pytest.mark.parametrize("is_loaded", [False, True], ids=["the links", "the machines"])
def test_rounds_that_met_a_passing_load_are_tried_again(is_loaded):
    done = train(
        lambda step: 3_000 if step < 9 else 330, 750, 750, mbit=40, steps=400, is_loaded=is_loaded
    )
    assert done.modes == ["rounds", "solo", "rounds"]
    assert done.seconds < 0.65 * 400 * 0.75


def test_rounds_are_left_once_when_the_links_become_much_slower():
    done = train(
        lambda step: 350 if step < 50 else 6_000, 1_000, 1_000, later_mbit=0.5, state_bytes=1
    )
    assert done.modes == ["rounds", "solo"]
    assert done.is_solo.index(True) <= 52


@pytest.mark.slow_variants
@pytest.mark.parametrize("mbit", [1.8, 1.6, 2, 2.2, 2.5, 3])
def test_links_that_make_rounds_a_little_slower_cause_at_most_one_trial(mbit):
    done = train(lambda _: 1_250, 1_000, 1_000, mbit=mbit, steps=600, state_bytes=1)
    assert done.modes.count("rounds") <= 1


@pytest.mark.slow
def test_retries_of_rounds_that_stay_slow_become_rare():
    done = train(lambda _: 1_500, solo_ms=1_000, timed_ms=1_000, steps=20_000)
    assert 2 < done.modes.count("rounds") < 10
    assert done.seconds < 1.01 * 20_000
    assert len(set(done.leaders[done.is_solo.index(True) :])) == 1
