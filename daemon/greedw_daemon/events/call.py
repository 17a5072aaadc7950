"""The ``events`` control call: long-polls for the events after a sequence number."""

from datetime import UTC, datetime
from typing import Any, Final

from greedw_daemon.events.feed import EventFeed, FeedEvent
from greedw_daemon.system.clock import boot_time_s
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.node.status import EventStatus

WAIT_S_MAX: Final = 30.0
"""Maximum wait of one call; it then returns no events, and the client calls again."""

ROUTINE: Final = frozenset({"shares changed", "tree changed"})
"""Events that ``last_event`` skips, because the current tree and shares are displayed anyway."""


async def handle_events_call(feed: EventFeed, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the events after sequence number ``since``, waiting up to ``wait_s`` seconds.

    Without ``since``, return the newest ``last`` events. If the argument ``feed`` is the id of a
    feed from before a daemon restart, its sequence numbers are invalid: the response then starts
    with the first event after the restart and sets ``restarted``.

    Raises:
        DaemonError: a numeric argument is not a non-negative integer.
    """
    since = _number(arguments, "since", None)
    wait_s = _number(arguments, "wait_s", 0) or 0
    newest = feed.after(0, 0).newest
    if since is None:
        last = _number(arguments, "last", newest)
        since = max(0, newest - (newest if last is None else last))
    requested_feed = str(arguments.get("feed") or feed.id)
    restarted = requested_feed != feed.id
    if restarted:
        since = feed.start_sequence
    # Treat a sequence number in the future as a request for the next event.
    page = await feed.wait_after(min(since, newest), min(float(wait_s), WAIT_S_MAX))
    return {
        "feed": page.feed,
        "newest": page.newest,
        "dropped": page.dropped,
        "restarted": restarted,
        "events": [as_plain(event) for event in page.events],
    }


def last_event(feed: EventFeed) -> EventStatus | None:
    """Return the newest non-routine event and its age, or None."""
    event = next((event for event in feed.newest_first() if event.event not in ROUTINE), None)
    if event is None:
        return None
    return EventStatus(**as_plain(event), age_ms=int(1000 * (boot_time_s() - event.boot_s)))


def as_plain(event: FeedEvent) -> dict[str, Any]:
    """Return an event as plain values, with its time in UTC."""
    return {
        "sequence": event.sequence,
        "time": datetime.fromtimestamp(event.time_s, UTC).isoformat(timespec="milliseconds"),
        "severity": event.severity,
        "event": event.event,
        "fields": event.fields,
    }


def _number(arguments: dict[str, Any], name: str, default: int | None) -> int | None:
    value = arguments.get(name, default)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise DaemonError(
            f"{name} must be a non-negative integer, not {value!r}", exit_code=Exit.WRONG_USAGE
        )
    return value
