"""The ``events`` control call: long-polls for the events after a sequence number."""

from datetime import UTC, datetime
from typing import Final

from msgspec.structs import asdict

from greedw_daemon.control import calls
from greedw_daemon.events.feed import EventFeed, FeedEvent
from greedw_daemon.system.clock import boot_time_s
from greedw_p2p.cluster.node.status import EventStatus, ReportedEvent

WAIT_S_MAX: Final = 30.0
"""Maximum wait of one call; it then returns no events, and the client calls again."""

ROUTINE: Final = frozenset({"shares changed", "tree changed"})
"""Events that ``last_event`` skips, because the current tree and shares are displayed anyway."""


async def handle_events_call(feed: EventFeed, call: calls.GetEvents) -> calls.EventBatch:
    """Return the requested events, once there are any or the wait has timed out."""
    since, newest = call.since, feed.after(0, 0).newest
    if since is None:
        since = 0 if call.last is None else max(0, newest - call.last)
    restarted = call.feed not in {"", feed.id}
    if restarted:
        since = feed.start_sequence
    # Treat a sequence number in the future as a request for the next event.
    page = await feed.wait_after(min(since, newest), min(call.wait_s, WAIT_S_MAX))
    events = tuple(map(_reported, page.events))
    return calls.EventBatch(page.feed, page.newest, page.dropped, restarted, events)


def last_event(feed: EventFeed) -> EventStatus | None:
    """Return the newest non-routine event and its age, or None."""
    event = next((event for event in feed.newest_first() if event.event not in ROUTINE), None)
    if event is None:
        return None
    return EventStatus(
        **asdict(_reported(event)), age_ms=int(1000 * (boot_time_s() - event.boot_s))
    )


def _reported(event: FeedEvent) -> ReportedEvent:
    time = datetime.fromtimestamp(event.time_s, UTC).isoformat(timespec="milliseconds")
    return ReportedEvent(event.sequence, time, event.severity, event.event, event.fields)
