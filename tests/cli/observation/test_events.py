"""``greedw events`` against a control socket that serves a real feed."""

import asyncio
import json
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import structlog.testing
import uvloop

from greedw_cli.observation import event_text
from greedw_cli.observation import events as events_command
from greedw_cli.observation.event_text import full_text
from greedw_daemon.control import calls
from greedw_daemon.control.server import ControlServer
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.rpc.events import handle_events_call
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.errors import Exit

Run = Callable[..., Any]
WAIT_S = 20


@pytest.fixture(autouse=True)
def _no_log() -> Generator[None]:
    """Keep the feed's log lines out of the command's output."""
    with structlog.testing.capture_logs():
        yield


class Daemon:
    """The part of a daemon that ``events`` needs, running in a separate thread."""

    def __init__(self, directory: Path, *, keep: int = 100) -> None:
        self.feed = EventFeed(keep=keep)
        self._directory = directory
        self._loop = uvloop.new_event_loop()
        self._stop = asyncio.Event()
        self._is_open = threading.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._run(),))

    async def _run(self) -> None:
        async def answer(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
            if name == "starting":
                return {"text": ""}
            assert name == "events"
            return await calls.GetEvents.handled_by(partial(handle_events_call, self.feed)).answer(
                arguments
            )

        server = ControlServer(self._directory, answer, [calls.GetEvents])
        await server.open()
        self._is_open.set()
        await self._stop.wait()
        await server.close()

    def start(self) -> None:
        self._thread.start()
        assert self._is_open.wait(WAIT_S)

    def record(self, event: str, **fields: str) -> None:
        self._loop.call_soon_threadsafe(partial(self.feed.record, Severity.INFO, event, **fields))

    def stop(self) -> None:
        if self._loop.is_closed():
            return
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(WAIT_S)
        self._loop.close()


@contextmanager
def daemon(directory: Path, *, events: int = 0, keep: int = 100) -> Generator[Daemon]:
    serving = Daemon(directory, keep=keep)
    for number in range(1, events + 1):
        serving.feed.record(Severity.INFO, "peer left", peer=f"lab-{number}")
    serving.start()
    try:
        yield serving
    finally:
        serving.stop()


def objects(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines()]


def test_all_retained_events_are_listed_as_numbered_sentences(greedw: Run, tmp_path: Path) -> None:
    with daemon(tmp_path, events=12):
        answer = greedw("events", "--state-dir", tmp_path)
    assert (answer.code, answer.err) == (0, "")
    lines = answer.out.splitlines()
    assert len(lines) == 12
    assert lines[0].endswith("     1  lab-1 left")
    assert lines[-1].endswith("    12  lab-12 left")


def test_default_output_omits_detail_events_and_uses_brief_texts(
    greedw: Run, tmp_path: Path
) -> None:
    with daemon(tmp_path) as serving:
        serving.record("shares changed", shares="a 1, b 2", reason="initial shares of the job")
        serving.record("peer lost", peer="b", reason="it closed the connection", phase="entry 7")
        where = ("--state-dir", tmp_path)
        brief, full = greedw("events", *where), greedw("events", "--all", *where)
        program = greedw("events", "--json", *where)
    (line,) = brief.out.splitlines()
    assert line.endswith("     2  lost the connection to b: it closed the connection")
    assert brief.err.startswith("(1 low-level event omitted")
    assert [line.partition("  ")[2].split()[1] for line in full.out.splitlines()] == [
        "shares",
        "lost",
    ]
    assert (full.err, "(entry 7)" in full.out) == ("", True)
    assert [event["event"] for event in objects(program.out)] == ["shares changed", "peer lost"]


def test_follow_prints_detail_events(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def end(line: str) -> None:
        assert line.endswith("shares changed to a 1: initial shares of the job")
        raise KeyboardInterrupt

    monkeypatch.setattr(events_command, "print_line", end)
    with daemon(tmp_path) as serving:
        serving.record("shares changed", shares="a 1", reason="initial shares of the job")
        assert greedw("events", "--follow", "--state-dir", tmp_path).code == Exit.INTERRUPTED


def test_detail_events_and_brief_formats_refer_to_known_events() -> None:
    assert {*event_text.DETAIL_EVENTS, *event_text._BRIEF_FORMATS} <= set(event_text._FORMATS)


def test_json_is_one_object_per_line_and_reports_dropped_events(
    greedw: Run, tmp_path: Path
) -> None:
    with daemon(tmp_path, events=30, keep=10):
        answer = greedw("events", "--json", "--since", "5", "--state-dir", tmp_path)
    gap, *events = objects(answer.out)
    assert gap == {"schema": 1, "dropped": 15}
    assert [event["sequence"] for event in events] == list(range(21, 31))
    assert set(events[0]) == {"schema", "sequence", "time", "severity", "event", "fields"}
    assert events[0]["fields"] == {"peer": "lab-21"}


def test_events_beyond_one_response_are_all_listed(greedw: Run, tmp_path: Path) -> None:
    with daemon(tmp_path, events=1200, keep=5000):
        answer = greedw("events", "--json", "--state-dir", tmp_path)
    assert [event["sequence"] for event in objects(answer.out)] == list(range(1, 1201))


def test_follow_continues_across_a_daemon_restart_and_marks_the_break(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each printed line triggers the next step, until Ctrl-C."""
    serving: list[Daemon] = []
    printed: list[dict[str, Any]] = []

    def start_daemon(first: str) -> None:
        serving.append(Daemon(tmp_path))
        serving[-1].feed.record(Severity.INFO, first)
        serving[-1].start()

    def react(seen: dict[str, Any]) -> None:
        printed.append(seen)
        match seen:
            case {"event": "first"}:
                serving[-1].record("second")
            case {"event": "second"}:
                serving[-1].stop()
            case {"break": str(reason)} if "daemon stopped" in reason:
                start_daemon("third")
            case {"event": "third"}:
                raise KeyboardInterrupt
            case _:
                pass

    monkeypatch.setattr(events_command, "print_json", react)
    start_daemon("first")
    try:
        answer = greedw("events", "--follow", "--json", "--state-dir", tmp_path)
    finally:
        serving[-1].stop()
    assert answer.code == Exit.INTERRUPTED
    summary = [seen.get("event") or seen.get("break", "").partition(" ")[0] for seen in printed]
    assert summary == ["first", "second", "the", "the", "third"]
    assert "daemon restarted" in printed[3]["break"]
    assert [seen["sequence"] for seen in printed if "event" in seen] == [1, 2, 1]


def test_follow_starts_with_the_latest_events(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers: list[int] = []

    def collect(seen: dict[str, Any]) -> None:
        numbers.append(seen["sequence"])
        if numbers[-1] == 40:
            raise KeyboardInterrupt

    monkeypatch.setattr(events_command, "print_json", collect)
    with daemon(tmp_path, events=40):
        assert greedw("events", "--follow", "--json", "--state-dir", tmp_path).code == 130
    assert numbers == list(range(31, 41))


def test_broken_pipe_ends_the_command_quietly(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def closed(_line: str) -> None:
        raise BrokenPipeError

    monkeypatch.setattr(events_command, "print_line", closed)
    monkeypatch.setattr(events_command, "discard_stdout", lambda: None)
    with daemon(tmp_path, events=3):
        answer = greedw("events", "--state-dir", tmp_path)
    assert (answer.code, answer.err) == (0, "")


@pytest.mark.parametrize(
    ("event", "fields", "text"),
    [
        ("peer left", {"peer": "pi"}, "pi left"),
        ("woke up", {"seconds": 31.2}, "this machine was suspended or stalled for 31.2 s"),
        (
            "frozen",
            {"reachable": 2, "members": 6, "needed": 4},
            "frozen: 2 of 6 members reachable, 4 needed",
        ),
        ("members left out", {"members": "m1, m5"}, "members dropped in recovery: m1, m5"),
        ("peer left", {"who": "pi"}, "peer left (who pi)"),
        ("something new", {"figure": 3, "empty": "", "none": None}, "something new (figure 3)"),
        ("something new", {}, "something new"),
    ],
)
def test_event_is_formatted_as_a_sentence_or_falls_back_to_its_fields(
    event: str, fields: dict[str, Any], text: str
) -> None:
    assert full_text(event, fields) == text


def test_reason_is_quoted_unchanged() -> None:
    event = "member cannot compute"
    fields = {"peer": "c", "reason": "c: round 12: sample 2: KeyError"}
    expected = "c cannot compute: c: round 12: sample 2: KeyError"
    assert event_text.brief_text(event, fields) == expected
