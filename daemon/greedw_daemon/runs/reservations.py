"""Reserves disk space for a job's next kept states, before the job computes them.

A reservation is never withdrawn, because the leader learns of it with a delay. The job therefore
waits before a step, and does not lose that step's state.
"""

from collections.abc import Callable
from typing import Final

from greedw_p2p.description.spec import JobSpec
from greedw_p2p.limits import KIB, MIB

_AHEAD_BYTES: Final = 64 * MIB
_AHEAD_STATES: Final = range(2, 65)
"""Bounds on the reservations. Many small states may pass between two heartbeats."""

_SEARCHED_ROUNDS: Final = 4096
"""Number of rounds that one update searches for kept steps, which bounds its duration."""

_AHEAD_ROUNDS_MAX: Final = 2**18
_MANIFEST_BYTES: Final = 32 * KIB


class Reservations:
    """The kept states of one job for which this node has set space aside."""

    def __init__(self, spec: JobSpec, state_bytes: int, has_room: Callable[[int], bool]) -> None:
        """``has_room`` returns whether a number of bytes fits within the owner's limits."""
        self.spec: Final = spec
        self.state_bytes = state_bytes
        """An estimate, until the first state has been written."""

        self.rounds_max = spec.first_round
        """The round up to which the job may train."""

        self.rounds: set[int] = set()
        """The rounds whose states have a reservation and are not written yet."""

        self._has_room = has_room

    def extend(self, rounds_done: int, stored: int) -> bool:
        """Reserve further states, besides ``stored`` ones. Return False if one has no room."""
        ahead = min(max(_AHEAD_BYTES // self._file_bytes, _AHEAD_STATES[0]), _AHEAD_STATES[-1])
        start = self.rounds_max = max(self.rounds_max, rounds_done)
        last = min(start + _SEARCHED_ROUNDS, rounds_done + _AHEAD_ROUNDS_MAX, self.spec.rounds)
        for number in range(start + 1, last + 1):
            if self.spec.keeps_state_after(number):
                if len(self.rounds) >= ahead:
                    break
                # A script needs two states to advance. Beyond these, room for one more stays free:
                # for an earlier state that the script must fetch, or for the state at a stop.
                if not self.fits(1 if stored + len(self.rounds) < 2 else 2):
                    return False
                self.rounds.add(number)
            self.rounds_max = number
        return True

    def fits(self, states: int) -> bool:
        """Return whether some states fit in addition to the reserved ones."""
        return self._has_room((len(self.rounds) + states) * self._file_bytes)

    @property
    def _file_bytes(self) -> int:
        return self.state_bytes + _MANIFEST_BYTES
