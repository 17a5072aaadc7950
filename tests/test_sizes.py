import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.sizes import format_size, parse_size


@pytest.mark.parametrize(
    ("text", "nbytes"),
    [
        ("4", 4),
        ("4096B", 4096),
        ("6.65MB", 6_650_000),
        ("6.65 MB", 6_650_000),
        ("0.8mb", 800_000),
        ("100M", 100_000_000),
        ("100k", 100_000),
        ("4KiB", 4096),
        ("4Ki", 4096),
        ("2GiB", 2 * 2**30),
        ("1.5 MiB", 3 * 2**19),
        ("3G", 3_000_000_000),
    ],
)
def test_common_size_notations_are_parsed(text: str, nbytes: int) -> None:
    assert parse_size(text) == nbytes


@pytest.mark.parametrize("text", ["", "MB", "-4", "4 MX", "4MBit", "1e6", "0x10", "4,5MB", "4 M B"])
def test_invalid_size_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(ValueError, match=r"not a size; write 4096, 6\.65MB or 2GiB.*1000.*1024"):
        parse_size(text)


@pytest.mark.parametrize("text", ["1.5", "0.0001kB", "1.1KiB"])
def test_fractional_bytes_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="whole number of bytes"):
        parse_size(text)


@pytest.mark.parametrize(
    ("nbytes", "text"),
    [(4, "4 B"), (999, "999 B"), (4096, "4.1 kB"), (800_000, "800 kB"), (6_650_000, "6.65 MB"),
     (100_000_000, "100 MB"), (999_999, "1 MB"), (2**31, "2.15 GB")],
)  # fmt: skip
def test_sizes_are_formatted_with_three_significant_digits(nbytes: int, text: str) -> None:
    assert format_size(nbytes) == text


@given(st.integers(1, 10**14))
def test_formatted_size_is_within_half_a_percent_of_the_value(nbytes: int) -> None:
    assert abs(parse_size(format_size(nbytes)) - nbytes) <= nbytes / 199
