"""The event feed and its control call."""

import asyncio
from collections.abc import Callable, Coroutine
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.control import calls
from greedw_daemon.events import event_file
from greedw_daemon.events.feed import RESPONSE_EVENTS_MAX, EventFeed
from greedw_daemon.rpc.events import handle_events_call, last_event
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.errors import DaemonError

WALL_S = 1_750_000_000.0


def feed_of(count: int, *, keep: int = 100) -> EventFeed:
    feed = EventFeed(keep=keep, wall_s=lambda: WALL_S)
    for number in range(1, count + 1):
        feed.record(Severity.INFO, "peer connected", peer=f"lab-{number}")
    return feed


async def answer_call(feed: EventFeed, arguments: dict[str, Any]) -> dict[str, Any]:
    return await calls.GetEvents.handled_by(partial(handle_events_call, feed)).answer(arguments)


def query(feed: EventFeed, /, **arguments: Any) -> dict[str, Any]:
    return asyncio.run(answer_call(feed, arguments))


def numbers(answer: dict[str, Any]) -> list[int]:
    return [event["sequence"] for event in answer["events"]]


def run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(20):
            await scenario()

    asyncio.run(main())


@given(
    count=st.integers(0, 60),
    keep=st.integers(1, 50),
    since=st.integers(0, 80),
    limit=st.integers(1, 9),
)
def test_pages_contain_each_event_once_in_order_and_count_dropped_events(
    count: int, keep: int, since: int, limit: int
) -> None:
    feed = feed_of(count, keep=keep)
    seen: list[int] = []
    at, dropped = since, 0
    while (page := feed.after(at, limit)).events:
        dropped += page.dropped
        seen += [event.sequence for event in page.events]
        at = seen[-1]
    oldest = max(1, count - keep + 1)
    assert seen == list(range(max(oldest, since + 1), count + 1))
    assert dropped == (max(0, oldest - since - 1) if seen else 0)
    assert page.newest == count


def test_debug_events_are_not_added_to_the_feed() -> None:
    feed = feed_of(0)
    feed.record(Severity.DEBUG, "dial failed")
    feed.record(Severity.WARNING, "peer lost", reason="silent", round=3, rate=1.5, why=None)
    [event] = query(feed)["events"]
    assert (event["sequence"], event["severity"], event["event"]) == (1, "warning", "peer lost")
    assert event["fields"] == {"reason": "silent", "round": 3, "rate": 1.5, "why": None}
    assert datetime.fromisoformat(event["time"]).timestamp() == WALL_S


def test_response_starts_after_since_or_contains_the_last_events() -> None:
    feed = feed_of(5)
    assert numbers(query(feed)) == [1, 2, 3, 4, 5]
    assert numbers(query(feed, since=3)) == [4, 5]
    assert numbers(query(feed, last=2)) == [4, 5]
    assert numbers(query(feed, last=0)) == []
    assert numbers(query(feed, since=99)) == []
    assert query(feed_of(30, keep=10), since=0)["dropped"] == 20
    assert len(query(feed_of(2 * RESPONSE_EVENTS_MAX, keep=5000))["events"]) == RESPONSE_EVENTS_MAX


def test_sequence_number_of_another_feed_is_ignored_and_reported_as_a_restart() -> None:
    feed, other = feed_of(3), feed_of(9)
    answer = query(feed, feed=other.id, since=9)
    assert answer["restarted"]
    assert answer["feed"] == feed.id
    assert numbers(answer) == [1, 2, 3]
    assert not query(feed, feed=feed.id, since=1)["restarted"]


def test_waiting_call_returns_on_the_next_event() -> None:
    async def scenario() -> None:
        feed = feed_of(2)
        waiting = [
            asyncio.ensure_future(answer_call(feed, {"since": since, "wait_s": 15}))
            for since in (2, 2, 50)
        ]
        await asyncio.sleep(0)
        assert not any(call.done() for call in waiting)
        feed.record(Severity.INFO, "peer left", peer="lab-9")
        assert [numbers(await call) for call in waiting] == [[3], [3], [3]]
        assert numbers(await answer_call(feed, {"since": 1, "wait_s": 15})) == [2, 3]

    run_scenario(scenario)


def test_waiting_call_returns_no_events_on_timeout() -> None:
    feed = feed_of(1)
    assert numbers(asyncio.run(answer_call(feed, {"since": 1, "wait_s": 0}))) == []

    async def scenario() -> None:
        page = await feed.wait_after(1, 0.01)
        assert (page.events, page.newest) == ((), 1)

    run_scenario(scenario)


@pytest.mark.parametrize("wrong", [{"since": "3"}, {"since": -1}, {"wait_s": 1.5}, {"last": True}])
def test_invalid_argument_is_rejected_by_name(wrong: dict[str, Any]) -> None:
    with pytest.raises(DaemonError, match=next(iter(wrong))) as caught:
        query(feed_of(1), **wrong)
    assert caught.value.exit_code == 2


def test_age_of_the_last_event_is_independent_of_the_wall_clock() -> None:
    assert last_event(feed_of(0)) is None
    event = last_event(feed_of(2))
    assert event is not None
    assert (event.sequence, event.fields) == (2, {"peer": "lab-2"})
    assert 0 <= event.age_ms < 60_000


def test_last_event_skips_events_that_the_status_already_shows() -> None:
    feed = feed_of(3)
    for _ in range(5):
        feed.record(Severity.INFO, "shares changed", shares="a 1, b 2")
        feed.record(Severity.INFO, "tree changed", tree="a > b")
    event = last_event(feed)
    assert event is not None
    assert event.sequence == 3


def test_events_of_earlier_processes_are_listed_and_do_not_count_as_new(tmp_path: Path) -> None:
    def process(*peers: str) -> EventFeed:
        feed = EventFeed(tmp_path, wall_s=lambda: WALL_S)
        for peer in peers:
            feed.record(Severity.WARNING, "peer lost", peer=peer, why=None)
        feed.close()
        return feed

    first = process("a", "b")
    second = process("c")
    assert (first.start_sequence, second.start_sequence) == (0, 2)
    listed = query(second)["events"]
    assert [(event["sequence"], event["fields"]["peer"]) for event in listed] == [
        (1, "a"),
        (2, "b"),
        (3, "c"),
    ]
    assert {event["severity"] for event in listed} == {"warning"}
    since = query(second, feed=first.id, since=2)
    assert (since["restarted"], numbers(since)) == (True, [3])
    (last,) = query(process(), last=1)["events"]
    assert last == listed[-1]


def test_event_files_are_bounded_and_damaged_lines_are_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_file, "FILE_BYTES_MAX", 10)
    for number in range(5):
        feed = EventFeed(tmp_path)
        feed.record(Severity.INFO, "peer left", peer=f"lab-{number}")
        feed.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        event_file.FILE,
        event_file.OLD_FILE,
    ]
    with (tmp_path / event_file.FILE).open("ab") as file:
        file.write(b'{"sequence":9,"ti')
    feed = EventFeed(tmp_path)
    feed.close()
    assert [event["fields"]["peer"] for event in query(feed)["events"]] == ["lab-3", "lab-4"]
    assert (tmp_path / event_file.FILE).stat().st_mode & 0o777 == 0o600


def test_failure_to_write_events_is_logged_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    feed = EventFeed(tmp_path / "missing")
    for _ in range(3):
        feed.record(Severity.INFO, "peer left", peer="lab-1")
    feed.close()
    assert capsys.readouterr().out.count("events not written") == 1
    assert numbers(query(feed)) == [1, 2, 3]
