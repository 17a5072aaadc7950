"""Reserves disk space for a job's final checkpoint and next kept states, before they are computed.

The job therefore waits before a step and does not lose that step's state, and it can always be
stopped. The leader learns of a reservation with a delay, so one is withdrawn only if the states are
larger than estimated or a snapshot has taken its space.
"""

from typing import Final

from greedw_daemon.store.reserved_space import ReservedSpace
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.limits import KIB, MIB

_AHEAD_BYTES: Final = 64 * MIB
_AHEAD_STATES: Final = range(2, 65)
"""Bounds on the reservations. Many small states may pass between two heartbeats."""

_SEARCHED_ROUNDS: Final = 4096
"""Number of rounds that one update searches for kept steps, which bounds its duration."""

_AHEAD_ROUNDS_MAX: Final = 2**18
_SMALL_FILES_BYTES_MAX: Final = 64 * MIB
_HEADER_BYTES: Final = 16 * KIB
MANIFEST_BYTES: Final = 16 * KIB


def checkpoint_bytes(spec: JobSpec) -> int:
    """Return the estimated size of a job's checkpoints."""
    low_rank_bases = spec.compressed_bytes.get(spec.mode.rank, 0) * 3 // 2
    return spec.state_bytes + low_rank_bases + _HEADER_BYTES + MANIFEST_BYTES


class Reservations:
    """The states of one job for which this node has set space aside."""

    def __init__(self, spec: JobSpec, space: ReservedSpace) -> None:
        self.spec: Final = spec
        self.space: Final = space
        self.file_bytes = checkpoint_bytes(spec)
        self.rounds: set[int] = set()
        """The rounds whose kept states have a reservation and are not written yet."""

        self._stored = 0
        self._searched_round = spec.first_round
        self._has_final = self._is_writing = False

    @property
    def rounds_max(self) -> int | None:
        """The round up to which the job may train, as in ``StorageReported``."""
        if not self._has_final:
            return 0
        return None if self.spec.run is None else self._searched_round

    @property
    def headroom(self) -> int:
        """The space that a further kept state must leave free."""
        # A script needs two states to advance. Further ones leave room for an earlier state that
        # the script must fetch, for its output, and for jobs that are queued meanwhile.
        states = self._stored + len(self.rounds)
        if states < 2:
            return 0
        return self.file_bytes + min(states * self.file_bytes // 2, _SMALL_FILES_BYTES_MAX)

    def extend(self, rounds_done: int, stored: int | None) -> int:
        """Reserve further states, and return the bytes that are missing for the next one.

        ``stored`` is the number of kept states on disk; None reserves only the final checkpoint.
        """
        while (missing := self.space.resize(self._nbytes)) and self.rounds:
            self._searched_round = max(self.rounds) - 1
            self.rounds.remove(max(self.rounds))
        self._has_final = not missing
        if missing or stored is None:
            return missing
        self._stored = stored
        ahead = min(max(_AHEAD_BYTES // self.file_bytes, _AHEAD_STATES[0]), _AHEAD_STATES[-1])
        start = self._searched_round = max(self._searched_round, rounds_done)
        last = min(start + _SEARCHED_ROUNDS, rounds_done + _AHEAD_ROUNDS_MAX, self.spec.rounds)
        for number in range(start + 1, last + 1):
            if self.spec.keeps_state_after(number):
                if len(self.rounds) >= ahead:
                    break
                if missing := self.space.resize(self._nbytes + self.file_bytes, self.headroom):
                    return missing
                self.rounds.add(number)
            self._searched_round = number
        return 0

    def covers(self, rounds_done: int) -> bool:
        """Return whether the state after a round is kept and has a reservation.

        A solo segment can pass kept steps, so its last state may use their reservations.
        """
        has_reservation = min(self.rounds, default=rounds_done + 1) <= rounds_done
        return has_reservation and self.spec.keeps_state_after(rounds_done)

    def skip_to(self, rounds_done: int) -> None:
        """End the reservations of earlier rounds, whose states this node has skipped."""
        if self.covers(rounds_done):
            self.rounds.add(rounds_done)
        self.rounds = {number for number in self.rounds if number >= rounds_done}

    def begin_write(self) -> None:
        """Free the space of one state for a checkpoint that is about to be written."""
        self._is_writing = True
        self.space.allocate(max(self.space.nbytes - self.file_bytes, 0))

    def end_write(self, rounds_done: int, freed_bytes: int) -> None:
        """End the reservations up to a round, and take the space of a replaced checkpoint."""
        self._is_writing = False
        self.rounds = {number for number in self.rounds if number > rounds_done}
        self.space.allocate(min(self.space.nbytes + freed_bytes, self._nbytes))

    @property
    def _nbytes(self) -> int:
        return (len(self.rounds) + 1 - self._is_writing) * self.file_bytes
