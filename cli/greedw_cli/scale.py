"""Linear and logarithmic value axes for charts."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

HEIGHT: Final = 100
"""Height of a chart in chart units."""

TICKS_MAX: Final = 3
LOG_RATIO_MIN: Final = 4.0
"""Minimum ratio of highest to lowest value for a logarithmic axis. On a linear axis the tail of
such a loss curve would be a flat line."""


@dataclass(frozen=True, slots=True)
class Scale:
    """The value range of an axis, which is logarithmic if ``log``."""

    low: float
    high: float
    log: bool = False

    @classmethod
    def of(cls, values: Iterable[float]) -> "Scale":
        """Return a scale that covers the values with a margin above and below."""
        low, high = min(values := list(values)), max(values)
        if low > 0 and high / low >= LOG_RATIO_MIN:
            return cls(0.9 * low, 1.1 * high, log=True)
        margin = 0.1 * (high - low) or 0.05 * abs(high) or 1.0
        return cls(low - margin, high + margin)

    def position(self, value: float) -> float:
        """Return a value's distance from the top edge, in chart units."""
        if self.log:
            return HEIGHT * math.log(self.high / value) / math.log(self.high / self.low)
        return HEIGHT * (self.high - value) / (self.high - self.low)

    def ticks(self) -> list[float]:
        """Return tick values from the 1-2-5 series; on a linear axis, multiples of such a value."""
        first = math.floor(math.log10(self.low if self.log else self.high - self.low)) - 1
        series = [digit * 10.0**power for power in range(first, first + 24) for digit in (1, 2, 5)]
        if self.log:
            inside = [value for value in series if self.low < value < self.high]
            tens = [value for value in inside if math.log10(value).is_integer()]
            chosen = tens if len(tens) > 1 else inside
            return chosen[:: math.ceil(len(chosen) / TICKS_MAX) or 1]
        step = next(value for value in series if (self.high - self.low) / value <= TICKS_MAX + 0.5)
        return [
            n * step for n in range(math.ceil(self.low / step), math.floor(self.high / step) + 1)
        ]
