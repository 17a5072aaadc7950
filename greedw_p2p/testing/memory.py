"""The memory that a simulated job has at a host: regions with numbers, which can be overwritten.

It outlives the worker's process, as the real one does. What is being written holds nonsense, so
whoever reads it too soon, or writes over what is still needed, gets sums that are wrong.
"""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from greedw_p2p.ids import StateDigest
from greedw_p2p.testing.numbers import SIM_VALUES, told
from greedw_p2p.testing.share import SimShare


class SimState(NamedTuple):
    """One copy of the state; a bit that flipped is in a place that no sum depends on."""

    value: StateDigest
    is_spoiled: bool = False

    @classmethod
    def of(cls, digest: StateDigest) -> "SimState":
        """Return the one whose bytes come to a digest."""
        value = told(digest, is_spoiled=False)
        return cls(value, is_spoiled=value != digest)

    @property
    def digest(self) -> StateDigest:
        """What its bytes come to."""
        return told(self.value, is_spoiled=self.is_spoiled)


HALF_WRITTEN: Final = SimState(StateDigest(b"half a state ..."))


def nonsense() -> list[int]:
    """Return a vector that is being written."""
    return [-1] * SIM_VALUES


@dataclass(slots=True)
class SimMemory:
    """The regions of one job, by number, and the share that may change while it is computed."""

    states: list[SimState]
    results: list[list[int]]
    sums: list[list[int]] = field(default_factory=lambda: [nonsense(), nonsense()])
    share: SimShare | None = None
    goes_wrong: bool = False
    """The next state is to have a flipped bit."""

    differences: int = 0
    """How often a state became another one than that of the others."""

    @classmethod
    def of(cls, state: StateDigest, results: int) -> "SimMemory":
        """Return one whose first copy holds a state."""
        regions = [nonsense() for _ in range(results)]
        return cls([SimState.of(state), HALF_WRITTEN], regions)

    def note_difference(self, current: int) -> None:
        """Take note that the state after the copy ``current`` is not that of the others."""
        self.goes_wrong = False
        self.differences += not self.states[current].is_spoiled
