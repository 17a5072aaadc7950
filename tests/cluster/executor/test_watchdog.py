"""The watchdog's stall and hang timeouts for a silent worker."""

import pytest

from greedw_p2p.cluster.executor.watchdog import (
    COMPILATION_US_MAX,
    FIRST_TIMEOUT_US,
    HANG_TIMEOUT_US_MIN,
    STALL_TIMEOUT_US_MIN,
    TICK_US_MAX,
    WorkerWatchdog,
)

TICK_US = 250_000
SECOND_US = 1_000_000


def ticks_until_it_hangs(watchdog: WorkerWatchdog, tick_us: int = TICK_US) -> int:
    ticks = 0
    while not watchdog.tick(tick_us):
        ticks += 1
        assert ticks < 100_000
    return ticks


def worked(watchdog: WorkerWatchdog, units: int, took_us: int) -> None:
    watchdog.on_request(units)
    watchdog.on_message()
    watchdog.on_reply(took_us)


def test_idle_worker_never_hangs_and_makes_no_progress() -> None:
    watchdog = WorkerWatchdog()
    assert not any(watchdog.tick(TICK_US) for _ in range(10_000))
    assert watchdog.progress == 0


@pytest.mark.parametrize(
    ("units", "took_us", "requested", "stall_us", "hang_us"),
    [
        (100, 10_000, 100, STALL_TIMEOUT_US_MIN, HANG_TIMEOUT_US_MIN),
        (100, 1_000_000, 100, 8_000_000, HANG_TIMEOUT_US_MIN),
        (100, 10_000_000, 100, 80_000_000, 80_000_000),
        (100, 10_000_000, 1000, 800_000_000, 800_000_000),
        (100, 10_000, 0, STALL_TIMEOUT_US_MIN, HANG_TIMEOUT_US_MIN),
        (100, 10_000_000, 0, 80_000_000, 80_000_000),
    ],
)
def test_timeouts_are_eight_times_the_usual_time_with_stall_and_hang_minimums(
    units: int, took_us: int, requested: int, stall_us: int, hang_us: int
) -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, units, took_us)
    watchdog.on_request(requested)
    before = watchdog.progress
    assert ticks_until_it_hangs(watchdog) == hang_us // TICK_US
    assert watchdog.progress - before == stall_us // TICK_US


@pytest.mark.parametrize("requested", [0, 100])
def test_extra_units_extend_the_timeout_until_the_next_message(requested: int) -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 100, 100_000)
    watchdog.on_message(extra_units=49_900)
    watchdog.on_request(requested)
    assert ticks_until_it_hangs(watchdog) == 8 * 50 * SECOND_US // TICK_US
    watchdog.on_message()
    assert ticks_until_it_hangs(watchdog) == HANG_TIMEOUT_US_MIN // TICK_US


@pytest.mark.parametrize(
    ("round_s", "requested", "scored", "stall_s", "hang_s"),
    [(1, 100, 0, 30, 600), (10, 100, 0, 80, 600), (10, 0, 0, 80, 80), (1, 100, 9_900, 800, 800)],
)
def test_calibration_sets_the_timeouts_until_the_first_reply(
    round_s: int, requested: int, scored: int, stall_s: int, hang_s: int
) -> None:
    watchdog = WorkerWatchdog()
    watchdog.calibrate(100, round_s * SECOND_US)
    watchdog.on_request(requested)
    watchdog.on_message(extra_units=scored)
    before = watchdog.progress
    assert ticks_until_it_hangs(watchdog, SECOND_US) == hang_s
    assert watchdog.progress - before == stall_s


def test_worker_is_stalled_from_the_stall_timeout_until_its_next_message() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 1, 1)
    assert not watchdog.is_stalled
    watchdog.on_request(1)
    for _ in range(STALL_TIMEOUT_US_MIN // TICK_US):
        watchdog.tick(TICK_US)
    assert not watchdog.is_stalled
    watchdog.tick(TICK_US)
    assert watchdog.is_stalled
    watchdog.on_message()
    assert not watchdog.is_stalled


def test_first_computation_has_a_long_timeout() -> None:
    watchdog = WorkerWatchdog()
    watchdog.on_request(64)
    assert ticks_until_it_hangs(watchdog) == FIRST_TIMEOUT_US // TICK_US


def test_each_message_restarts_the_hang_timeout() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 1, 1)
    watchdog.on_request(1)
    for _ in range(5):
        for _ in range(HANG_TIMEOUT_US_MIN // TICK_US):
            assert not watchdog.tick(TICK_US)
        watchdog.on_message()
    assert ticks_until_it_hangs(watchdog) == HANG_TIMEOUT_US_MIN // TICK_US


def test_worker_that_reports_progress_hangs_after_a_few_missed_reports() -> None:
    """A share may take minutes, and the duration of the first one is unknown."""
    for has_worked in (False, True):
        watchdog = WorkerWatchdog()
        if has_worked:
            worked(watchdog, 1000, 600_000_000)
        watchdog.on_request(1000)
        for _ in range(100):
            for _ in range(3 * SECOND_US // TICK_US):
                assert not watchdog.tick(TICK_US)
            watchdog.on_message(reports_progress=True)
        assert ticks_until_it_hangs(watchdog) * TICK_US == 8 * (3 * SECOND_US + TICK_US_MAX)
        watchdog.on_reply(300_000_000)
        watchdog.on_request(1000)  # the next request may not report progress
        assert watchdog.hang_timeout_us >= FIRST_TIMEOUT_US


def test_time_that_the_daemon_was_stalled_does_not_count_against_the_worker() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 1, 1)
    watchdog.on_request(1)
    assert not watchdog.tick(3_600_000_000)
    assert watchdog.silent_us == TICK_US_MAX


def test_timeout_tracks_the_recent_time_per_sample() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 100, 10_000_000)
    for _ in range(40):
        worked(watchdog, 100, 20_000_000)
    watchdog.on_request(100)
    assert watchdog.hang_timeout_us == pytest.approx(160_000_000, rel=0.01)


def test_reset_clears_pending_requests_and_restores_the_first_timeout() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 1, 1)
    watchdog.on_request(1)
    progress = watchdog.progress
    watchdog.reset()
    assert not any(watchdog.tick(TICK_US) for _ in range(10_000))
    assert watchdog.progress == progress
    watchdog.on_request(1)
    assert ticks_until_it_hangs(watchdog) == FIRST_TIMEOUT_US // TICK_US


def test_restarted_worker_keeps_the_stall_timeout_of_the_previous_one() -> None:
    """Otherwise a program that always hangs would block peers for ten minutes per restart."""
    watchdog = WorkerWatchdog()
    worked(watchdog, 1, 1)
    watchdog.reset()
    watchdog.on_request(1)
    for _ in range(STALL_TIMEOUT_US_MIN // TICK_US + 1):
        watchdog.tick(TICK_US)
    assert watchdog.is_stalled


def test_compilation_extends_the_timeouts_only_until_the_next_message() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 100, 10_000)
    watchdog.on_request(100)
    watchdog.on_compilation()
    assert not any(watchdog.tick(SECOND_US) or watchdog.is_stalled for _ in range(300))

    watchdog.on_message(reports_progress=True)

    assert watchdog.hang_timeout_us == HANG_TIMEOUT_US_MIN


def test_worker_that_compiles_again_and_again_hangs() -> None:
    watchdog = WorkerWatchdog()
    worked(watchdog, 100, 10_000)
    watchdog.on_request(100)
    for _ in range((HANG_TIMEOUT_US_MIN + COMPILATION_US_MAX) // SECOND_US):
        assert not watchdog.tick(SECOND_US)
        watchdog.on_compilation()

    assert watchdog.tick(SECOND_US)
