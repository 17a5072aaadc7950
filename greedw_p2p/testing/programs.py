"""What is wrong with the program of a simulated job, at one host.

A simulated worker treats it as a real one does (``greedw_p2p.jobs.programs.program``): a round in
which a sample raises has gradients that are not finite, and the last of a few in a row ends the
process for good. One that crashes or hangs is started again, a few times.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final

from greedw_p2p.jobs.spec import PASSED_OVER_MAX
from greedw_p2p.reduction.parts import Tally, UnitRun

ANY_NUMBER: Final = 1 << 30
"""Of workers in the place of lost ones: most runs say themselves which ones are lost for good."""

RAISED: Final = "loss() in sim.py failed: ValueError: bad sample"
"""The cause that a share reports in which a sample has raised."""


class Wrong(StrEnum):
    """What a program does in the place of computing."""

    RAISES = "raises"
    CRASHES = "crashes"
    HANGS = "hangs"


class SimProgram:
    """A host's program. It is in order unless a fault says otherwise."""

    def __init__(self) -> None:
        self.wrong: Wrong | None = None
        """What it does with any samples here."""

        self.bad: range = range(0)
        """Places in each epoch whose samples raise."""

        self.faulty_rounds: set[int] = set()
        """Those in whose newest share here a sample has raised."""

        self.amend: Callable[[int | None, Tally], Tally] = lambda _round, tally: tally
        """Changes the figures of a round's share, or of held-out samples if the round is None."""

        self.fault = ""
        """That of its newest share."""

        self.revivals_max = ANY_NUMBER
        """How often it may be started again."""

    def does(self, run: UnitRun) -> Wrong | None:
        """Return what goes wrong with some samples, None if nothing does."""
        if self.wrong is None and self.bad:
            meets = run.start < self.bad.stop and self.bad.start < run.start + run.units
            return Wrong.RAISES if meets else None
        return self.wrong

    def reported(self, round_number: int | None, tally: Tally) -> Tally:
        """Return the figures that the worker reports for a share, and keep their fault."""
        tally = self.amend(round_number, tally)
        self.fault = tally.fault
        return tally

    def mend(self) -> None:
        """Put it in order."""
        self.wrong, self.bad = None, range(0)


class FaultsInRow:
    """Counts the rounds in a row in which one process had a sample that raises."""

    def __init__(self) -> None:
        self._newest, self._count = -1, 0

    def reach_limit(self, round_number: int) -> bool:
        """Count a round; tell whether it is one too many."""
        if round_number != self._newest:
            self._count = self._count + 1 if round_number == self._newest + 1 else 1
        self._newest = round_number
        return self._count >= PASSED_OVER_MAX
