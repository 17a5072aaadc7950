"""``greedw recover`` against a control socket with a fake daemon."""

import asyncio
import io
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop

from greedw_daemon.control.server import ControlServer
from greedw_p2p.errors import DaemonError, Exit

Run = Callable[..., Any]

EFFECTS = (
    "members of the new history: lab-1\ndropped members: lab-2 (progress known only to them is "
    "lost)"
)


@contextmanager
def served(directory: Path, error: DaemonError | None = None) -> Generator[list[bool]]:
    """Serve ``recover`` in a thread; yield a list of the calls' ``confirmed`` flags."""
    calls: list[bool] = []
    is_open = threading.Event()
    loop = uvloop.new_event_loop()
    ended = asyncio.Event()

    async def answer(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if name == "starting":
            return {"schema": 1, "text": ""}
        assert name == "recover"
        calls.append(bool(arguments["confirmed"]))
        if error is not None:
            raise error
        return {"schema": 1, "text": EFFECTS}

    async def serve() -> None:
        server = ControlServer(directory, answer)
        await server.open()
        is_open.set()
        await ended.wait()
        await server.close()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    try:
        assert is_open.wait(30)
        yield calls
    finally:
        loop.call_soon_threadsafe(ended.set)
        thread.join(30)
        loop.close()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    tmp_path.chmod(0o700)
    return tmp_path


class Terminal(io.StringIO):
    """A fake terminal with typed input."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_recover_without_force_previews_the_effects_and_changes_nothing(
    options: tuple[str, ...], greedw: Run, directory: Path
) -> None:
    with served(directory) as calls:
        answer = greedw("recover", *options, "--state-dir", directory)
    assert answer.code == Exit.DONE
    assert calls == [False]
    assert "dropped members: lab-2" in answer.out
    output = answer.err if options else answer.out
    assert output.splitlines()[-1] == "Nothing was changed; use --force to recover."


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_forced_recovery_without_a_terminal_requires_yes(
    options: tuple[str, ...], greedw: Run, directory: Path
) -> None:
    with served(directory) as calls:
        answer = greedw("recover", "--force", *options, "--state-dir", directory)
    assert answer.code == Exit.WRONG_USAGE
    assert calls == []
    assert answer.out == ""
    assert "--yes" in answer.err


@pytest.mark.parametrize(("typed", "calls_made"), [("n\n", [False]), ("y\n", [False, True])])
def test_forced_recovery_shows_the_effects_and_then_prompts_on_a_terminal(
    typed: str,
    calls_made: list[bool],
    greedw: Run,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal(typed))
    with served(directory) as calls:
        answer = greedw("recover", "--force", "--state-dir", directory)
    assert calls == calls_made
    assert answer.code == (0 if True in calls_made else Exit.FAILED)
    assert "permanently lost" in answer.err
    assert "dropped members: lab-2" in answer.err.partition("Drop these members permanently?")[0]


def test_forced_recovery_with_yes_does_not_prompt(greedw: Run, directory: Path) -> None:
    with served(directory) as calls:
        answer = greedw("recover", "--force", "--yes", "--json", "--state-dir", directory)
    assert answer.code == 0
    assert calls == [False, True]
    assert msgspec.json.decode(answer.out) == {"schema": 1, "done": True, "text": EFFECTS}


def test_daemon_refusal_is_reported_with_its_exit_code(greedw: Run, directory: Path) -> None:
    refusal = DaemonError("a quorum is reachable", exit_code=Exit.REFUSED)
    with served(directory, refusal) as calls:
        answer = greedw("recover", "--force", "--yes", "--state-dir", directory)
    assert answer.code == Exit.REFUSED
    assert calls == [False]
    assert "a quorum is reachable" in answer.err
