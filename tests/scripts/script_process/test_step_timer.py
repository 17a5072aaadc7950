"""The time per step of a script whose steps differ in size, or whose machine is busy."""

import random
from statistics import fmean

import pytest

from greedw_p2p.scripts.script_process.step_timer import StepTimer

WAITS_S = [0.1, 0.13, 0.0, 0.08, 0.14, 0.12] * 5


def timer_after(steps_s, waits_s, shared=(), sizes=None):
    clocks = [0.0, 7.0]
    timer = StepTimer(lambda: clocks[0], lambda: clocks[1])
    for number, (step_s, wait_s) in enumerate([(9.0, 1.0), *zip(steps_s, waits_s, strict=True)]):
        timer.begin()
        timer.add_size(sizes[number - 1] if sizes else 0)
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


def padded_timer(sizes, fixed_s=0.2, shared=()):
    steps_s = [fixed_s + size / 1_000 for size in sizes]
    return timer_after(steps_s, [0.0] * len(sizes), shared, sizes)


@pytest.mark.parametrize("fixed_s", [0, 0.2, 5])
@pytest.mark.parametrize("first", [[2_900], [9_000], [100] * 4, [400, 500, 450]])
def test_one_long_text_or_a_few_short_steps_do_not_change_the_step(first, fixed_s):
    # The worker starts to load after the first measurement, and takes the remaining steps for it.
    timer = padded_timer(first + [1_000] * 8, fixed_s, shared=range(len(first) + 1, 99))
    assert timer.step_s == pytest.approx(fixed_s + 1)


def test_long_texts_are_no_outliers_but_an_evaluation_is():
    sizes = [100] * 9 + [2_000]
    steps_s = [size / 1_000 for size in sizes * 5]
    steps_s[3] += 30
    timer = timer_after(steps_s, [0.0] * 50, sizes=sizes * 5)
    assert timer.time_s(fmean(sizes)) == pytest.approx(0.29)


def test_size_does_not_count_on_a_device_that_it_does_not_saturate():
    timer = timer_after([0.3] * 4, [0.0] * 4, sizes=[10, 40, 20, 30])
    assert timer.time_s(90) == pytest.approx(0.3)


def test_short_steps_without_a_wait_do_not_make_the_others_look_delayed():
    sizes = [100, 1_000] * 10
    timer = timer_after([size / 1_000 for size in sizes], [0.0, 0.2] * 10, sizes=sizes)
    assert (timer.time_s(550), timer.delay_s) == pytest.approx((0.55, 0))


@pytest.mark.parametrize("seed", range(50))
def test_eight_noisy_steps_of_log_normal_texts_predict_the_later_ones(seed):
    rng = random.Random(seed)  # noqa: S311

    def batch():
        return 4 * round(max(rng.lognormvariate(2.7, 0.7) for _ in range(4)))

    sizes = [sum(batch() for _ in range(4)) for _ in range(108)]
    steps_s = [(1 + size / 125) * rng.uniform(0.95, 1.05) for size in sizes]
    timer = timer_after(steps_s[:8], [0.0] * 8, range(3, 9), sizes[:8])
    assert timer.time_s(fmean(sizes[8:])) == pytest.approx(fmean(steps_s[8:]), rel=0.07)
