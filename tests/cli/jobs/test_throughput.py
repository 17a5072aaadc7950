import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_cli.jobs.throughput import ThroughputMeter


def test_throughput_is_unknown_until_a_round_completes() -> None:
    meter = ThroughputMeter()
    meter.record(5, 0.0)
    meter.record(5, 1.0)
    assert meter.seconds_left(10) is None
    assert meter.round_ms_median() is None


def test_time_left_follows_recent_throughput() -> None:
    meter = ThroughputMeter()
    for second in range(100):
        meter.record(second, float(second))
    for second in range(100, 130):
        meter.record(100 + 10 * (second - 99), float(second))
    assert meter.seconds_left(100) == pytest.approx(10, rel=0.05)


def test_time_left_counts_down_within_a_round_and_holds_if_the_round_is_late() -> None:
    meter = ThroughputMeter()
    for number in range(3):
        meter.record(number, 60.0 * number)
    left = dict[int, float | None]()
    for second in (120, 150, 180, 300):
        meter.record(2, float(second))
        left[second] = meter.seconds_left(10)
    assert left == {120: 600, 150: 570, 180: 540, 300: 540}


def test_pause_is_excluded_from_throughput_and_round_time() -> None:
    meter = ThroughputMeter()
    meter.record(0, 0.0)
    meter.record(10, 1.0)
    meter.pause()
    meter.record(10, 101.0)
    meter.record(20, 102.0)
    assert meter.rounds_per_second() == pytest.approx(10)
    assert meter.round_ms_median() == pytest.approx(100)


@given(st.lists(st.tuples(st.integers(0, 50), st.floats(0.01, 5)), min_size=1, max_size=50))
def test_median_round_time_lies_between_the_fastest_and_slowest_sample(
    steps: list[tuple[int, float]],
) -> None:
    meter, done, now_s = ThroughputMeter(), 0, 0.0
    meter.record(0, 0.0)
    for rounds, seconds in steps:
        done, now_s = done + rounds, now_s + seconds
        meter.record(done, now_s)
    median = meter.round_ms_median()
    if done == 0:
        assert median is None
    else:
        assert median is not None
        assert 0 < median <= 1000 * now_s + 1e-6
        assert median >= 1000 * 0.01 / 50 - 1e-6
