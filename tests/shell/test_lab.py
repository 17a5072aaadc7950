"""``greedw lab`` with real daemons: what it promises of machines and links, and its end."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.programs.tiny import TINY
from tests.support.faulty_namespaces import namespaces_are_allowed

UP_S: Final = 240.0
WAIT_S: Final = 60.0
PROFILE: Final = {"nodes": [{"up_mbit": 100}, {"up_mbit": 10, "slow": 3}]}

Run = Callable[..., Any]
Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def lab(greedw: Run, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Run a command of the lab in a place of its own; whatever is up is ended."""
    place = ("--directory", tmp_path / "lab")

    def run(command: str, *arguments: str) -> Any:
        return greedw("lab", command, *arguments, *place)

    yield run
    greedw("lab", "down", *place)


def bring_up(start_greedw: Start, tmp_path: Path, *options: str) -> None:
    profile = tmp_path / "profile.json"
    profile.write_text(json.dumps(PROFILE))
    order = ["lab", "up", "-n", 2, "--profile", profile, "--directory", tmp_path / "lab"]
    command = start_greedw(*order, *options)
    out, err = command.communicate(timeout=UP_S)
    assert command.returncode == 0, err
    assert "The lab is up: 2 machines" in out


def wait_for_rate(greedw: Run, directory: Path, low: float, high: float) -> None:
    """Wait until the cluster has found out, within these bounds, what lab-1 can send to lab-0."""
    order = ("--state-dir", directory / "lab-0", "topology", "--explain", "--json")
    deadline_s = time.monotonic() + WAIT_S
    while True:
        hops = greedw(*order).json()["hops"]
        found = [hop["rate"] for hop in hops if hop["sender"] == "lab-1"]
        if found and found[0]["source"] != "assumed" and low <= found[0]["mbit"] <= high:
            return
        assert time.monotonic() < deadline_s, hops
        time.sleep(0.1)


@pytest.mark.slow
def test_nodes_are_as_the_profile_says_until_they_are_changed(
    greedw: Run, lab: Callable[..., Any], start_greedw: Start, tmp_path: Path
) -> None:
    bring_up(start_greedw, tmp_path, "--slow-all", "2")
    told = lab("status", "--json").json()
    assert told["slow_all"] == 2
    assert [(n["slow"], n["up_mbit"], n["state"]) for n in told["nodes"]] == [
        (1, 100, "alive"),
        (3, 10, "alive"),
    ]
    wait_for_rate(greedw, tmp_path / "lab", 8, 12)
    again = lab("up")
    assert again.code == 5
    assert "greedw lab down" in again.err
    assert lab("set", "7", "--slow", "2").code == 2
    assert lab("set", "1", "--slow", "0.5").code == 2
    answer = lab("set", "1", "--rate", "50", "--slow", "1.5")
    assert answer.out == "lab-1: sends 50 Mbit/s, receives 50 Mbit/s, computes 1.5 times as long\n"
    assert lab("status", "--json").json()["nodes"][1]["slow"] == 1.5
    down = lab("down")
    assert (down.code, (tmp_path / "lab").exists()) == (0, False), down
    assert lab("status").code == 3


@pytest.mark.slow
@pytest.mark.usefixtures("lab")
def test_a_program_of_one_node_is_exported_by_another(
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
@pytest.mark.skipif(not namespaces_are_allowed(), reason="needs root, and a kernel that allows it")
def test_the_kernel_can_do_the_same(
    greedw: Run, lab: Callable[..., Any], start_greedw: Start, tmp_path: Path
) -> None:
    bring_up(start_greedw, tmp_path, "--netns", "--slow-all", "1")
    wait_for_rate(greedw, tmp_path / "lab", 8, 12)
    assert lab("down").code == 0


def test_a_lab_that_cannot_start_leaves_nothing_and_says_why(
    lab: Callable[..., Any], tmp_path: Path
) -> None:
    (tmp_path / "lab").mkdir()
    (tmp_path / "lab" / "letter").write_text("mine")
    answer = lab("up", "-n", "1")
    assert answer.code == 1
    assert "no lab's" in answer.err
    assert (tmp_path / "lab" / "letter").read_text() == "mine"
