"""Measures what a pass costs on a worker's device, and how much work each share has.

A long text must not look like a slow machine. Each share is therefore reported with its work
relative to typical samples in the script's own batches, and the planner sees the speed for those.
The typical size starts with that of the job's first batches, and follows the recent shares.

The costs are fitted to the passes that the worker computes anyway. A cut into too small passes
times those, which corrects the costs. On a GPU, a share's last pass also waits for the download of
the gradient. Any cut has that time once, so it gets its own constant, which is not a cost.

Each worker also compares the time to read and deal its first steps with the predicted saving. If
that is a loss, it stops regrouping, and no round in which it has a share is dealt.
"""

import math
from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

from greedw_p2p.description.passes.costs import Deal, PassCosts, ShareWork

_TIMED_PASSES: Final = 256
"""A timed pass waits for the device, so later ones are not timed."""

_FITTED_PASSES_MIN: Final = 4
_SIZE_RATIO_MIN: Final = 1.4
"""Passes of more similar sizes cannot separate the fixed cost from the noise."""

_SATURATION_STEP: Final = 1.3
_PARAMETER_GAIN: Final = 0.9
"""A saturation or a download must reduce the squared error by this factor, so noise adds none."""

_FIXED_SIZES_MAX: Final = 16
"""The fixed cost of a device whose time does not depend on the size, in its largest passes."""

_JUDGED_STEPS: Final = 6
_DEALING_FRACTION_MIN: Final = 0.02
"""A smaller part of a share's time is never too much, because the deal also evens out the shares.
"""

_INITIAL_SHARES: Final = 4
_AVERAGED_SHARES: Final = 16
"""The weight of the initial typical size, and the largest weight of all earlier shares."""


class TimedPass(NamedTuple):
    """The time of a pass, and whether it was the last one of its share."""

    size: int
    time_ns: int
    is_last: bool = False


class WorkMeter:
    """A worker's costs and its current share. Without a ``typical`` size, it measures nothing."""

    def __init__(self, typical: int = 0, batch: int = 1) -> None:
        self.deal: Deal | None = None
        """The deal of the current share; None if that only times the script's own batches."""

        self.work = ShareWork()
        self._batch: Final = batch
        self._typical: float = typical
        self._shares = _INITIAL_SHARES
        self._fixed, self._saturation = typical // 2, 0
        self._times: list[TimedPass] = []
        self._next_fit = _FITTED_PASSES_MIN
        self._dealing_losses_ns: list[float] = []

    @property
    def costs(self) -> PassCosts:
        """The current estimates."""
        is_slow = not self.is_judging and median(self._dealing_losses_ns) > 0
        return PassCosts(round(self._typical), self._fixed, self._saturation, is_slow)

    @property
    def is_judging(self) -> bool:
        """Whether ``record_dealing`` needs further steps."""
        return len(self._dealing_losses_ns) < _JUDGED_STEPS

    @property
    def regroups(self) -> bool:
        """Whether the current share is regrouped, if its job allows that. A deal is binding."""
        return self.deal is not None and (bool(self.deal) or not self.costs.is_dealing_slow)

    def record_dealing(self, dealing_ns: int, passes_ns: int, saved_percent: int) -> None:
        """Record the times to prepare and to compute a share, and ``StepSizes.saved_percent``."""
        saved = max(saved_percent / max(100 - saved_percent, 1), _DEALING_FRACTION_MIN)
        self._dealing_losses_ns.append(dealing_ns - saved * passes_ns)

    def begin(self, deal: Deal | None) -> None:
        """Start a share."""
        self.deal, self.work = deal, ShareWork()

    def is_timed(self, size: int, samples: int) -> bool:
        """Return whether a pass should be timed. Samples of one size need no costs."""
        is_uneven = bool(self._times) or size != samples * self._typical
        return bool(self._typical) and is_uneven and len(self._times) < _TIMED_PASSES

    def record_time(self, size: int, time_ns: int, *, is_last: bool = False) -> None:
        """Record the time of a pass."""
        self._times.append(TimedPass(max(size, 1), max(time_ns, 1), is_last))

    def record_sizes(self, padded: int, samples: int) -> None:
        """Update the typical size with that of some samples in the script's batches."""
        if self._typical and padded:
            self._shares = min(self._shares + 1, _AVERAGED_SHARES)
            self._typical += (max(padded / samples, 1) - self._typical) / self._shares

    def record_passes(self, positions: int, sizes: Sequence[int]) -> None:
        """Add the passes that have computed a number of a step's positions to ``work``."""
        if not self._typical:
            return
        if len(self._times) >= self._next_fit:
            self._next_fit = len(self._times) + len(self._times) // 8 + 1
            self._fixed, self._saturation = fit(self._times) or (self._fixed, self._saturation)
        costs = self.costs
        done = sum(map(costs.of_pass, sizes))
        self.work = self.work.plus(ShareWork(done, costs.of_typical(positions, self._batch), costs))


class _Line(NamedTuple):
    """A fit's intercept divided by its slope, its squared error, and the last passes' constant."""

    fixed: float
    error: float
    download_ns: float = 0


def fit(times: Sequence[TimedPass]) -> tuple[int, int] | None:
    """Return the fixed cost and the saturation; None if the sizes are too similar."""
    smallest, largest = min(times).size, max(times).size
    if largest < _SIZE_RATIO_MIN * smallest:
        return None
    line = _best_line(times, 0)
    best, error = (line.fixed, 0), _PARAMETER_GAIN * line.error
    saturation = float(smallest)
    while (saturation := saturation * _SATURATION_STEP) * _SIZE_RATIO_MIN <= largest:
        if (line := _best_line(times, saturation)).error < error:
            best, error = (line.fixed, round(saturation)), line.error
    return round(min(best[0], _FIXED_SIZES_MAX * largest)), best[1]


def _best_line(times: Sequence[TimedPass], saturation: float) -> _Line:
    plain = _fit_line(times, saturation, has_download=False)
    for is_last in (False, True):
        if sum(one.is_last == is_last for one in times) < _FITTED_PASSES_MIN:
            return plain
    line = _fit_line(times, saturation, has_download=True)
    return line if line.download_ns > 0 and line.error < _PARAMETER_GAIN * plain.error else plain


def _fit_line(times: Sequence[TimedPass], saturation: float, *, has_download: bool) -> _Line:
    """Fit by least squares. Errors are relative, which limits the weight of a delayed pass."""
    last = [(has_download and one.is_last) / one.time_ns for one in times]
    columns = (
        [1 / one.time_ns for one in times],
        [max(one.size, saturation) / one.time_ns for one in times],
        [1.0] * len(times),
    )
    # The line is fitted to the part of each column that the constant for last passes leaves.
    parts = [_dot(one, last) / (_dot(last, last) or 1) for one in columns]
    u, v, y = (
        [value - part * mark for value, mark in zip(column, last, strict=True)]
        for column, part in zip(columns, parts, strict=True)
    )
    uu, uv, vv, uy, vy = _dot(u, u), _dot(u, v), _dot(v, v), _dot(u, y), _dot(v, y)
    determinant = uu * vv - uv * uv
    if determinant <= 0:  # the last passes have one size, and the others another
        return _Line(math.inf, math.inf)
    intercept, slope = (uy * vv - vy * uv) / determinant, (vy * uu - uy * uv) / determinant
    if intercept < 0:
        intercept, slope = 0, vy / vv
    elif slope <= 0:
        intercept, slope = uy / uu, 0
    error = _dot(y, y) - intercept * uy - slope * vy
    download_ns = parts[2] - intercept * parts[0] - slope * parts[1]
    return _Line(intercept / slope if slope else math.inf, error, download_ns)


def _dot(one: Sequence[float], other: Sequence[float]) -> float:
    return sum(a * b for a, b in zip(one, other, strict=True))
