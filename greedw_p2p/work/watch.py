"""Tells a worker that takes long from one that stands still, and that from one that hangs.

Others wait for one that takes long; without one that stands still they go on. One that hangs is
ended.

Time is counted in the daemon's own ticks, each for a second at most: while the daemon stood still,
so did its worker, and it must not be blamed for that.
"""

from collections import deque
from typing import Final

ALLOWANCE_US_MIN: Final = 30_000_000
"""Kernels may compile, and a host may swap."""

ALLOWANCE_FACTOR: Final = 8
"""Times what the same work usually takes: a busy host slows down."""

PATIENCE_US_MIN: Final = 2_000_000
"""After this in silence, or the same times of the usual, others need not wait: as long as the
failure detector gives a machine."""

FIRST_ALLOWANCE_US: Final = 600_000_000
"""For computations before the first that ended: nobody knows how long they take."""

TICK_US_MAX: Final = 1_000_000
USUAL_WEIGHT: Final = 0.3


class WorkerWatch:
    """Counts how long a worker has been silent while something is asked of it."""

    def __init__(self) -> None:
        self.progress = 0
        """Grows with each sign of life, and with each tick until it stands still."""

        self.silent_us = 0
        """How long it has been silent while something was asked of it."""

        self._longest_us = 0
        self._in_steps = False
        """Its longest silence since its last answer; and whether it says now how it gets on."""

        self._asked: deque[int] = deque()
        self._unit_us = 0.0
        self._timed_units = self._timed_us = 0
        self._newest_units = self._unasked_units = 0
        self._is_new = True
        """Whether this very worker has computed nothing yet."""

    @property
    def allowance_us(self) -> int:
        """How long the worker may be silent over what it is doing before it is ended."""
        is_first = self._is_new and bool(self._asked and self._asked[0]) and not self._in_steps
        return self._limit_us(FIRST_ALLOWANCE_US if is_first else ALLOWANCE_US_MIN)

    @property
    def stands_still(self) -> bool:
        """Tell whether it is silent for longer than it usually is over what it is doing."""
        return bool(self._asked) and self.silent_us > self._limit_us(PATIENCE_US_MIN)

    def timed(self, units: int, round_us: int) -> None:
        """Note what a round took when the job was loaded: it counts until one has been answered.

        Who follows a node that trains alone may never answer one, and that node late.
        """
        self._timed_units, self._timed_us = units, round_us

    def asked(self, units: int) -> None:
        """Note a request that is to be answered: so many samples, or 0.

        That stands for what takes no longer than the newest samples did, such as applying a result:
        it goes through the whole model as well.
        """
        if not self._asked:
            self.silent_us = 0
        self._asked.append(units)

    def answered(self, compute_us: int = 0) -> None:
        """Note the answer to the oldest request, and how long its samples took, if it tells."""
        self._longest_us, self._in_steps = 0, False
        units = self._asked.popleft()
        if units and compute_us:
            unit_us = compute_us / units
            usual = self._unit_us or unit_us
            self._unit_us = usual + USUAL_WEIGHT * (unit_us - usual)
            self._newest_units = units
            self._is_new = False

    def forget(self) -> None:
        """Begin with another worker. It may take long at first, but others wait no longer for it.

        Else a program that hangs each time would hold all of them up for as long as that.
        """
        self.silent_us = self._longest_us = self._unasked_units = 0
        self._in_steps = False
        self._asked.clear()
        self._is_new = True

    def heard(self, *, in_steps: bool = False, unasked_units: int = 0) -> None:
        """Note a sign of life; ``in_steps`` if others follow until the answer comes.

        Before the next one it computes ``unasked_units`` samples, whatever it is asked meanwhile.
        """
        self._unasked_units = unasked_units
        self._longest_us = max(self._longest_us, self.silent_us)
        self._in_steps |= in_steps
        self.silent_us = 0
        self.progress += 1

    def tick(self, elapsed_us: int) -> bool:
        """Let time pass; tell whether the worker hangs."""
        if not self._asked:
            return False
        self.silent_us += min(elapsed_us, TICK_US_MAX)
        if not self.stands_still:
            self.progress += 1
        return self.silent_us > self.allowance_us

    def _limit_us(self, least_us: int) -> int:
        if self._in_steps:  # whatever all of it takes
            return max(least_us, ALLOWANCE_FACTOR * (self._longest_us + TICK_US_MAX))
        units = (self._asked[0] if self._asked else 0) or self._newest_units
        units += self._unasked_units
        if self._timed_us and not self._unit_us:
            usual_us = self._timed_us * max(units, self._timed_units) // self._timed_units
            return max(least_us, ALLOWANCE_US_MIN, ALLOWANCE_FACTOR * usual_us)
        if units and not self._unit_us:
            return FIRST_ALLOWANCE_US
        return max(least_us, int(ALLOWANCE_FACTOR * units * self._unit_us))
