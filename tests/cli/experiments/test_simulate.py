"""Output, exit codes and failure messages of ``greedw simulate``."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import pytest

from greedw_p2p.testing.mutants import MUTANTS
from greedw_p2p.testing.mutants.mutant import Mutant

Simulate = Callable[..., tuple[int, str]]


@pytest.fixture
def simulate(greedw: Callable[..., Any]) -> Simulate:
    """Run the command in this process, so that an applied mutant takes effect."""

    def run(*arguments: str) -> tuple[int, str]:
        answer = greedw("simulate", "--jobs", "1", *arguments)
        return answer.code, answer.out

    return run


@pytest.fixture
def faulty() -> Generator[Mutant]:
    """Apply a mutant that the simulator detects within a few runs."""
    mutant = next(m for m in MUTANTS if m.name == "one-promise-is-enough")
    with mutant.apply():
        yield mutant


@pytest.mark.slow
def test_json_for_passing_seeds_is_one_object_with_the_documented_fields(
    simulate: Simulate,
) -> None:
    code, output = simulate("--seeds", "2:5", "--profile", "one", "--json")
    answer = json.loads(output)
    assert code == 0
    assert answer["schema"] == 1
    assert answer["seeds"] == 3
    assert answer["rounds"] > 0
    assert answer["entries"] > answer["rounds"]
    assert answer["recoveries"] >= 0
    assert answer["violations"] == answer["stalls"] == 0
    assert answer["seconds"] > 0
    assert answer["failures"] == []
    assert "mutants" not in answer


def test_text_summary_counts_seeds_violations_and_stalls(simulate: Simulate) -> None:
    code, output = simulate("--seeds", "3", "--profile", "one", "--faults", "none")
    assert code == 0
    assert output.startswith("1 seed in 0:00:")
    assert output.rstrip().endswith("0 violations, 0 stalls")


@pytest.mark.slow
@pytest.mark.usefixtures("faulty")
def test_failing_seed_exits_with_1_and_prints_its_replay_command_and_minimal_faults(
    simulate: Simulate,
) -> None:
    code, output = simulate("--seeds", "5:8", "--profile", "three")
    assert code == 1
    assert ": violation: ballot " in output
    assert "  replay: greedw simulate --seeds " in output
    assert " --profile three --only " in output
    assert " of a quorum" in output or "was not promised by a quorum" in output


@pytest.mark.slow
@pytest.mark.usefixtures("faulty")
def test_replay_of_a_shrunk_run_fails_again(simulate: Simulate) -> None:
    _, output = simulate("--seeds", "5:8", "--profile", "three", "--json")
    failure = json.loads(output)["failures"][0]
    command = failure["shrunk"].removeprefix("greedw simulate ").split()
    code, output = simulate(*command, "--json")
    assert code == 1
    assert json.loads(output)["violations"] == 1


@pytest.mark.slow
def test_mutants_are_reported_with_the_number_of_seeds_needed_to_detect_them(
    simulate: Simulate,
) -> None:
    code, output = simulate("--mutant", "one-promise-is-enough", "--json")
    assert code == 0
    answer = json.loads(output)
    mutants = answer["mutants"]
    assert answer["seeds"] == mutants["one-promise-is-enough"]
    assert answer["entries"] > 0
    assert list(mutants) == ["one-promise-is-enough"]
    assert mutants["one-promise-is-enough"] >= 1


@pytest.mark.parametrize(
    "arguments",
    [
        ("--seeds", "5:5"),
        ("--seeds", "9:3"),
        ("--seeds", "-1:3"),
        ("--seeds", "a:b"),
        ("--seeds", ""),
        ("--faults", "rain"),
        ("--faults", "-rain"),
        ("--faults", "power,-crashes"),
        ("--profile", "rain"),
        ("--only", "x"),
        ("--mutant", "rain"),
        ("--mutants", "--seeds", "0:5"),
        ("--mutant", "one-promise-is-enough", "--profile", "two"),
        ("--nodes", "0"),
        ("--nodes", "65"),
    ],
)
def test_invalid_options_exit_with_2_before_anything_runs(
    arguments: tuple[str, ...], simulate: Simulate
) -> None:
    code, output = simulate(*arguments)
    assert code == 2
    assert output == ""


class Simulation:
    """A long simulation in two processes, started like a shell's background job.

    Standard error is a terminal, so the progress display shows when the first seed finishes.
    """

    def __init__(self) -> None:
        self._screen, terminal = os.openpty()
        arguments = "simulate --seeds 0:1000000 --jobs 2 --profile one"
        self.process = subprocess.Popen(
            [sys.executable, "-m", "greedw_cli", *arguments.split()],
            stdout=subprocess.PIPE,
            stderr=terminal,
            text=True,
            env=os.environ | {"TERM": "xterm"},
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN),  # noqa: PLW1509
        )
        os.close(terminal)
        self.shown = ""
        self.children: set[int] = set()

    def wait_for_first_seed(self) -> None:
        """Wait until the first seed has finished."""
        while "seed " not in self.shown:
            self._read_terminal()
        self.children = {child for child, parent in running().items() if parent == self.process.pid}
        assert len(self.children) >= 2

    def wait_for_output(self) -> str:
        """Wait for the process to exit and return its standard output."""
        output, _ = self.process.communicate(timeout=60)
        with contextlib.suppress(OSError):  # raised once no process has the terminal open
            while True:
                self._read_terminal()
        return output

    def close(self) -> None:
        with self.process:
            self.process.kill()
        os.close(self._screen)

    def _read_terminal(self) -> None:
        self.shown += os.read(self._screen, 4096).decode()


@pytest.fixture
def simulation() -> Generator[Simulation]:
    with contextlib.closing(Simulation()) as started:
        started.wait_for_first_seed()
        yield started


def running() -> dict[int, int]:
    """Return the parent pid of every running process, by pid."""
    found: dict[int, int] = {}
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent = entry.read_text().rpartition(")")[2].split()[:2]
            if state != "Z":
                found[int(entry.parent.name)] = int(parent)
    return found


def wait_for_exit(processes: set[int], *, within_s: float = 30.0) -> bool:
    """Return whether the processes exit within the timeout."""
    deadline_s = time.monotonic() + within_s
    while time.monotonic() < deadline_s:
        if not processes & running().keys():
            return True
        time.sleep(0.05)
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_signal_stops_the_command_and_its_children_and_prints_the_report(
    simulation: Simulation, number: signal.Signals, code: int
) -> None:
    simulation.process.send_signal(number)
    output = simulation.wait_for_output()
    assert simulation.process.returncode == code
    assert "0 violations, 0 stalls" in output
    assert "Traceback" not in simulation.shown
    assert wait_for_exit(simulation.children)


def test_children_exit_when_the_command_is_killed(simulation: Simulation) -> None:
    simulation.process.kill()
    assert wait_for_exit(simulation.children)
