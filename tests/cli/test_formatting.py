import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_cli import formatting
from greedw_p2p.sizes import format_size


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0:00:00"), (0.2, "0:00:01"), (59.5, "0:01:00"), (3599, "0:59:59"), (90_000, "25:00:00")],
)
def test_duration_is_hours_minutes_seconds_rounded_up(seconds: float, text: str) -> None:
    assert formatting.duration(seconds) == text


@given(st.integers(0, 10**14))
def test_size_always_has_a_unit_and_is_accurate_to_5_percent(nbytes: int) -> None:
    amount, unit = format_size(nbytes).split(" ")
    factor = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12}[unit]
    assert abs(float(amount) * factor - nbytes) <= 0.05 * max(nbytes, 1)


@pytest.mark.parametrize(
    ("ms", "text"),
    [(120, "0.1 s ago"), (31_000, "31 s ago"), (180_000, "3 min ago"), (10_800_000, "3 h ago")],
)
def test_ago_uses_a_human_readable_unit(ms: int, text: str) -> None:
    assert formatting.ago(ms) == text


def test_unknown_values_are_never_shown_as_zero() -> None:
    assert formatting.bandwidth(None) == "unknown"
    assert formatting.millis(None) == "unknown"
    assert formatting.percent(None) == "-"
    assert formatting.loss(None) == "-"


@pytest.mark.parametrize(
    ("mbit", "text"), [(4.25, "4.2 Mbit/s"), (46, "46 Mbit/s"), (2500, "2.5 Gbit/s")]
)
def test_bandwidth_has_at_least_two_significant_digits(mbit: float, text: str) -> None:
    assert formatting.bandwidth(mbit) == text


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0.25, "0.25 ms"),
        (1.0, "1.0 ms"),
        (999.4, "999.4 ms"),
        (1000, "1.00 s"),
        (54_673, "54.67 s"),
    ],
)
def test_long_times_are_shown_in_seconds(ms: float, text: str) -> None:
    assert formatting.millis(ms) == text
