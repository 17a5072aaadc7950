"""A simulated job's memory on one host: regions of integers that can be overwritten.

Like the real shared memory, it outlives the worker process. A region holds garbage while it is
being written, so reading it too early or overwriting a region that is still needed produces wrong
sums.
"""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from greedw_p2p.ids import StateDigest
from greedw_p2p.testing.arithmetic import SIM_VALUES, with_corruption_bit
from greedw_p2p.testing.share import SimShare


class SimState(NamedTuple):
    """One copy of the state. A flipped bit changes its digest but does not affect any sum."""

    value: StateDigest
    is_corrupted: bool = False

    @classmethod
    def of(cls, digest: StateDigest) -> "SimState":
        """Return the state copy that has the given digest."""
        value = with_corruption_bit(digest, is_corrupted=False)
        return cls(value, is_corrupted=value != digest)

    @property
    def digest(self) -> StateDigest:
        """The digest of this copy's bytes."""
        return with_corruption_bit(self.value, is_corrupted=self.is_corrupted)


HALF_WRITTEN: Final = SimState(StateDigest(b"half a state ..."))


def garbage() -> list[int]:
    """Return the content of a vector that is being written."""
    return [-1] * SIM_VALUES


@dataclass(slots=True)
class SimMemory:
    """One job's numbered regions, and its current share, which work stealing may change."""

    states: list[SimState]
    results: list[list[int]]
    sums: list[list[int]] = field(default_factory=lambda: [garbage(), garbage()])
    share: SimShare | None = None
    corrupts_next_state: bool = False
    """Whether the next computed state gets a flipped bit."""

    divergences: int = 0
    """Number of times that this replica has diverged from the others."""

    @classmethod
    def of(cls, state: StateDigest, results: int) -> "SimMemory":
        """Return a memory whose first state copy holds the given state."""
        regions = [garbage() for _ in range(results)]
        return cls([SimState.of(state), HALF_WRITTEN], regions)

    def record_divergence(self, current: int) -> None:
        """Record that the state computed from the copy ``current`` diverges from the others."""
        self.corrupts_next_state = False
        self.divergences += not self.states[current].is_corrupted
