"""Measures the time per step of a script that computes its own steps.

Padded steps differ in size, and a script may compute only a few. Their times are therefore
converted to one size, along a line that is fitted to them.
"""

from collections import deque
from collections.abc import Callable, Sequence
from statistics import fmean, linear_regression, median
from typing import Final, NamedTuple

_WINDOW_STEPS: Final = 256
_OUTLIER_FACTOR: Final = 3
"""A step that takes this many times the median has included other work, such as an evaluation."""

_STEPS_MIN: Final = 4
_ENOUGH_S: Final = 2.0
_FIRST_ENOUGH_S: Final = 10.0
"""Fewer steps count as a measurement if they have taken this long, without and with the first."""

_WAIT_TOLERANCE: Final = 0.02
"""Steps count as equally delayed if their waits differ by this fraction of a step."""

_EXTREME_STEPS: Final = 4
"""The typical size omits this many of the largest and of the smallest steps, or a third each."""

_FITTED_RATIO_MIN: Final = 1.1
"""A line through more similar sizes would follow the noise, so the time counts as proportional."""


class _Step(NamedTuple):
    time_s: float
    wait_s: float
    size: float


class StepTimer:
    """A step includes the loading of its batches and its logging, but no work at a kept step."""

    def __init__(self, now_s: Callable[[], float], waited_s: Callable[[], float]) -> None:
        """``now_s`` is a clock that stands still during greedw's own work.

        ``waited_s`` returns the total wait for a core that this clock includes.
        """
        self._now_s, self._waited_s, self._waited_before_s = now_s, waited_s, 0.0
        self._began_s: float | None = None
        self._first_s = 0.0
        """The first step, which also allocates memory and compiles kernels."""

        self._size = 0
        self._steps: Final = deque[_Step](maxlen=_WINDOW_STEPS)
        self._unshared_steps: Final = deque[_Step](maxlen=_WINDOW_STEPS)
        """The newest steps: all of them, and those without a loading worker."""

        self._earlier_delay_s, self._later_steps = 0.0, list[_Step]()
        """The delay is summed by windows, because the time per step may change."""

    def begin(self) -> None:
        """Note a step's first batch."""
        if self._began_s is None:
            self._began_s, self._waited_before_s = self._now_s(), self._waited_s()

    def add_size(self, size: int) -> None:
        """Note the size of one of the step's batches."""
        self._size += size

    def end(self, *, is_kept: bool, is_shared: bool = False) -> None:
        """Note the end of a step, which ``is_shared`` if a worker was loading on this machine."""
        now_s, waited_s = self._now_s(), self._waited_s()
        if self._began_s is not None and self._first_s:
            step = _Step(now_s - self._began_s, waited_s - self._waited_before_s, self._size or 1)
            self._steps.append(step)
            if not is_shared:
                self._unshared_steps.append(step)
            self._later_steps.append(step)
            if len(self._later_steps) == _WINDOW_STEPS:
                self._earlier_delay_s, self._later_steps = self.delay_s, []
        elif self._began_s is not None and not is_shared:
            self._first_s = now_s - self._began_s
        self._began_s, self._waited_before_s = None if is_kept else now_s, waited_s
        self._size = 0

    def interrupt(self) -> None:
        """Leave the current step out."""
        self._began_s = None
        self._size = 0

    @property
    def step_s(self) -> float:
        """The mean time of the newest steps at their typical size; 0 before the first one."""
        sizes = sorted(step.size for step in self._steps)
        omitted = min(len(sizes) // 3, _EXTREME_STEPS)
        return self.time_s(fmean(sizes[omitted : len(sizes) - omitted] or [1]))

    def time_s(self, size: float) -> float:
        """Return the mean time of steps with this mean size."""
        if not self._unshared_steps:
            return self._first_s
        cost = _fitted_cost(self._steps)
        windows = (_at_size(steps, size, cost) for steps in (self._unshared_steps, self._steps))
        # A worker on the same device can only lengthen steps, so the shorter mean counts.
        return min(_mean_and_delay_s(steps)[0] for steps in windows)

    @property
    def has_unequal_steps(self) -> bool:
        """Whether the newest steps differ in size."""
        return len({step.size for step in self._steps}) > 1

    @property
    def is_measured(self) -> bool:
        """Whether ``step_s`` is reliable."""
        steps = self._unshared_steps
        enough_s = min(_ENOUGH_S, _FIRST_ENOUGH_S - self._first_s)
        return len(steps) >= _STEPS_MIN or sum(step.time_s for step in steps) >= enough_s

    @property
    def delay_s(self) -> float:
        """The time that all steps have lost to waits for a core."""
        if not (steps := self._later_steps):
            return self._earlier_delay_s
        equal_steps = _at_size(steps, fmean(step.size for step in steps), _fitted_cost(steps))
        return self._earlier_delay_s + _mean_and_delay_s(equal_steps)[1]


def _fitted_cost(steps: Sequence[_Step]) -> Callable[[float], float]:
    """Return a function of a step's size that is proportional to its time."""
    limit_s = _OUTLIER_FACTOR * median(step.time_s for step in steps)
    rate_limit = _OUTLIER_FACTOR * median(step.time_s / step.size for step in steps)
    usual = [step for step in steps if step.time_s <= max(limit_s, rate_limit * step.size)]
    times_s, _, sizes = zip(*usual or steps, strict=True)
    mean_s, mean_size = fmean(times_s), fmean(sizes)
    variable = 1.0
    if mean_s > 0 and max(sizes) >= _FITTED_RATIO_MIN * min(sizes):
        variable = min(max(linear_regression(sizes, times_s).slope * mean_size / mean_s, 0.0), 1.0)
    return lambda size: 1 - variable + variable * size / mean_size


def _at_size(
    steps: Sequence[_Step], size: float, cost: Callable[[float], float]
) -> list[tuple[float, float]]:
    """Return the times and the waits that steps would have had with another size."""
    factors = ((step, cost(size) / cost(step.size)) for step in steps)
    return [(step.time_s * factor, step.wait_s * factor) for step, factor in factors]


def _mean_and_delay_s(steps: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the mean step without the delays from other processes, and the sum of those delays.

    A wait for a core delays a step only if the device runs out of work. The waits are therefore
    subtracted only down to the mean of the least delayed steps. These are chosen by their relative
    wait, because short steps also have short waits.
    """
    limit_s = _OUTLIER_FACTOR * median(step_s for step_s, _ in steps)
    steps = [step for step in steps if step[0] <= limit_s] or steps
    fractions = [wait_s / step_s if step_s > 0 else 0.0 for step_s, wait_s in steps]
    limit = max(sorted(fractions)[: max(len(steps) // 8, _STEPS_MIN)]) + _WAIT_TOLERANCE
    usual_s = fmean(step[0] for step, one in zip(steps, fractions, strict=True) if one <= limit)
    mean_s, wait_s = map(fmean, zip(*steps, strict=True))
    delay_s = max(min(wait_s, mean_s - usual_s), 0.0)
    return mean_s - delay_s, len(steps) * delay_s
