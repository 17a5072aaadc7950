"""How ``greedw logs`` locates the log."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from greedw_cli.diagnosis import logs
from greedw_cli.machine import service
from greedw_daemon.cluster.state_dir import CONTROL_SOCKET, LOCK
from greedw_p2p.errors import DaemonError, Exit

Run = Callable[..., Any]


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the host's services, and restore the SIGPIPE handler that the command changes."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(service, "SYSTEM_UNITS", tmp_path / "units")
    before = signal.getsignal(signal.SIGPIPE)
    yield
    signal.signal(signal.SIGPIPE, before)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Path]:
    """Yield a state directory with a fake daemon that logs but never responds."""
    directory = tmp_path / "node"
    directory.mkdir()
    program = "import sys, time; print('one\\ntwo\\nthree', file=sys.stderr); time.sleep(60)"
    with (
        socket.socket(socket.AF_UNIX) as listening,
        (tmp_path / "log").open("wb") as log,
        subprocess.Popen([sys.executable, "-c", program], stderr=log) as daemon,
    ):
        listening.bind(str(directory / CONTROL_SOCKET))
        listening.listen()
        (directory / LOCK).write_text(f"{daemon.pid}\n", encoding="ascii")
        while (tmp_path / "log").stat().st_size < len("one\ntwo\nthree\n"):
            assert daemon.poll() is None
        yield directory
        daemon.kill()


@pytest.mark.slow
def test_log_file_is_shown_even_if_the_daemon_hangs(node: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-m", "greedw_cli", "logs", "-n", "2", "--state-dir", str(node)],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (Exit.DONE, "two\nthree\n", "")


@pytest.mark.slow
def test_follow_escapes_control_characters_and_tail_exits_with_the_command(
    node: Path, tmp_path: Path
) -> None:
    command = [sys.executable, "-P", "-m", "greedw_cli", "logs", "-fn1", "--state-dir", str(node)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"three\n"
            with (tmp_path / "log").open("ab") as log:
                log.write(b"a\x1b[2J\rb\x9b\n")
            assert process.stdout.readline() == rb"a\x1b[2J\rb\x9b" + b"\n"
        finally:
            process.kill()
        assert process.communicate(timeout=30) == (b"", b"")  # tail holds stderr while it runs


def test_journal_of_the_installed_service_is_shown_preferring_the_user_unit(
    greedw: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands: list[str] = []

    def fake_execvp(program: str, command: list[str]) -> None:
        assert program == command[0]
        commands.append(" ".join(command))

    monkeypatch.setattr(os, "execvp", fake_execvp)
    for user in (False, True):
        unit = service.unit_path(user=user)
        unit.parent.mkdir(parents=True)
        unit.touch()
        assert greedw("logs", "-f", "--state-dir", tmp_path / "none").code == Exit.DONE
    assert commands == [
        "journalctl --unit=greedwd.service --lines=100 --follow",
        "journalctl --user --unit=greedwd.service --lines=100 --follow",
    ]


def test_missing_log_is_reported_with_a_hint(greedw: Run, tmp_path: Path) -> None:
    answer = greedw("logs", "--state-dir", tmp_path / "none")
    assert answer.code == Exit.NOT_RUNNING
    assert "no service is installed" in answer.err
    program = [sys.executable, "-c", "input()"]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as daemon:
        with pytest.raises(DaemonError, match=f"the daemon logs to {os.devnull}") as caught:
            logs.daemon_log_command(daemon.pid)
        daemon.kill()
    assert "greedw service install" in caught.value.hint
