"""The event feed: logs notable events, numbers them and retains them for clients.

Sequence numbers have no gaps. With a state directory, a process continues from the last number that
its predecessor wrote to disk. Clients may have seen later events that were never written, so
numbers can be reused; the feed's id distinguishes one process's numbers from another's. Timestamps
come from the wall clock, which may jump, and are for display only.
"""

import asyncio
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_daemon.events.event_file import EventFile, Field, RecordedEvent
from greedw_daemon.system.clock import boot_time_s
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.node.effects import Severity

EVENTS_KEPT: Final = 10_000
"""Number of recent events that are retained: a few MB, or days for a typical cluster."""

RESPONSE_EVENTS_MAX: Final = 500
"""Maximum number of events per response; the client calls again for more."""

log = get_logger()


@dataclass(frozen=True, slots=True)
class FeedEvent:
    """One event: its name (a phrase such as "daemon started") and its fields.

    ``boot_s`` is the time since the machine booted. It is used for the event's age, because the
    wall clock may be adjusted.
    """

    sequence: int
    time_s: float
    severity: str
    event: str
    fields: dict[str, Field]
    boot_s: float


@dataclass(frozen=True, slots=True)
class EventPage:
    """Consecutive events; ``dropped`` counts the requested events that are too old to be kept."""

    feed: str
    newest: int
    dropped: int
    events: tuple[FeedEvent, ...]


class EventFeed:
    """Retains the newest events, across restarts if it has a state directory.

    It must be used from a single event loop. ``start_sequence`` is the sequence number of the last
    event before this process started.
    """

    def __init__(
        self,
        state_dir: Path | None = None,
        *,
        keep: int = EVENTS_KEPT,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        self.id: Final = secrets.token_hex(8)
        self._wall_s = wall_s
        self._events: deque[FeedEvent] = deque(maxlen=keep)
        self._file = None if state_dir is None else EventFile(state_dir, waiting_max=keep)
        self._newest_sequence = 0
        if self._file is not None:
            self._restore(self._file.read(keep))
        self.start_sequence: Final = self._newest_sequence
        self._waiters: set[asyncio.Future[None]] = set()

    def record(self, severity: Severity, event: str, /, **fields: Field) -> None:
        """Log an event; unless it is debug-level, also store it and wake waiting clients."""
        log.log(int(severity), event, **fields)
        if severity < Severity.INFO:
            return
        self._newest_sequence += 1
        name = severity.name.lower()
        feed_event = FeedEvent(
            self._newest_sequence, self._wall_s(), name, event, fields, boot_time_s()
        )
        self._events.append(feed_event)
        if self._file is not None:
            self._file.write(
                RecordedEvent(feed_event.sequence, feed_event.time_s, name, event, fields)
            )
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def close(self) -> None:
        """Wait until all pending events are written to disk."""
        if self._file is not None:
            self._file.close()

    def newest_first(self) -> Iterator[FeedEvent]:
        """Yield the retained events, newest first."""
        return reversed(self._events)

    def after(self, sequence: int, limit: int = RESPONSE_EVENTS_MAX) -> EventPage:
        """Return the events after ``sequence``, oldest first."""
        oldest = self._newest_sequence - len(self._events) + 1
        first = max(sequence + 1, oldest)
        start = first - oldest
        events = [self._events[i] for i in range(start, min(start + limit, len(self._events)))]
        dropped = max(0, oldest - (sequence + 1))
        return EventPage(self.id, self._newest_sequence, dropped, tuple(events))

    async def wait_after(self, sequence: int, limit_s: float) -> EventPage:
        """Return the events after ``sequence``, waiting up to ``limit_s`` for the first one."""
        if self._newest_sequence <= sequence and limit_s > 0:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.add(waiter)
            try:
                await asyncio.wait((waiter,), timeout=limit_s)
            finally:
                self._waiters.discard(waiter)
        return self.after(sequence)

    def _restore(self, recorded_events: Sequence[RecordedEvent]) -> None:
        """Load the events of earlier processes, renumbered so that there are no gaps."""
        if not recorded_events:
            return
        self._newest_sequence = max(recorded_events[-1].sequence, len(recorded_events))
        clock_offset_s = boot_time_s() - self._wall_s()
        first = self._newest_sequence - len(recorded_events) + 1
        self._events.extend(
            FeedEvent(
                n, each.time, each.severity, each.event, each.fields, each.time + clock_offset_s
            )
            for n, each in enumerate(recorded_events, first)
        )
