"""The largest pass that fits into a device's memory, found by trial.

Samples differ in size, so one long sample must not keep the passes small for the rest of the job.
A halved limit is doubled again after an interval. A failed trial costs at most one share, and
doubles the interval.
"""

from typing import Final

GROWTH_ROUNDS_MIN: Final = 8
GROWTH_ROUNDS_MAX: Final = 256


class PassLimit:
    """The most samples in one pass."""

    def __init__(self, samples_max: int) -> None:
        self.samples = samples_max
        self._samples_max: Final = samples_max
        self._samples_before_round = samples_max
        self._round_number = -1
        self._stable_rounds = 0
        self._interval = GROWTH_ROUNDS_MIN
        self._is_on_trial = False

    def begin_round(self, round_number: int) -> None:
        """Count a round, unless it is the current one, and double the limit if that is due."""
        if round_number == self._round_number:
            return
        self._round_number = round_number
        self._stable_rounds += 1
        if self._stable_rounds > self._interval:
            self._stable_rounds = 1
            self._is_on_trial = self.samples < self._samples_max
            self.samples = min(2 * self.samples, self._samples_max)
        self._samples_before_round = self.samples

    def halve(self, failed_samples: int) -> None:
        """Lower the limit to half of a pass that has not fit."""
        if self._is_on_trial:
            self._interval = min(2 * self._interval, GROWTH_ROUNDS_MAX)
        self._is_on_trial = False
        self._stable_rounds = 0
        self.samples = -(-failed_samples // 2)

    def restore(self) -> None:
        """Undo this round's halvings, because even the smallest pass has not fit."""
        self.samples = self._samples_before_round
