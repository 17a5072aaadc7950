"""``greedw demo``, the first command that a new user runs."""

import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from greedw_daemon.harness.process import TAG_VARIABLE

DEMO_S: Final = 120.0
EPOCHS: Final = 7
"""Enough epochs for a machine to be killed and to rejoin."""

Run = Callable[..., Any]
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give the demo its own temporary directory."""
    directory = tmp_path / "tmp"
    directory.mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    return directory


def leftovers(temporary: Path) -> list[str]:
    """Return the files and running processes of the demo that used this directory."""
    found = [path.name for path in temporary.iterdir()]
    marker = f"TMPDIR={temporary}".encode()
    for path in Path("/proc").glob("[0-9]*/environ"):
        try:
            content = path.read_bytes().split(b"\0")
        except OSError:
            continue
        if marker in content and any(c.startswith(TAG_VARIABLE.encode()) for c in content):
            found.append(f"process {path.parent.name}")
    return found


@pytest.mark.slow
def test_json_result_shows_that_nothing_was_lost_when_a_machine_died_and_rejoined(
    temporary: Path, start_greedw: Start
) -> None:
    process = start_greedw("demo", "--nodes", 2, "--epochs", EPOCHS, "--json")
    out, err = process.communicate(timeout=DEMO_S)
    assert process.returncode == 0, err
    answer: dict[str, Any] = json.loads(out)
    assert answer["schema"] == 1
    assert answer["nodes"] == 2
    assert answer["model"] == "mnist-2nn"
    assert answer["rounds"] == 10 * EPOCHS
    assert answer["accuracy"] > 0.85
    assert answer["replicas_identical"] is True
    assert set(answer["state_digests"]) == {"lab-0", "lab-1"}
    assert len(set(answer["state_digests"].values())) == 1
    assert answer["round_ms_median"] > 0
    assert sum(answer["shares"].values()) == 800
    assert set(answer["tree"]) == {"lab-0", "lab-1"}
    assert [node for node, parent in answer["tree"].items() if parent is None]
    assert all(sent > 0 for sent in answer["sent_bytes"].values())
    outage = answer["outage"]
    assert outage["name"] == "lab-1"
    assert 0 < outage["died_round"] < outage["back_round"] < answer["rounds"]
    assert 0 < outage["died_s"] < outage["back_s"] < answer["seconds"]
    assert answer["counted_once"] is True
    assert sum(answer["samples_counted"].values()) == EPOCHS * 8000
    # The emulated machines have their configured throughput, whatever the host's speed and load.
    assert answer["seconds_alone"] == pytest.approx(EPOCHS * 8000 / 1600, rel=0.4)
    assert leftovers(temporary) == []


@pytest.mark.slow
def test_demo_prints_a_human_readable_summary(temporary: Path) -> None:
    # Start the demo as a user does, without the fork server.
    command = [sys.executable, "-P", "-m", "greedw_cli", "demo", "--nodes", "1", "--epochs", "1"]
    answer = subprocess.run(command, capture_output=True, text=True, timeout=DEMO_S, check=False)
    assert answer.returncode == 0, answer
    out = answer.stdout
    assert re.search(r"\nDone in \d+\.\d s\.\n", out)
    assert re.search(r"\nAccuracy \d+\.\d % on 2,000 held-out digits \(not the official", out)
    assert "\nEach digit was counted once per epoch.\n" in out
    assert "\nAll temporary processes and files were removed.\n" in out
    assert "batch 800, 1 epoch\n" in out
    assert "learned little" not in out
    assert "killed" not in out.lower()
    assert leftovers(temporary) == []


@pytest.mark.slow
def test_demo_reports_poor_accuracy_and_keeps_state_and_logs_on_request(
    temporary: Path, greedw: Run, tmp_path: Path
) -> None:
    kept = tmp_path / "kept"
    answer = greedw("demo", "--nodes", 1, "--epochs", 1, "--batch", 8000, "--keep", kept)
    assert answer.code == 0, answer
    assert "diverged or learned little" in answer.out
    assert "--epochs" in answer.out
    assert (kept / "lab-0.log").stat().st_size > 0
    assert (kept / "lab-0").is_dir()
    assert leftovers(temporary) == []


def wait_for_output(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None
    seen = ""
    while text not in seen:
        line = process.stdout.readline()
        assert line, seen
        seen += line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trigger", "number", "code"),
    [
        ("round ", signal.SIGTERM, 143),
        ("Killed lab-1.", signal.SIGINT, 130),
        ("Restarted lab-1.", signal.SIGINT, 130),
    ],
)
def test_signal_during_the_demo_leaves_nothing_behind(
    trigger: str, number: signal.Signals, code: int, temporary: Path, start_greedw: Start
) -> None:
    process = start_greedw("demo", "--nodes", 2, "--epochs", EPOCHS)
    wait_for_output(process, trigger)
    assert leftovers(temporary)
    os.killpg(process.pid, number)
    _, err = process.communicate(timeout=20)
    assert process.returncode == code
    assert "All temporary processes and files were removed." in err
    assert "Traceback" not in err
    assert leftovers(temporary) == []


@pytest.mark.slow
def test_ctrl_c_on_a_terminal_ends_the_live_table_and_leaves_nothing_behind(
    temporary: Path, start_greedw: Start
) -> None:
    ours, theirs = pty.openpty()
    try:
        process = start_greedw(
            "demo",
            "--nodes",
            2,
            "--epochs",
            1000,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env=os.environ | {"TERM": "xterm", "COLUMNS": "100", "LINES": "40"},
        )
        os.close(theirs)
        screen = read_until(ours, "share")
        os.killpg(process.pid, signal.SIGINT)
        screen += read_until(ours, "All temporary processes and files were removed.")
        assert process.wait(20) == 130
    finally:
        os.close(ours)
    assert "round" in screen
    assert "Traceback" not in screen
    assert leftovers(temporary) == []


def read_until(descriptor: int, text: str) -> str:
    deadline_s = time.monotonic() + DEMO_S
    seen = ""
    while text not in seen:
        assert time.monotonic() < deadline_s, seen
        seen += os.read(descriptor, 65_536).decode(errors="replace")
    return seen


@pytest.mark.slow
def test_repeated_ctrl_c_still_cleans_up(temporary: Path, start_greedw: Start) -> None:
    process = start_greedw("demo", "--nodes", 1, "--epochs", 1000)
    wait_for_output(process, "round ")
    for _ in range(3):
        os.killpg(process.pid, signal.SIGINT)
    _, err = process.communicate(timeout=20)
    assert process.returncode == 130, err
    assert leftovers(temporary) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "victim"),
    [
        pytest.param("Starting", "lab-1", marks=pytest.mark.slow),
        pytest.param("Forming", "lab-0", marks=pytest.mark.slow),
        ("Forming", "lab-1"),
        pytest.param("Loading", "lab-0", marks=pytest.mark.slow),
        pytest.param("Loading", "lab-1", marks=pytest.mark.slow),
        ("Training", "lab-0"),
    ],
)
def test_daemon_killed_early_is_reported_promptly_with_its_signal(
    stage: str, victim: str, temporary: Path, start_greedw: Start
) -> None:
    process = start_greedw("demo", "--nodes", 2, "--epochs", 1000)
    wait_for_stage(process, stage)
    os.kill(daemon_pid(victim, temporary), signal.SIGKILL)
    _, err = process.communicate(timeout=25)  # before any of the demo's own timeouts
    assert process.returncode == 1
    assert f"error: {victim} was killed by SIGKILL while waiting for " in err
    assert "greedw demo --keep DIR" in err
    assert "greedw status" not in err
    assert "start it" not in err
    assert len(err.splitlines()) <= 14
    assert leftovers(temporary) == []


def wait_for_stage(process: subprocess.Popen[str], stage: str) -> None:
    assert process.stdout is not None
    seen = ""
    while stage not in seen:
        some = os.read(process.stdout.fileno(), 4096).decode()
        assert some, seen
        seen += some


def daemon_pid(name: str, temporary: Path) -> int:
    """Wait for a daemon of the demo and return its PID. Workers have a different command line."""
    deadline_s = time.monotonic() + 30
    while time.monotonic() < deadline_s:
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                words = path.read_bytes().split(b"\0")
            except OSError:
                continue
            in_place = any(word.startswith(bytes(temporary)) for word in words)
            if in_place and name.encode() in words:
                return int(path.parent.name)
    raise AssertionError(f"{name} was not started")
