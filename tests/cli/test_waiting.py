"""Commands that wait for a daemon, against a control socket that takes its time."""

import asyncio
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from greedw_cli import waiting
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.control.server import ControlServer
from greedw_p2p.errors import DaemonError, Exit

WAIT_S = 20
Answer = Callable[[str, dict[str, Any]], dict[str, Any]]


@contextmanager
def serving(directory: Path, answer: Answer) -> Generator[None]:
    """Serve calls in a thread of its own; whoever answers may block."""
    loop, is_open, stop = asyncio.new_event_loop(), threading.Event(), asyncio.Event()

    async def handle(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return await asyncio.to_thread(answer, name, arguments)

    async def main() -> None:
        server = ControlServer(directory, handle)
        await server.open()
        is_open.set()
        await stop.wait()
        await server.close()

    thread = threading.Thread(target=loop.run_until_complete, args=(main(),))
    thread.start()
    assert is_open.wait(WAIT_S)
    try:
        yield
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(WAIT_S)
        loop.close()


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Let commands speak up at once, and collect what they say."""
    said: list[str] = []
    monkeypatch.setattr(waiting, "REPORT_AFTER_S", 0.01)
    monkeypatch.setattr(waiting, "REPORT_INTERVAL_S", 0.01)
    monkeypatch.setattr(waiting, "print_stderr", said.append)
    return said


@pytest.mark.parametrize("tells", [True, False], ids=["tells", "is of an older version"])
def test_command_waits_for_a_daemon_that_compiles_and_says_so(
    tells: bool, told: list[str], tmp_path: Path
) -> None:
    def answer(name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        is_ready = any("its kernels, the first time only" in line for line in told)
        if name == "starting" and not tells:
            raise DaemonError("the daemon knows no such call", exit_code=Exit.INCOMPATIBLE)
        if name == "starting":
            return {"text": "" if is_ready else "greedwd compiles its kernels, the first time only"}
        if name == "events":
            return {"newest": int(is_ready)}
        assert is_ready, "it would have to wait, and might give up"
        return {"called": name}

    with serving(tmp_path, answer):
        client = WaitingClient(tmp_path, WAIT_S)
        assert client.call("status") == {"called": "status"}
    assert len([line for line in told if "compiles its kernels" in line]) == 1


def test_what_a_call_waits_for_is_said_once(told: list[str], tmp_path: Path) -> None:
    def answer(name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        while name == "leave" and not any("round in progress" in line for line in told):
            pass
        return {"text": ""}

    with serving(tmp_path, answer):
        WaitingClient(tmp_path, WAIT_S).call("leave")
    assert [line for line in told if "round in progress" in line] == [
        "Waiting: the round in progress ends first, and the other members must agree ..."
    ]


def test_command_that_starts_a_job_says_how_far_its_data_is(
    told: list[str], tmp_path: Path
) -> None:
    lacking = "1 machine lacks the data: sending 51 MB to nas, 40 % done"
    jobs = [{"state": "finished", "reason": ""}, {"state": "preparing", "reason": lacking}]

    def answer(name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        while name == "train" and f"Waiting: {lacking} ..." not in told:
            pass
        return {"text": "", "jobs": jobs}

    with serving(tmp_path, answer):
        WaitingClient(tmp_path, WAIT_S).call("train")


def test_reason_that_is_empty_is_not_worth_a_word(told: list[str]) -> None:
    """As for events: whoever follows them knows that the next one may take a while."""
    asked = threading.Semaphore(0)

    def reason() -> str:
        asked.release()
        return waiting._REASONS["events"]

    with reporting_wait(reason):
        assert all(asked.acquire(timeout=WAIT_S) for _ in range(3))
    assert told == []


def test_nothing_is_said_where_nothing_takes_long(capfd: pytest.CaptureFixture[str]) -> None:
    with reporting_wait(lambda: "nothing"):
        pass
    assert capfd.readouterr() == ("", "")


def test_daemon_that_does_not_run_is_told_at_once(tmp_path: Path) -> None:
    with pytest.raises(DaemonError, match="no daemon runs") as failure:
        WaitingClient(tmp_path, WAIT_S).call("status")
    assert failure.value.exit_code == Exit.NOT_RUNNING
