from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.process.tick_loop import TICK_S, TickScheduler


def test_punctual_tick_has_no_lag_and_the_next_is_one_interval_later() -> None:
    scheduler = TickScheduler(100.0, 500.0)
    assert scheduler.advance(100.0, 500.0) == 0
    assert scheduler.next_tick_s == 100.0 + TICK_S
    assert scheduler.advance(100.0 + TICK_S, 500.0 + TICK_S) == 0


def test_stopped_process_measures_the_pause_and_skips_missed_ticks() -> None:
    scheduler = TickScheduler(100.0, 500.0)
    scheduler.advance(100.0, 500.0)
    assert scheduler.advance(110.0 + TICK_S, 510.0 + TICK_S) == 10_000_000
    assert scheduler.next_tick_s >= 110.0 + TICK_S
    assert (
        scheduler.advance(
            scheduler.next_tick_s, 510.0 + TICK_S + scheduler.next_tick_s - 110.0 - TICK_S
        )
        == 0
    )


def test_machine_suspend_is_detected_although_the_loop_clock_did_not_advance() -> None:
    scheduler = TickScheduler(100.0, 500.0)
    scheduler.advance(100.0, 500.0)
    lag_us = scheduler.advance(100.0 + TICK_S, 500.0 + TICK_S + 3600.0)
    assert abs(lag_us - 3_600_000_000) < 10
    assert scheduler.advance(100.0 + 2 * TICK_S, 500.0 + 2 * TICK_S + 3600.0) < 10


@given(steps=st.lists(st.tuples(st.floats(0, 100), st.floats(0, 100)), max_size=30))
def test_lag_is_never_negative_and_the_next_tick_is_within_one_interval(
    steps: list[tuple[float, float]],
) -> None:
    now_s, boot_s = 10.0, 20.0
    scheduler = TickScheduler(now_s, boot_s)
    for passed_s, asleep_s in steps:
        before_s, now_s = now_s, max(now_s + passed_s, scheduler.next_tick_s)
        boot_s += now_s - before_s + asleep_s
        lag_us = scheduler.advance(now_s, boot_s)
        assert lag_us >= int(asleep_s * 1e6) - 10
        assert now_s <= scheduler.next_tick_s <= now_s + TICK_S + 1e-6
