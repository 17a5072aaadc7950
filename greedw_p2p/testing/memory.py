"""A simulated job's shared memory on one host: a partial sum and results, as lists of integers.

Like the real shared memory, it outlives the worker process. A region holds garbage while it is
being written, so reading it too early or overwriting a region that is still needed produces wrong
sums.
"""

from dataclasses import dataclass, field

from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.testing.arithmetic import SIM_VALUES
from greedw_p2p.testing.share import SimShare


def garbage() -> list[int]:
    """Return the content of a vector that is being written."""
    return [-1] * SIM_VALUES


@dataclass(slots=True)
class SimMemory:
    """One job's numbered regions, and its current share, which work stealing may change."""

    results: list[list[int]]
    own_sum: list[int] = field(default_factory=garbage)
    share: SimShare | None = None
    parameters: dict[EntryId, StateDigest] = field(default_factory=dict[EntryId, StateDigest])
    """The reference parameters that the host has fetched, and attaches to their entry's ``Apply``.
    """

    corrupts_next_state: bool = False
    """Whether the next computed state gets a flipped bit."""

    divergences: int = 0
    """Number of times that this replica has diverged from the others."""

    @classmethod
    def of(cls, results: int) -> "SimMemory":
        """Return a memory with the given number of result regions."""
        return cls([garbage() for _ in range(results)])
