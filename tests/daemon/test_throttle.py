"""The CPU throttle: share by setting, by time of day, and by the load of other programs."""

import os
from dataclasses import dataclass
from pathlib import Path

import pytest

from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.system.throttle import (
    BusyTimes,
    CpuThrottle,
    Hours,
    parse_hours,
    read_busy_times,
)
from greedw_daemon.worker.duty_cycle import SLEEP_US_MAX, TOLERATED_DEBT_US, DutyCycle
from greedw_p2p.errors import ConfigError


@dataclass(frozen=True)
class FakeThrottleSettings:
    share: int = 100
    share_hours: tuple[Hours, ...] | None = None
    pause_load: int | None = None


def at(hour: int, minute: int = 0) -> int:
    return 60 * hour + minute


@pytest.mark.parametrize(
    ("minute", "percent"),
    [(at(7, 59), 50), (at(8), 25), (at(17, 59), 25), (at(18), 50), (at(22), 100), (at(5, 59), 100)],
)
def test_first_matching_time_range_sets_the_share_even_across_midnight(
    minute: int, percent: int
) -> None:
    hours = parse_hours("08:00-18:00 = 0.25, 22:00-06:00=1")
    settings = FakeThrottleSettings(share=50, share_hours=hours)
    assert CpuThrottle(settings, minute_of_day=lambda: minute).percent == percent


def test_range_of_a_whole_day_always_applies() -> None:
    (hours,) = parse_settings([], {"GREEDW_SHARE_HOURS": "00:00-24:00 = 0.25"}).share_hours
    assert all(hours.contains(minute) for minute in range(24 * 60))


def test_throttle_settings_are_read_from_file_variable_and_option(tmp_path: Path) -> None:
    file = tmp_path / "greedw.toml"
    file.write_text('share = 0.5\nshare-hours = "8:00-24:00 = 0.25"\npause-load = 1\n')
    environment = {"GREEDW_CONFIG": str(file)}
    settings = parse_settings([], environment)
    assert (settings.share, settings.pause_load) == (50, 100)
    assert settings.share_hours == (Hours(at(8), 0, 25),)
    assert parse_settings(["--share=0"], environment | {"GREEDW_SHARE": "0.1"}).share == 0


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("share", "1.01"), ("share", "nan"), ("share", "half"), ("pause-load", "-0.1"),
        ("share-hours", "8-18 = 0.5"), ("share-hours", "08:00-18:00 = 2"),
        ("share-hours", "08:60-18:00 = 1"), ("share-hours", "25:00-18:00 = 1"),
        ("share-hours", "08:00-08:00 = 1"),
    ],
)  # fmt: skip
def test_invalid_throttle_setting_is_rejected_by_name(option: str, value: str) -> None:
    with pytest.raises(ConfigError, match=f"--{option}"):
        parse_settings([f"--{option}={value}"], {"GREEDW_CONFIG": os.devnull})


def test_sustained_external_load_pauses_the_node_until_the_load_drops() -> None:
    throttle = CpuThrottle(FakeThrottleSettings(share=80, pause_load=50))
    seconds = busy = 0.0

    def percents(*loads: float) -> list[int]:
        """Return the share after each sample of external load; greedw itself adds 0.4."""
        nonlocal seconds, busy
        found: list[int] = []
        for load in loads:
            seconds, busy = seconds + 2, busy + 4 * load + 1.6
            own_s = 0.4 * 2 * seconds
            throttle.record(BusyTimes(seconds, 2 * seconds, busy, own_s))
            found.append(throttle.percent)
        return found

    assert percents(0, 0.6, 0.6, 0.1, 0.6, 0.6, 0.6) == [80] * 6 + [0]
    # Hysteresis: between the two thresholds the state does not change.
    assert percents(0.45, 0.45, 0.45, 0.45, 0.45, 0.45) == [0] * 6
    assert percents(0.1, 0.1, 0.1, 0.1, 0.1) == [0] * 4 + [80]


def test_own_cpu_time_does_not_count_as_external_load() -> None:
    before = read_busy_times()
    total = 0
    while read_busy_times().own_s - before.own_s < 0.2:
        total += sum(range(100_000))
    now = read_busy_times()
    assert now.busy_s - before.busy_s >= 0.15
    assert 0 <= now.percent_of_others_since(before) <= 100


def test_busy_worker_at_half_share_sleeps_as_long_as_it_computes() -> None:
    duty_cycle, now_us, busy_us = DutyCycle(), 0, 0
    for _ in range(50):
        now_us += duty_cycle.required_sleep_us(now_us)
        now_us, busy_us = now_us + 100_000, busy_us + 100_000
        duty_cycle.record_work(now_us, 100_000, 50)
    assert busy_us / now_us == pytest.approx(0.5, abs=0.05)


def test_worker_that_already_waits_for_peers_does_not_sleep() -> None:
    duty_cycle, now_us = DutyCycle(), 0
    for wait_us in (90_000, 110_000, 80_000, 120_000) * 10:
        now_us += 100_000
        duty_cycle.record_work(now_us, 100_000, 50)
        now_us += wait_us
        assert duty_cycle.required_sleep_us(now_us) == 0


def test_sleep_is_bounded_and_a_worker_at_full_share_never_sleeps() -> None:
    duty_cycle = DutyCycle()
    duty_cycle.record_work(10**9, 10**9, 0)
    assert duty_cycle.required_sleep_us(10**9) == SLEEP_US_MAX
    assert (
        duty_cycle.required_sleep_us(10**9 + SLEEP_US_MAX - TOLERATED_DEBT_US // 2)
        == TOLERATED_DEBT_US // 2
    )
    unthrottled = DutyCycle()
    unthrottled.record_work(10**9, 10**9, 100)
    assert unthrottled.required_sleep_us(10**9) == 0
