"""The schedule of log entries that contain only link measurements.

Every member plans again after such an entry. In a large cluster, that is expensive, and some link
nearly always has a new measurement.

Rules:

1. A link's first cost and a change of its reachability are *urgent*. So is any measurement while a
   job is queued, because its forecast and its mode depend on the view. So are measurements that
   fill an entry, because the entry that queues a job must have room for all of them.
2. Other measurements are collected for an interval that grows with the time since the last urgent
   one. Its maximum is proportional to the number of links.
"""

from typing import Final, TypeAlias

from greedw_p2p.limits import ENTRY_LINKS_MAX
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell

Cells: TypeAlias = tuple[LinkCell, ...]

INTERVAL_US_MIN: Final = 1_000_000
INTERVAL_US_MAX: Final = 600_000_000
INTERVAL_US_PER_CELL: Final = 250_000
"""Planning then takes about 0.1 % of a core."""

BACKOFF_DIVISOR: Final = 4
"""The interval is a quarter of the time since the last urgent measurement."""


def _has_urgent_cell(updates: Cells, published: Cells) -> bool:
    """Return whether any update does more than refine a published cell (rule 1)."""
    known = set(map(_without_values, published))
    return any(_without_values(cell) not in known for cell in updates)


def _without_values(cell: LinkCell) -> tuple[str, str, int, bool, bool]:
    return cell.writer, cell.peer, cell.incarnation, cell.is_unreachable, cell.cost == CODE_UNKNOWN


class PublicationSchedule:
    """Decides when the leader of an idle cluster proposes new measurements."""

    def __init__(self, now_us: int) -> None:
        self._published_us = 0
        self._urgent_us = now_us
        self._updates: Cells = ()
        self._is_urgent = False
        """Whether one of ``_updates`` is urgent. Cached, because a leader asks after each event."""

    def record_entry(self, now_us: int) -> None:
        """Record that this node has proposed an entry with the newest measurements."""
        self._published_us = now_us

    def is_too_soon(self, now_us: int) -> bool:
        """Return whether even urgent measurements must wait, so that none need to be collected."""
        return now_us - self._published_us < INTERVAL_US_MIN

    def is_due(self, updates: Cells, published: Cells, now_us: int, *, has_queue: bool) -> bool:
        """Return whether the updates of the view's cells need an entry now."""
        if not updates:
            return False
        if updates is not self._updates:
            self._updates = updates
            self._is_urgent = _has_urgent_cell(updates, published)
        if self._is_urgent or has_queue or len(updates) >= ENTRY_LINKS_MAX:
            self._urgent_us = now_us
        backoff_us = (now_us - self._urgent_us) // BACKOFF_DIVISOR
        interval_us = min(backoff_us, len(published) * INTERVAL_US_PER_CELL, INTERVAL_US_MAX)
        return now_us - self._published_us >= max(interval_us, INTERVAL_US_MIN)
