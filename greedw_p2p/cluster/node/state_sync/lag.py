"""The lag of a member that has the state, and catches up from the results of missed rounds.

The other members normally continue meanwhile. A *hold* (``consensus.holds``) stops all N members
until the lag is gone, whereas an absence costs only one of them, but lasts longer. The member
therefore requests a hold only if it gains less than 1/N of an entry per entry that it commits, or
if the results that it needs are about to expire.
"""

from typing import Final

from greedw_p2p.cluster.node.consensus.participants import LAG_MAX

MEASURED_ENTRIES: Final = 8
"""Number of the other members' entries over which the gain is measured."""

EXPIRING_PERCENT: Final = 75
"""Lag, in percent of the retained results, from which a hold is needed."""


class Lag:
    """Decides whether a lagging member requests a hold."""

    def __init__(self) -> None:
        self.needs_hold = False
        self._since: tuple[int, int] | None = None
        """This node's and the newest known index at the start of the measurement."""

    def reset(self) -> None:
        """Forget the lag, because it has ended or the node lacks the state."""
        self.needs_hold, self._since = False, None

    def update(self, own: int, newest: int, *, retained: int, members: int) -> None:
        """Record this node's newest entry, and the cluster's."""
        lag = newest - own
        if lag <= (0 if self.needs_hold else LAG_MAX):
            self.reset()
            return
        # A member that has not committed anything yet may still be learning how far behind it is.
        if self._since is None or self._since[0] == own:
            self._since = own, newest
        committed, missed = own - self._since[0], newest - self._since[1]
        if missed >= MEASURED_ENTRIES:
            self.needs_hold |= (committed - missed) * members < committed
            self._since = own, newest
        self.needs_hold |= 100 * lag >= EXPIRING_PERCENT * retained
