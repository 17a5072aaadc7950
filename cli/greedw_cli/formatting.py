"""Consistent formatting of numbers, with units and thousands separators."""

from collections.abc import Sequence

from greedw_daemon.system.durations import format_duration


def duration(seconds: float) -> str:
    """Return ``h:mm:ss``, rounded up so that a running job never shows "0:00:00 left"."""
    whole = max(0, int(-(-seconds // 1)))
    minutes, rest = divmod(whole, 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}"


def ago(milliseconds: int) -> str:
    """Format an elapsed time as in ``5 min ago``."""
    return f"{age(milliseconds)} ago"


def age(milliseconds: int) -> str:
    """Format an age. A short one has tenths of a second."""
    seconds = milliseconds / 1000
    return f"{seconds:.1f} s" if seconds < 10 else format_duration(seconds)


def bandwidth(mbit: float | None) -> str:
    """Format a bandwidth, or return "unknown"."""
    if mbit is None:
        return "unknown"
    if mbit >= 1000:
        return f"{mbit / 1000:.1f} Gbit/s"
    return f"{mbit:.0f} Mbit/s" if mbit >= 10 else f"{mbit:.1f} Mbit/s"


def millis(value: float | None) -> str:
    """Format a time in milliseconds (in seconds from 1 s up), or return "unknown"."""
    if value is None:
        return "unknown"
    if value >= 1000:
        return f"{value / 1000:.2f} s"
    return f"{value:.2f} ms" if value < 1 else f"{value:.1f} ms"


def percent(fraction: float | None, digits: int = 1) -> str:
    """Format a fraction as a percentage, or return a dash for None."""
    return "-" if fraction is None else f"{100 * fraction:.{digits}f} %"


def loss(value: float | None) -> str:
    """Format a loss with three significant digits, or return a dash for None."""
    return "-" if value is None else f"{value:#.3g}"


def metric(value: float | None) -> str:
    """Format a program's metric with at least four significant digits, or a dash for None."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e9 else f"{value:.4g}"


def listing(names: Sequence[str]) -> str:
    """Return ``a``, ``a and b``, ``a, b and c``."""
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)


def plural(count: int, noun: str) -> str:
    """Return ``3 rounds``, ``1 round``, ``2 entries``."""
    if count == 1:
        return f"{count:,} {noun}"
    return f"{count:,} {noun[:-1]}ies" if noun.endswith("ry") else f"{count:,} {noun}s"
