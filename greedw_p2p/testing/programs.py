"""Injected failures of a simulated job's program on one host.

A simulated worker handles them as a real one does (``greedw_p2p.jobs.programs.program``). A round
in which a sample raises has non-finite gradients, and ``PASSED_OVER_MAX`` such rounds in a row end
the process permanently. A process that crashes or hangs is restarted a limited number of times.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final

from greedw_p2p.jobs.spec import PASSED_OVER_MAX
from greedw_p2p.reduction.parts import Tally, UnitRun

ANY_NUMBER: Final = 1 << 30
"""Effectively unlimited worker restarts. Most runs inject permanent worker failures explicitly."""

RAISED: Final = "loss() in sim.py failed: ValueError: bad sample"
"""Error that a share reports if one of its samples raised an exception."""


class Wrong(StrEnum):
    """A way in which a program fails instead of computing."""

    RAISES = "raises"
    CRASHES = "crashes"
    HANGS = "hangs"


class SimProgram:
    """The user's program on one host. It works correctly unless a fault is injected."""

    def __init__(self) -> None:
        self.wrong: Wrong | None = None
        """The failure that every sample causes on this host, if any."""

        self.bad: range = range(0)
        """Positions in each epoch whose samples raise an exception."""

        self.faulty_rounds: set[int] = set()
        """Rounds in which a sample raised during this host's latest share of the round."""

        self.amend: Callable[[int | None, Tally], Tally] = lambda _round, tally: tally
        """Hook that changes the metrics of a round's share, or of held-out samples if the round is
        None."""

        self.fault = ""
        """The error of the latest share, or an empty string."""

        self.revivals_max = ANY_NUMBER
        """Maximum number of worker restarts."""

    def does(self, run: UnitRun) -> Wrong | None:
        """Return the failure that a range of samples causes, or None."""
        if self.wrong is None and self.bad:
            meets = run.start < self.bad.stop and self.bad.start < run.start + run.units
            return Wrong.RAISES if meets else None
        return self.wrong

    def reported(self, round_number: int | None, tally: Tally) -> Tally:
        """Return the metrics that the worker reports for a share, and record their error."""
        tally = self.amend(round_number, tally)
        self.fault = tally.fault
        return tally

    def mend(self) -> None:
        """Clear the injected failures."""
        self.wrong, self.bad = None, range(0)


class FaultsInRow:
    """Counts the consecutive rounds in which a sample raised in one worker process."""

    def __init__(self) -> None:
        self._newest, self._count = -1, 0

    def reach_limit(self, round_number: int) -> bool:
        """Record a failed round, and return whether the limit has been reached."""
        if round_number != self._newest:
            self._count = self._count + 1 if round_number == self._newest + 1 else 1
        self._newest = round_number
        return self._count >= PASSED_OVER_MAX
