"""``greedw lab`` with real daemons: emulated speeds, bandwidths and crashes, and teardown."""

import json
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from greedw_cli.experiments.lab_host import LabSpec
from greedw_daemon.harness.lab_profile import PROFILES
from tests.compute.programs.tiny import TINY
from tests.support.faulty_namespaces import namespaces_are_allowed

UP_S: Final = 240.0
WAIT_S: Final = 60.0
PROFILE: Final = {"nodes": [{"up_mbit": 100}, {"up_mbit": 10, "slow": 3}]}

Run = Callable[..., Any]
Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def lab(greedw: Run, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Yield a function that runs lab commands in a private directory; then take the lab down."""
    place = ("--directory", tmp_path / "lab")

    def run(command: str, *arguments: str) -> Any:
        return greedw("lab", command, *arguments, *place)

    yield run
    greedw("lab", "down", *place)


def bring_up(start_greedw: Start, tmp_path: Path, *options: str) -> None:
    profile = tmp_path / "profile.json"
    profile.write_text(json.dumps(PROFILE))
    arguments = ["lab", "up", "-n", 2, "--profile", profile, "--directory", tmp_path / "lab"]
    command = start_greedw(*arguments, *options)
    out, err = command.communicate(timeout=UP_S)
    assert command.returncode == 0, err
    assert "The lab is up: 2 machines" in out


def wait_for_bandwidth(greedw: Run, directory: Path, low: float, high: float) -> None:
    """Wait until the measured bandwidth from lab-1 to lab-0 is within the bounds, in Mbit/s."""
    arguments = ("--state-dir", directory / "lab-0", "topology", "--explain", "--json")
    deadline_s = time.monotonic() + WAIT_S
    while True:
        hops = greedw(*arguments).json()["hops"]
        found = [hop["rate"] for hop in hops if hop["sender"] == "lab-1"]
        if found and found[0]["source"] != "assumed" and low <= found[0]["mbit"] <= high:
            return
        assert time.monotonic() < deadline_s, hops
        time.sleep(0.1)


@pytest.mark.slow
def test_nodes_follow_the_profile_until_they_are_changed(
    greedw: Run, lab: Callable[..., Any], start_greedw: Start, tmp_path: Path
) -> None:
    bring_up(start_greedw, tmp_path, "--slow-all", "2")
    status = lab("status", "--json").json()
    assert status["slow_all"] == 2
    assert [(n["slow"], n["up_mbit"], n["state"]) for n in status["nodes"]] == [
        (1, 100, "alive"),
        (3, 10, "alive"),
    ]
    wait_for_bandwidth(greedw, tmp_path / "lab", 8, 12)
    again = lab("up")
    assert again.code == 5
    assert "greedw lab down" in again.err
    assert lab("set", "7", "--slow", "2").code == 2
    assert lab("set", "1", "--slow", "0.5").code == 2
    answer = lab("set", "1", "--rate", "50", "--slow", "1.5")
    assert answer.out == "lab-1: upload 50 Mbit/s, download 50 Mbit/s, compute slowdown 1.5x\n"
    assert lab("status", "--json").json()["nodes"][1]["slow"] == 1.5
    down = lab("down")
    assert (down.code, (tmp_path / "lab").exists()) == (0, False), down
    assert lab("status").code == 3


def wait_for_states(lab: Callable[..., Any], *expected: str) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while True:
        states = tuple(node["state"] for node in lab("status", "--json").json()["nodes"])
        if states == expected:
            return
        assert time.monotonic() < deadline_s, states
        time.sleep(0.1)


@pytest.mark.slow
def test_killed_machine_is_down_until_the_printed_command_restarts_it(
    greedw: Run, lab: Callable[..., Any], start_greedw: Start, tmp_path: Path
) -> None:
    def status_of_second() -> Any:
        return greedw("--state-dir", tmp_path / "lab" / "lab-1", "status", "--json")

    bring_up(start_greedw, tmp_path, "--slow-all", "1")
    assert lab("kill", "7").code == 2
    killed = lab("kill", "1")
    assert (killed.code, status_of_second().code) == (0, 3), killed
    assert lab("kill", "1").code == 0
    _, *arguments = shlex.split(killed.out.partition("To start it again: ")[2])
    assert greedw(*arguments).out == "lab-1 is running again.\n"
    wait_for_states(lab, "alive", "alive")
    first_pid = status_of_second().json()["pid"]
    assert lab("restart", "lab-1").code == 0
    assert status_of_second().json()["pid"] != first_pid
    wait_for_states(lab, "alive", "alive")
    assert lab("status", "--json").json()["nodes"][1]["up_mbit"] == 10


@pytest.mark.slow
def test_failed_restart_shows_the_log_and_leaves_the_lab_usable(
    lab: Callable[..., Any], start_greedw: Start, tmp_path: Path
) -> None:
    bring_up(start_greedw, tmp_path, "--slow-all", "1")
    assert lab("kill", "1").code == 0
    state_dir = tmp_path / "lab" / "lab-1"
    moved = state_dir.rename(tmp_path / "moved")
    state_dir.touch()
    failed = lab("restart", "1")
    assert failed.code == 1
    assert "could not restart lab-1" in failed.err
    assert "is not a directory" in failed.err
    assert lab("restart", "0").code == 0
    state_dir.unlink()
    moved.rename(state_dir)
    assert lab("restart", "1").code == 0
    wait_for_states(lab, "alive", "alive")


def test_request_to_a_lab_whose_process_has_ended_fails_at_once(
    lab: Callable[..., Any], tmp_path: Path
) -> None:
    spec = LabSpec(("lab-0",), PROFILES["equal"], slow_all=1, netns=False)
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab" / "lab.json").write_bytes(msgspec.json.encode(spec))
    answer = lab("restart", "0")
    assert answer.code == 3
    assert "greedw lab up" in answer.err


@pytest.mark.slow
@pytest.mark.usefixtures("lab")
def test_program_submitted_on_one_node_is_exported_on_another(
    greedw: Run, start_greedw: Start, tmp_path: Path
) -> None:
    bring_up(start_greedw, tmp_path, "--slow-all", "1")
    program, output = tmp_path / "tiny.py", tmp_path / "model.safetensors"
    program.write_text(TINY)
    first, other = (("--state-dir", tmp_path / "lab" / name) for name in ("lab-0", "lab-1"))
    assert greedw("train", program, "--epochs", 1, "--together", *other).code == 0
    exported = greedw("export", "-o", output, *first)
    assert (exported.code, output.exists()) == (0, True), exported


@pytest.mark.slow
@pytest.mark.skipif(not namespaces_are_allowed(), reason="needs root and network namespaces")
def test_netns_option_limits_bandwidth_in_the_kernel(
    greedw: Run, lab: Callable[..., Any], start_greedw: Start, tmp_path: Path
) -> None:
    bring_up(start_greedw, tmp_path, "--netns", "--slow-all", "1")
    wait_for_bandwidth(greedw, tmp_path / "lab", 8, 12)
    assert lab("down").code == 0


def test_lab_refuses_a_directory_with_other_files_and_keeps_them(
    lab: Callable[..., Any], tmp_path: Path
) -> None:
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab" / "letter").write_text("mine")
    answer = lab("up", "-n", "1")
    assert answer.code == 1
    assert "do not belong to a lab" in answer.err
    assert (tmp_path / "lab" / "letter").read_text() == "mine"
