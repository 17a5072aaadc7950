"""The estimates for a job that takes over a script's own steps."""

import pytest

from greedw_p2p.cluster.log.hand_over import (
    equal_members_us,
    is_worth_loading,
    is_worthwhile,
    kept_steps_us,
    loading_loss_us,
    loading_turn_us,
    publication_us,
    scaled_time,
)
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.plan.mode_records import StepTime

SECOND_US = 1_000_000


@pytest.mark.parametrize(
    ("job_us", "steps", "sending_s", "expected"),
    [
        (500_000, 100, 0, True),
        (950_000, 100_000, 0, False),  # within the error of a forecast
        (500_000, 10, 0, False),
        (500_000, 100, 60, False),
        (500_000, 1_000, 60, True),
        (500_000, -5, 0, False),  # the script ends before this machine has loaded the job
    ],
)
def test_hand_over_must_gain_more_than_it_costs(job_us, steps, sending_s, expected):
    assert is_worthwhile(SECOND_US, job_us, steps, sending_s * SECOND_US, 10**6) is expected


def test_machine_without_a_worker_gets_a_members_timing_at_its_scripts_speed():
    member = StepTime(1_200, 300, solo_us=1_000, load_us=7, compression_us=100)
    assert scaled_time(member, 500) == StepTime(600, 150, 500, 0, 50)


def test_states_leave_a_slow_link_idle_for_half_of_the_time():
    assert publication_us(300 * SECOND_US, 3, 32 * 10**6) == 600 * SECOND_US
    assert publication_us(0, 1, 1_000) == 10 * SECOND_US


def test_only_a_long_transfer_is_postponed_before_a_hand_over():
    slow, fast = (14 * SECOND_US, 3, 11 * 10**6), (SECOND_US, 3, 11 * 10**6)
    assert publication_us(*slow) < 60 * SECOND_US < publication_us(*slow, expects_job=True)
    assert publication_us(*fast) == publication_us(*fast, expects_job=True)


def test_expected_job_does_not_shorten_the_interval_of_a_large_state():
    large = 50 * SECOND_US, 1, 6 * 10**9
    assert publication_us(*large, expects_job=True) == publication_us(*large) > 600 * SECOND_US


def test_gain_must_also_cover_the_checks_on_the_scripts_own_device():
    # With the speeds 2:1, the job saves 0.8 s per step, and its start costs the script about 13 s.
    times_us, state = (3_000_000, 2_200_000), (1_000_000, 8 * 10**6)
    assert is_worthwhile(*times_us, 25, *state)
    member = StepTime(5_850_000, check_us=48 * SECOND_US)
    loss_us = loading_loss_us([member], times_us[0], has_spare_core=True)
    assert not is_worth_loading(*times_us, 25, *state, loss_us)
    assert is_worth_loading(*times_us, 40, *state, loss_us)


def test_script_on_one_core_keeps_a_training_whose_gain_is_less_than_the_measured_checks():
    # MiniLM on two CPUs: the job would save 43 s, and its start takes 47 s.
    times_us, state = (1_570_000, 1_210_000), (2_300_000, 273 * 10**6)
    member = StepTime(1_600_000, check_us=24 * SECOND_US)
    loss_us = loading_loss_us([member], times_us[0], has_spare_core=False)
    assert not is_worth_loading(*times_us, 134, *state, loss_us)
    assert is_worth_loading(*times_us, 1_000, *state, loss_us)


def test_only_the_passes_of_a_members_checks_are_scaled_to_a_slow_machine():
    gpu = StepTime(125_000, check_us=10 * SECOND_US)
    members = StepTime(), StepTime(10 * SECOND_US, check_us=50 * SECOND_US), gpu
    assert loading_loss_us(members, 10 * SECOND_US, has_spare_core=True) == 29 * SECOND_US


def test_early_estimate_omits_a_member_behind_a_slow_link():
    assert equal_members_us(SECOND_US, 2, 150_000) == 600_000
    assert equal_members_us(SECOND_US, 1, 0) == SECOND_US


def test_turns_on_a_gpu_cost_the_set_up_and_four_moves_of_the_weights():
    members = StepTime(load_us=50 * SECOND_US), StepTime(load_us=30 * SECOND_US)
    assert loading_turn_us(members, 6 * 10**9) == 38 * SECOND_US
    script = ScriptSettings(100, 100, keep_every=(10,))
    assert kept_steps_us(script, 20, 2 * SECOND_US, 6 * 10**9) == SECOND_US
