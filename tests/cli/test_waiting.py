"""Commands that wait for a daemon, against a slow control socket."""

import asyncio
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop

from greedw_cli import waiting
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.control import calls
from greedw_daemon.control.job_calls import SubmitTraining
from greedw_daemon.control.server import ControlServer
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.errors import DaemonError, Exit
from tests.support.statuses import job_with

WAIT_S = 20
Answer = Callable[[str, dict[str, Any]], dict[str, Any]]


@contextmanager
def serving(directory: Path, answer: Answer) -> Generator[None]:
    """Serve calls in a separate thread; ``answer`` may block."""
    loop, is_open, stop = uvloop.new_event_loop(), threading.Event(), asyncio.Event()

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
def messages(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make commands report waits immediately, and collect the messages."""
    lines: list[str] = []
    monkeypatch.setattr(waiting, "REPORT_AFTER_S", 0.01)
    monkeypatch.setattr(waiting, "REPORT_INTERVAL_S", 0.01)
    monkeypatch.setattr(waiting, "print_stderr", lines.append)
    return lines


def test_command_waits_for_a_compiling_daemon_and_reports_it(
    messages: list[str], tmp_path: Path
) -> None:
    def answer(name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        is_ready = any("its kernels (first start only)" in line for line in messages)
        if name == "starting":
            return {
                "text": "" if is_ready else "greedwd is compiling its kernels (first start only)"
            }
        assert is_ready, "the call was made before the daemon was ready and could time out"
        return {"called": name}

    with serving(tmp_path, answer):
        client = WaitingClient(tmp_path, WAIT_S)
        assert client.send_unchecked(calls.GetStatus()) == {"called": "status"}
    assert len([line for line in messages if "compiling its kernels" in line]) == 1


def test_wait_reason_is_printed_once(messages: list[str], tmp_path: Path) -> None:
    def answer(name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        while name == "leave" and not any("current round" in line for line in messages):
            pass
        return {"text": ""}

    with serving(tmp_path, answer):
        WaitingClient(tmp_path, WAIT_S).send_unchecked(calls.LeaveCluster())
    assert [line for line in messages if "current round" in line] == [
        "Waiting: the current round must finish, and the other members must agree ..."
    ]


def test_command_that_starts_a_job_reports_data_transfer_progress(
    messages: list[str], tmp_path: Path
) -> None:
    lacking = "1 machine lacks the data: sending 51 MB to nas, 40 % done"
    jobs = msgspec.to_builtins(
        [
            job_with(state="finished"),
            job_with(state="preparing", reason=lacking, activities=["fetching-data"]),
        ]
    )

    def answer(name: str, _arguments: dict[str, Any]) -> dict[str, Any]:
        deadline_s = time.monotonic() + 2 * WAIT_S
        while name == "train" and f"Waiting: {lacking} ..." not in messages:
            assert time.monotonic() < deadline_s
        return {"text": "", "jobs": jobs}

    with serving(tmp_path, answer):
        WaitingClient(tmp_path, WAIT_S).send_unchecked(SubmitTraining(JobRequest(kind="mnist-2nn")))


def test_empty_wait_reason_is_not_printed(messages: list[str]) -> None:
    """The ``events`` call has an empty reason, since long waits are expected when following."""
    asked = threading.Semaphore(0)

    def reason() -> str:
        asked.release()
        return calls.GetEvents.WAIT_REASON

    with reporting_wait(reason):
        assert all(asked.acquire(timeout=WAIT_S) for _ in range(3))
    assert messages == []


def test_nothing_is_printed_for_a_short_wait(capfd: pytest.CaptureFixture[str]) -> None:
    with reporting_wait(lambda: "nothing"):
        pass
    assert capfd.readouterr() == ("", "")


def test_stopped_daemon_is_reported_immediately(tmp_path: Path) -> None:
    with pytest.raises(DaemonError, match="no daemon is running") as failure:
        WaitingClient(tmp_path, WAIT_S).send_unchecked(calls.GetStatus())
    assert failure.value.exit_code == Exit.NOT_RUNNING
