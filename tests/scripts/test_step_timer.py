"""The time per step of a script whose machine is busy with a worker's imports."""

import pytest

from greedw_p2p.adapters.user_process.step_timer import StepTimer

WAITS_S = [0.1, 0.13, 0.0, 0.08, 0.14, 0.12] * 5


def measured(steps_s, waits_s):
    clocks = [0.0, 7.0]
    timer = StepTimer(lambda: clocks[0], lambda: clocks[1])
    for step_s, wait_s in [(9.0, 1.0), *zip(steps_s, waits_s, strict=True)]:
        timer.begin()
        clocks[:] = clocks[0] + step_s, clocks[1] + wait_s
        timer.end(is_kept=False)
    return timer.step_s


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
