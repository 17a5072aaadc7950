"""The origin's publication of a script's states, from which members can start the job.

The script keeps the resume points of its last two published states. Rules:

1. The script may publish a state only when each member has promised not to start from one before
   the previous state. A disconnected member counts until it leaves the config or its lease ends.
2. If the members cannot get the previous state, they must discard the earlier ones. That is the
   case after a failure to store it, and after a restart of the origin.
3. If the script dies, its newest state is published.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.ids import MemberId
from greedw_p2p.wire.pending_messages import PendingJobLoaded, ScriptState

LEASE_US: Final = 600_000_000
"""Time after the origin's last message in which a member may begin to start the job."""

LEASE_END_US: Final = LEASE_US + 300_000_000
"""Time after which such a start has also succeeded or failed."""


class Publication:
    """Stores one state at a time, and decides when the script may publish the next one."""

    def __init__(self, saved: ev.SavedState | None, now_us: int) -> None:
        """``saved`` is the state in the script's first call to this incarnation."""
        self.state: ScriptState | None = None
        self.storing: ev.SavedState | None = None
        self.oldest_step = 0 if saved is None else saved.step
        self.published_us = now_us
        self._tried_step = 0
        self._lease_ends_us: dict[MemberId, int] = {}
        self._inherited_lease_end_us = now_us + LEASE_END_US

    def advance(self, call: ev.ScriptCalled, *, has_died: bool) -> list[fx.Effect]:
        """Store the script's newest state, if the members are to get it."""
        saved = call.state
        if saved is None or saved.step <= self._tried_step or self.storing is not None:
            return []
        if not (saved.is_published or has_died):
            return []
        self._tried_step = saved.step
        self.storing = saved
        return [fx.StoreState(call.run, saved)]

    def record(self, event: ev.StateStored | ev.StateNotStored, now_us: int) -> None:
        """Record the result of ``StoreState``."""
        if isinstance(event, ev.StateStored):
            self.state = event.state
        elif self.storing is not None and self.storing.is_published:
            self.oldest_step = event.step
        self.storing = None
        self.published_us = now_us

    def renew_lease(self, member: MemberId, now_us: int) -> None:
        """Note that a member is being sent the job."""
        self._lease_ends_us[member] = now_us + LEASE_END_US

    def permits_next(
        self, members: Iterable[MemberId], reports: Mapping[MemberId, PendingJobLoaded], now_us: int
    ) -> bool:
        """Return whether no member needs the older one of the script's two resume points."""
        promises = (
            reports[member].oldest_step if member in reports else 0
            for member in members
            if now_us < self._lease_ends_us.get(member, self._inherited_lease_end_us)
        )
        previous_step = max(self._tried_step, self.oldest_step)
        return self.storing is None and all(step >= previous_step for step in promises)
