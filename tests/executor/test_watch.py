"""When a worker that is silent counts as hanging."""

import pytest

from greedw_p2p.executor.watchdog import (
    FIRST_TIMEOUT_US,
    HANG_TIMEOUT_US_MIN,
    STALL_TIMEOUT_US_MIN,
    TICK_US_MAX,
    WorkerWatchdog,
)

TICK_US = 250_000
SECOND_US = 1_000_000


def ticks_until_it_hangs(watch: WorkerWatchdog, tick_us: int = TICK_US) -> int:
    ticks = 0
    while not watch.tick(tick_us):
        ticks += 1
        assert ticks < 100_000
    return ticks


def worked(watch: WorkerWatchdog, units: int, took_us: int) -> None:
    watch.on_request(units)
    watch.on_message()
    watch.on_reply(took_us)


def test_idle_worker_never_hangs_and_makes_no_progress() -> None:
    watch = WorkerWatchdog()
    assert not any(watch.tick(TICK_US) for _ in range(10_000))
    assert watch.progress == 0


@pytest.mark.parametrize(
    ("units", "took_us", "asked", "patience_us", "allowance_us"),
    [
        (100, 10_000, 100, STALL_TIMEOUT_US_MIN, HANG_TIMEOUT_US_MIN),
        (100, 1_000_000, 100, 8_000_000, HANG_TIMEOUT_US_MIN),
        (100, 10_000_000, 100, 80_000_000, 80_000_000),
        (100, 10_000_000, 1000, 800_000_000, 800_000_000),
        (100, 10_000, 0, STALL_TIMEOUT_US_MIN, HANG_TIMEOUT_US_MIN),
        (100, 10_000_000, 0, 80_000_000, 80_000_000),
    ],
)
def test_worker_is_given_eight_times_the_usual_time_or_seconds_and_half_a_minute_before_it_is_ended(
    units: int, took_us: int, asked: int, patience_us: int, allowance_us: int
) -> None:
    watch = WorkerWatchdog()
    worked(watch, units, took_us)
    watch.on_request(asked)
    before = watch.progress
    assert ticks_until_it_hangs(watch) == allowance_us // TICK_US
    assert watch.progress - before == patience_us // TICK_US


@pytest.mark.parametrize("asked", [0, 100])
def test_samples_that_it_scores_unasked_have_their_time_until_its_next_word(asked: int) -> None:
    watch = WorkerWatchdog()
    worked(watch, 100, 100_000)
    watch.on_message(extra_units=49_900)
    watch.on_request(asked)
    assert ticks_until_it_hangs(watch) == 8 * 50 * SECOND_US // TICK_US
    watch.on_message()
    assert ticks_until_it_hangs(watch) == HANG_TIMEOUT_US_MIN // TICK_US


@pytest.mark.parametrize(
    ("round_s", "asked", "scored", "patience_s", "allowance_s"),
    [(1, 100, 0, 30, 600), (10, 100, 0, 80, 600), (10, 0, 0, 80, 80), (1, 100, 9_900, 800, 800)],
)
def test_what_was_timed_counts_until_the_first_answer(
    round_s: int, asked: int, scored: int, patience_s: int, allowance_s: int
) -> None:
    watch = WorkerWatchdog()
    watch.calibrate(100, round_s * SECOND_US)
    watch.on_request(asked)
    watch.on_message(extra_units=scored)
    before = watch.progress
    assert ticks_until_it_hangs(watch, SECOND_US) == allowance_s
    assert watch.progress - before == patience_s


def test_worker_stands_still_from_the_end_of_patience_to_its_next_word() -> None:
    watch = WorkerWatchdog()
    worked(watch, 1, 1)
    assert not watch.is_stalled
    watch.on_request(1)
    for _ in range(STALL_TIMEOUT_US_MIN // TICK_US):
        watch.tick(TICK_US)
    assert not watch.is_stalled
    watch.tick(TICK_US)
    assert watch.is_stalled
    watch.on_message()
    assert not watch.is_stalled


def test_a_first_computation_may_take_long() -> None:
    watch = WorkerWatchdog()
    watch.on_request(64)
    assert ticks_until_it_hangs(watch) == FIRST_TIMEOUT_US // TICK_US


def test_each_sign_of_life_begins_the_allowance_anew() -> None:
    watch = WorkerWatchdog()
    worked(watch, 1, 1)
    watch.on_request(1)
    for _ in range(5):
        for _ in range(HANG_TIMEOUT_US_MIN // TICK_US):
            assert not watch.tick(TICK_US)
        watch.on_message()
    assert ticks_until_it_hangs(watch) == HANG_TIMEOUT_US_MIN // TICK_US


def test_a_worker_that_tells_of_its_steps_is_missed_when_a_few_of_them_do_not_come() -> None:
    """A share may take minutes, and the first one takes nobody knows how long."""
    for has_worked in (False, True):
        watch = WorkerWatchdog()
        if has_worked:
            worked(watch, 1000, 600_000_000)
        watch.on_request(1000)
        for _ in range(100):
            for _ in range(3 * SECOND_US // TICK_US):
                assert not watch.tick(TICK_US)
            watch.on_message(reports_progress=True)
        assert ticks_until_it_hangs(watch) * TICK_US == 8 * (3 * SECOND_US + TICK_US_MAX)
        watch.on_reply(300_000_000)
        watch.on_request(1000)  # what it does next may be no such share
        assert watch.hang_timeout_us >= FIRST_TIMEOUT_US


def test_time_for_which_the_daemon_stood_still_is_not_the_workers_fault() -> None:
    watch = WorkerWatchdog()
    worked(watch, 1, 1)
    watch.on_request(1)
    assert not watch.tick(3_600_000_000)
    assert watch.silent_us == TICK_US_MAX


def test_usual_time_follows_what_a_sample_takes_now() -> None:
    watch = WorkerWatchdog()
    worked(watch, 100, 10_000_000)
    for _ in range(40):
        worked(watch, 100, 20_000_000)
    watch.on_request(100)
    assert watch.hang_timeout_us == pytest.approx(160_000_000, rel=0.01)


def test_nothing_is_expected_of_a_worker_that_is_gone_and_the_next_one_may_take_long() -> None:
    watch = WorkerWatchdog()
    worked(watch, 1, 1)
    watch.on_request(1)
    progress = watch.progress
    watch.reset()
    assert not any(watch.tick(TICK_US) for _ in range(10_000))
    assert watch.progress == progress
    watch.on_request(1)
    assert ticks_until_it_hangs(watch) == FIRST_TIMEOUT_US // TICK_US


def test_others_wait_no_longer_for_the_next_worker_than_for_the_one_before() -> None:
    """A program that hangs each time would hold them up for ten minutes each time."""
    watch = WorkerWatchdog()
    worked(watch, 1, 1)
    watch.reset()
    watch.on_request(1)
    for _ in range(STALL_TIMEOUT_US_MIN // TICK_US + 1):
        watch.tick(TICK_US)
    assert watch.is_stalled
