"""Charts as SVG paths, which the browser scales to the screen."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from greedw_cli import formatting
from greedw_cli.scale import HEIGHT, Scale
from greedw_cli.web.axis import Axis
from greedw_daemon.history.curves import Curve, JobCurves, Point

WIDTH: Final = 1000

BINS: Final = 120
TRAINING_FRACTION_MIN: Final = 0.3
"""Minimum fraction of a time bin that must be training time to estimate the bin's throughput."""

EVALUATION_FRACTION_MAX: Final = 0.05
"""A time bin's throughput counts as accurate if evaluation took less than this fraction of it."""

ValueFormatter = Callable[[float], str]


@dataclass(frozen=True, slots=True)
class Chart:
    """A time series. ``ticks`` are (offset from the top, label); ``newest`` is the last value."""

    title: str
    path: str
    scale: Scale
    ticks: Sequence[tuple[float, str]]
    newest: str
    alt_text: str
    unit: str = ""
    is_area: bool = False


def line_chart(
    title: str,
    curves: Sequence[Curve],
    axis: Axis,
    format_value: ValueFormatter,
    *,
    newest: float | None = None,
    is_fraction: bool = False,
) -> Chart | None:
    """Plot mean values, one line per job.

    ``newest`` overrides the displayed latest value with a more accurate one. A single point is
    drawn as a dash, because the first epoch may take hours. If ``is_fraction``, the scale is
    clamped to [0, 1] unless the values exceed that range.
    """
    lines = [line for curve in curves if (line := _plotted_points(curve))]
    values = [point.mean for line in lines for point in line]
    if not values:
        return None
    scale = Scale.of(values)
    if is_fraction and 0 <= min(values) <= max(values) <= 1:
        scale = Scale(max(scale.low, 0.0), min(scale.high, 1.0), scale.log)
    path = "".join(
        "M"
        + "L".join(
            (
                f"{10 * axis.position((p.begin_s + p.end_s) / 2) + offset:.1f} "
                f"{scale.position(p.mean):.1f}"
            )
            for p, offset in (
                [(p, 0) for p in line] if len(line) > 1 else [(line[0], -6), (line[0], 6)]
            )
        )
        for line in lines
    )
    ticks = [(scale.position(value), _strip_zeros(format_value(value))) for value in scale.ticks()]
    last = format_value(values[-1] if newest is None else newest)
    alt_text = (
        f"{title}: from {format_value(values[0])} to {last}"
        if len(values) > 1
        else f"{title}: {last}"
    )
    return Chart(title, path, scale, ticks, last, alt_text, "%" if "%" in last else "")


def throughput_chart(
    title: str, jobs: Sequence[JobCurves], axis: Axis, units_per_round: float
) -> Chart | None:
    """Plot throughput, with ``units_per_round`` work units per round. Idle periods show as 0.

    Throughput is derived from round numbers, because the metrics log has no lines for rounds that
    this node missed. Evaluation time is excluded.
    """
    positions, rates = [0.0], [0.0]
    for curves, (begin, end) in zip(jobs, axis.pieces, strict=True):
        points = curves.rounds.points
        times = [at for point in points for at in (point.begin_s, point.end_s)]
        rounds_done = [number for point in points for number in (point.begun, point.round)]
        evaluation_totals_s = [
            took for point in points for took in (point.measured_s, point.measuring_s)
        ]
        bins = math.ceil(BINS * (end - begin) / axis.length_s)
        if len(points) < 2 or end <= begin:
            continue
        edges = np.linspace(begin, end, bins + 1)
        rounds, evaluation_s = (
            np.diff(np.interp(edges, times, of)) for of in (rounds_done, evaluation_totals_s)
        )
        training_s = np.diff(edges) - evaluation_s
        is_short = training_s < TRAINING_FRACTION_MIN * np.diff(edges)
        throughput = rounds * units_per_round / np.where(is_short, 1, training_s)
        for number in np.flatnonzero(is_short):  # repeat the previous bin's value
            throughput[number] = throughput[number - 1] if number else 0.0
        undisturbed = throughput[evaluation_s < EVALUATION_FRACTION_MAX * np.diff(edges)]
        if undisturbed.size:  # estimates from a few rounds next to an evaluation are noisy
            throughput = np.minimum(throughput, undisturbed.max())
        positions += [10 * axis.position(float(at)) for at in edges[1:]]
        rates += [max(0.0, float(rate)) for rate in throughput]
    if len(rates) < 3 or not any(rates):
        return None
    scale = Scale(0, 1.15 * max(rates))
    steps = zip(positions[1:], positions, rates[1:], strict=False)
    tops = (
        f"L{left:.1f} {(y := round(scale.position(r), 1))}L{at:.1f} {y}" for at, left, r in steps
    )
    ticks = [(scale.position(value), format_number(value)) for value in _outer_ticks(scale.ticks())]
    newest = format_number(float(np.mean(rates[-4:])))
    path = f"M0 {HEIGHT}{''.join(tops)}V{HEIGHT}Z"
    return Chart(title, path, scale, ticks, newest, f"{title}: {newest} now", is_area=True)


def format_number(value: float) -> str:
    """Format a number as an integer from 100 up, and otherwise with two significant digits."""
    return f"{value:,.0f}" if value >= 100 or value == 0 else f"{value:.2g}"


def format_accuracy(value: float) -> str:
    """Format an accuracy as a percentage."""
    return formatting.percent(value)


def _outer_ticks(ticks: Sequence[float]) -> Sequence[float]:
    """Return the lowest and highest ticks. A short chart has room for only two."""
    return [ticks[0], ticks[-1]] if len(ticks) > 2 else ticks


def _strip_zeros(label: str) -> str:
    """Strip redundant zeros from a tick label: 90 %, 0.5, 1e-8."""
    number, space, unit = label.partition(" ")
    digits, power, exponent = number.partition("e")
    digits = digits.rstrip("0").rstrip(".") if "." in digits else digits
    return f"{digits}{power}{int(exponent) if power else ''}{space}{unit}"


def _plotted_points(curve: Curve) -> list[Point]:
    """Return a curve's finite points, omitting the last if its interval is under half full."""
    points = [point for point in curve.points if math.isfinite(point.mean)]
    if len(points) > 3 and points[-1].end_s - points[-1].begin_s < curve.span_s / 2:
        points.pop()
    return points
