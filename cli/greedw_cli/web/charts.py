"""Curves as lines of SVG. The browser stretches them to whatever screen there is."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from greedw_cli import figures
from greedw_cli.scale import HIGH, Scale
from greedw_cli.web.axis import Axis
from greedw_daemon.jobs.curves import Curve, JobCurves, Point

WIDE: Final = 1000

BINS: Final = 120
TRAINED_PART: Final = 0.3
"""A column in which less of the time was trained than that says nothing of the speed."""

UNDISTURBED_PART: Final = 0.05
"""One in which evaluations took less than that tells it well."""

Words = Callable[[float], str]


@dataclass(frozen=True, slots=True)
class Chart:
    """A line over time; ``ticks`` are (how far from above, label), ``told`` is for the ear."""

    title: str
    path: str
    scale: Scale
    ticks: Sequence[tuple[float, str]]
    newest: str
    told: str
    unit: str = ""
    is_area: bool = False


def line_chart(
    title: str,
    curves: Sequence[Curve],
    axis: Axis,
    words: Words,
    *,
    newest: float | None = None,
    is_fraction: bool = False,
) -> Chart | None:
    """Draw means, of each job a line. ``newest`` is what is known better than from the curves.

    The first epoch may take hours, so a single value shows too: as a dash. The scale of a chart
    that ``is_fraction`` stays between 0 and 1, as long as its values do.
    """
    lines = [line for curve in curves if (line := _finite(curve))]
    values = [point.mean for line in lines for point in line]
    if not values:
        return None
    scale = Scale.of(values)
    if is_fraction and 0 <= min(values) <= max(values) <= 1:
        scale = Scale(max(scale.low, 0.0), min(scale.high, 1.0), scale.log)
    path = "".join(
        "M"
        + "L".join(
            f"{10 * axis.place((p.begin_s + p.end_s) / 2) + aside:.1f} {scale.place(p.mean):.1f}"
            for p, aside in (
                [(p, 0) for p in line] if len(line) > 1 else [(line[0], -6), (line[0], 6)]
            )
        )
        for line in lines
    )
    ticks = [(scale.place(value), _short(words(value))) for value in scale.ticks()]
    last = words(values[-1] if newest is None else newest)
    told = f"{title}: from {words(values[0])} to {last}" if len(values) > 1 else f"{title}: {last}"
    return Chart(title, path, scale, ticks, last, told, "%" if "%" in last else "")


def speed_chart(title: str, jobs: Sequence[JobCurves], axis: Axis, unit: float) -> Chart | None:
    """Draw what was done per second, ``unit`` for each round; where nothing was, it is 0.

    By the numbers of the rounds, because those that this node was not there for have no line. The
    time of evaluations does not count.
    """
    places, rates = [0.0], [0.0]
    for curves, (begin, end) in zip(jobs, axis.pieces, strict=True):
        points = curves.rounds.points
        times = [at for point in points for at in (point.begin_s, point.end_s)]
        done = [number for point in points for number in (point.begun, point.round)]
        measured = [took for point in points for took in (point.measured_s, point.measuring_s)]
        bins = math.ceil(BINS * (end - begin) / axis.length_s)
        if len(points) < 2 or end <= begin:
            continue
        edges = np.linspace(begin, end, bins + 1)
        rounds, measuring = (np.diff(np.interp(edges, times, of)) for of in (done, measured))
        trained = np.diff(edges) - measuring
        is_short = trained < TRAINED_PART * np.diff(edges)
        found = rounds * unit / np.where(is_short, 1, trained)
        for number in np.flatnonzero(is_short):  # as fast as before
            found[number] = found[number - 1] if number else 0.0
        undisturbed = found[measuring < UNDISTURBED_PART * np.diff(edges)]
        if undisturbed.size:  # a few rounds beside an evaluation tell a speed badly
            found = np.minimum(found, undisturbed.max())
        places += [10 * axis.place(float(at)) for at in edges[1:]]
        rates += [max(0.0, float(rate)) for rate in found]
    if len(rates) < 3 or not any(rates):
        return None
    scale = Scale(0, 1.15 * max(rates))
    steps = zip(places[1:], places, rates[1:], strict=False)
    tops = (f"L{left:.1f} {(y := round(scale.place(r), 1))}L{at:.1f} {y}" for at, left, r in steps)
    ticks = [(scale.place(value), amount(value)) for value in _few(scale.ticks())]
    newest = amount(float(np.mean(rates[-4:])))
    path = f"M0 {HIGH}{''.join(tops)}V{HIGH}Z"
    return Chart(title, path, scale, ticks, newest, f"{title}: {newest} now", is_area=True)


def amount(value: float) -> str:
    """Return a figure of any size, with three digits or all before the point."""
    return f"{value:,.0f}" if value >= 100 or value == 0 else f"{value:.2g}"


def accuracy(value: float) -> str:
    """Return an accuracy as people know it."""
    return figures.percent(value)


def _few(ticks: Sequence[float]) -> Sequence[float]:
    """Return the lowest and the highest: a low chart has room for two."""
    return [ticks[0], ticks[-1]] if len(ticks) > 2 else ticks


def _short(label: str) -> str:
    """Return a tick's label without digits that are all 0: 90 %, 0.5, 1e-8."""
    number, space, unit = label.partition(" ")
    digits, power, exponent = number.partition("e")
    digits = digits.rstrip("0").rstrip(".") if "." in digits else digits
    return f"{digits}{power}{int(exponent) if power else ''}{space}{unit}"


def _finite(curve: Curve) -> list[Point]:
    """Return the points of a line, without a newest one that is the mean of few, and jumps."""
    points = [point for point in curve.points if math.isfinite(point.mean)]
    if len(points) > 3 and points[-1].end_s - points[-1].begin_s < curve.span_s / 2:
        points.pop()
    return points
