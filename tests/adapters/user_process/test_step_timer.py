"""The time per step of a script whose machine is busy with a worker's imports."""

import pytest

from greedw_p2p.adapters.user_process.step_timer import StepTimer

WAITS_S = [0.1, 0.13, 0.0, 0.08, 0.14, 0.12] * 5


def timer_after(steps_s, waits_s, shared=()):
    clocks = [0.0, 7.0]
    timer = StepTimer(lambda: clocks[0], lambda: clocks[1])
    for number, (step_s, wait_s) in enumerate([(9.0, 1.0), *zip(steps_s, waits_s, strict=True)]):
        timer.begin()
        clocks[:] = clocks[0] + step_s, clocks[1] + wait_s
        timer.end(is_kept=False, is_shared=number in shared)
    return timer


def measured(steps_s, waits_s):
    return timer_after(steps_s, waits_s).step_s


@pytest.mark.parametrize("exposed", [0.0, 0.5, 1.0])
def test_waits_for_a_core_are_subtracted_unless_the_device_has_hidden_them(exposed):
    assert measured([0.23 + exposed * one for one in WAITS_S], WAITS_S) == pytest.approx(0.23)


@pytest.mark.parametrize("hidden_s", [(0.0, 0.0, 0.001), (0.05, 0.05, 0.125), (0.05, 0.05, 0.05)])
def test_steps_of_different_lengths_keep_their_mean(hidden_s):
    assert measured([0.2, 0.2, 0.5] * 10, hidden_s * 10) == pytest.approx(0.3, abs=0.001)


@pytest.mark.parametrize("exposed", [0.0, 1.0])
def test_steps_of_different_lengths_keep_their_mean_after_a_busy_start(exposed):
    steps_s = [0.2, 0.3, 0.4] * 20
    waits_s = [0.4 * one for one in steps_s[:45]] + [0.0] * 15
    delayed_s = [step_s + exposed * wait_s for step_s, wait_s in zip(steps_s, waits_s, strict=True)]
    assert measured(delayed_s, waits_s) == pytest.approx(0.3)


def test_steps_beside_a_loading_worker_show_that_all_earlier_steps_were_delayed():
    timer = timer_after([0.31] * 30 + [0.23] * 50, [0.09] * 30 + [0.0] * 50, range(31, 81))
    assert (timer.step_s, timer.delay_s) == pytest.approx((0.23, 2.4))


def test_worker_on_the_same_device_does_not_lengthen_the_measured_step():
    timer = timer_after([0.23] * 30 + [0.5] * 300, [0.0] * 330, range(31, 331))
    assert timer.step_s == pytest.approx(0.23)


def test_hidden_waits_are_no_delay_also_between_evaluations():
    timer = timer_after(([0.2] * 99 + [5.0]) * 10, [0.05] * 1_000)
    assert timer.delay_s == pytest.approx(0, abs=1e-6)


def test_delay_of_the_start_is_kept_in_a_long_training():
    timer = timer_after([0.3] * 30 + [0.2] * 900, [0.1] * 30 + [0.0] * 900)
    assert timer.delay_s == pytest.approx(3)
