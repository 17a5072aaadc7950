"""Duplicate-identity alarm, raised once a minute while two processes run as one node."""

import asyncio
from typing import Final

from greedw_daemon.events.feed import EventFeed
from greedw_p2p.cluster.node.effects import Severity

REPORT_INTERVAL_S: Final = 60.0
"""Minimum interval between reports of a conflict. A duplicate retries every few seconds."""


class IdentityAlarm:
    """Reports identity conflicts and keeps this node's own conflict for its status."""

    def __init__(self, feed: EventFeed) -> None:
        self._feed = feed
        self._reported_s: dict[bool, float] = {}
        self._own_conflict = ""
        self._own_conflict_s = 0.0
        self._is_eviction = False

    def report_conflict(
        self, peer: str, reason: str, *, is_mine: bool, is_evicted: bool = False
    ) -> None:
        """Report a conflict detected at ``peer``.

        ``is_mine`` is true if the conflict concerns this node's own id.
        """
        now_s = asyncio.get_running_loop().time()
        if is_mine:
            self._own_conflict, self._own_conflict_s = reason, now_s
            self._is_eviction = is_evicted
        if now_s - self._reported_s.get(is_mine, -REPORT_INTERVAL_S) < REPORT_INTERVAL_S:
            return
        self._reported_s[is_mine] = now_s
        severity = Severity.ERROR if is_mine else Severity.WARNING
        event = "identity refused" if is_mine else "copied identity refused"
        self._feed.record(severity, event, peer=peer, reason=reason)

    @property
    def is_evicted(self) -> bool:
        """Whether a peer has recently refused this node as evicted."""
        return self._is_eviction and bool(self.text)

    @property
    def text(self) -> str:
        """The recent conflict over this node's own identity, or empty if there is none."""
        age_s = asyncio.get_running_loop().time() - self._own_conflict_s
        return self._own_conflict if self._own_conflict and age_s < REPORT_INTERVAL_S else ""
