"""The README and the tutorial, typed line by line on two bare machines.

The tests take minutes and 5 GB of disk, and download a model, so pytest collects them only by
name. They need root, PyTorch, transformers, accelerate and PEFT::

    pytest -s tests/shell/bare_machines.py
"""

import contextlib
import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement

from greedw_daemon.system.cpu_group import CpuGroup
from greedw_p2p.errors import Exit
from tests.support.ssh_hosts import ROOT, Machine, documented_commands, ssh_machines

NAMES: Final = ("attic", "desk")
PLAIN_LOOP: Final = "greedw run plain_loop.py"
EXAMPLE: Final = "greedw run examples/lora_trainer.py"
EXAMPLE_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
SHARED_TRAINING: Final = "greedw run lora_trainer.py"
FIRST_RUN: Final = "greedw run --on desk train.py"
EVALUATION: Final = "greedw run --on desk evaluate.py runs/*"
LONG_RUN: Final = "greedw run --on desk --detach train.py --epochs 9000 --out runs/long"
RESUME: Final = "greedw resume --detach 'train-*'"
FOLLOW: Final = "greedw jobs --follow"
RATES: Final = ("0.0001", "0.001", "0.01", "0.1")
INTERRUPTED_AT: Final = dict.fromkeys((EXAMPLE, SHARED_TRAINING), "Machines: attic and desk")
"""The output of a long run after which the reader presses Ctrl-C."""

STEP_S: Final = 900.0
NO_CTRL_C: Final = ("env", "--ignore-signal=INT")
"""Ctrl-C must end the typed command, but not the processes that enter the machine."""

pytestmark = pytest.mark.timeout(4 * STEP_S)


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Download the installed versions, which selects the installed build of PyTorch if possible."""
    directory = tmp_path_factory.mktemp("wheels")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    names = [Requirement(one).name for one in project["dependencies"]]
    pins = [
        f"{name}=={metadata.version(name).partition('+')[0]}"
        for name in (*names, "torch", "transformers", "accelerate", "peft")
    ]
    command = [sys.executable, "-m", "pip", "download", "-qq", "-d", directory, "setuptools", *pins]
    subprocess.run(command, check=True, timeout=STEP_S)
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory)


def copy_model(machine: Machine) -> None:
    """Put the example's model into a machine's cache, because its network reaches no model hub."""
    hub = importlib.import_module("huggingface_hub")
    snapshot = hub.snapshot_download(EXAMPLE_MODEL, allow_patterns=["*.json", "*.safetensors"])
    model = Path(snapshot).parents[1]
    shutil.copytree(model, machine.files / ".cache/huggingface/hub" / model.name, symlinks=True)
    subprocess.run(["chown", "-R", str(machine.user_id), machine.files], check=True)


def copy_source(machine: Machine) -> None:
    """Copy greedw's source into a machine's home directory, and start its shell there."""
    ignored = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build")
    shutil.copytree(ROOT, machine.files / "greedw-p2p", symlinks=True, ignore=ignored)
    shutil.copy(ROOT / ".gitignore", machine.files / "greedw-p2p")
    (machine.files / ".shell").write_text("PWD=~/greedw-p2p\n")
    subprocess.run(["chown", "-R", str(machine.user_id), machine.files], check=True)


def type_line(machine: Machine, line: str) -> str:
    """Run a line with the directory and variables that the last one left; return its output."""
    is_interrupted = line in INTERRUPTED_AT
    answers = {INTERRUPTED_AT[line]: "\x03"} if is_interrupted else {"[y/N]": "y\n"}
    started_s = time.monotonic()
    typed = f"env --default-signal=INT {line}" if is_interrupted else line
    script = f'. ~/.shell; cd "$PWD"; {typed} && export -p > ~/.shell'
    code, shown = machine.type(script, answers, timeout_s=STEP_S)
    sys.stdout.write(f"$ {line}\n{shown}[{time.monotonic() - started_s:.0f} s]\n")
    assert code == (Exit.INTERRUPTED if is_interrupted else Exit.DONE)
    return shown


@pytest.fixture
def groups() -> Iterator[dict[str, CpuGroup]]:
    """Yield a cgroup per machine. With shared CPUs, more machines would not train faster."""
    groups = {name: CpuGroup(f"greedw-{os.getpid()}-{name}") for name in NAMES}
    with contextlib.ExitStack() as stack:
        for group in groups.values():
            group.create()
            stack.callback(group.remove)
        yield groups


@pytest.fixture
def machines(tmp_path: Path, groups: dict[str, CpuGroup], wheels: Path) -> Iterator[list[Machine]]:
    # desk is like Debian without the package python3-venv.
    missing = {"attic": [], "desk": ["ensurepip"]}
    # PIP_NO_COMPILE is pip's --no-compile, which saves minutes.
    variables = {"HF_HUB_OFFLINE": "1", "PIP_NO_COMPILE": "false"}
    machines = [
        Machine(
            name,
            missing_modules=missing[name],
            variables=variables,
            prefix=[*NO_CTRL_C, *group.command_prefix()],
        )
        for name, group in groups.items()
    ]
    with ssh_machines(tmp_path, machines, wheels):
        copy_source(machines[0])
        yield machines
    for name in NAMES:
        shutil.rmtree(tmp_path / name)


def wait_for_jobs(machine: Machine, condition: Callable[[dict], bool]) -> None:
    """Repeat ``greedw jobs`` until its report meets a condition."""
    deadline_s = time.monotonic() + STEP_S
    while not condition(report := json.loads(machine.output(". ~/.shell; greedw jobs --json"))):
        assert time.monotonic() < deadline_s, report
        time.sleep(5)


def assert_sweep_finished_on_both(table: str, results: Path) -> None:
    rows = re.findall(r"(?m)^train-\w+ +finished +(\w+) .*--lr (\S+).*accuracy: \d", table)
    assert sorted(rate for _, rate in rows) == list(RATES)
    assert {host for host, _ in rows} == set(NAMES)
    assert all((results / rate / "checkpoint.pt").exists() for rate in RATES)


def wait_until(machine: Machine, command: str) -> None:
    machine.output(f'. ~/.shell; cd "$PWD"; until {command}; do sleep 1; done')


def wait_for_rounds(machine: Machine) -> None:
    seen: set[int] = set()

    def has_advanced(report: dict) -> bool:
        seen.add(report["jobs"][-1]["round"])
        return max(seen) >= min(seen) + 2

    wait_for_jobs(machine, has_advanced)


def type_lines(
    machines: list[Machine], lines: list[str], groups: dict[str, CpuGroup]
) -> dict[str, str]:
    """Return each line's last output. From the first run on, the machines divide the cores."""
    attic, desk = machines
    shown: dict[str, str] = {}
    for line in lines:
        if "greedw run" in line:
            for group in groups.values():
                group.limit(min(1.0, len(os.sched_getaffinity(0)) / len(groups)))
        if line == RESUME:
            wait_for_jobs(attic, lambda report: "failed" in {r["state"] for r in report["runs"]})
        if line == "greedw status":  # the training must also continue without the killed machine
            wait_for_rounds(attic)
        shown[line] = type_line(attic, line)
        if line == LONG_RUN:
            wait_until(attic, "ls greedw-runs/*/files/runs/long/checkpoint.pt")
            desk.reboot()
        if line == RESUME:
            wait_until(attic, "grep '^continuing after epoch' greedw-runs/*.2/output.log")
    return shown


def machines_with_samples(audit: str) -> set[str]:
    return set(re.findall(r"(\w+): [1-9][\d,]* \w+ \(", audit))


def test_readme_sweeps_and_hands_over(machines: list[Machine], groups: dict[str, CpuGroup]) -> None:
    attic = machines[0]
    demo, tests, bench, install, up, example, *sweep = documented_commands("README.md")
    assert tests.endswith("pytest")  # .ci/run follows this line
    for machine in machines:
        copy_model(machine)

    # The example comes last, because it keeps both machines busy.
    lines = [demo, bench, install, up, *sweep, "cd ~/greedw-p2p", example]
    shown = type_lines(machines, lines, groups)

    assert "all 4 replicas are identical" in shown[demo]
    assert re.search(r"mnist-2nn +unequal +[\d,]+ ms", shown[bench])
    project = attic.files / "greedw-p2p" / "examples" / "spirals"
    assert_sweep_finished_on_both(shown[FOLLOW], project / "sweep")
    assert "The job continues the training after step" in shown[EXAMPLE]
    type_line(attic, "greedw status")
    type_line(attic, "greedw stop")
    assert machines_with_samples(type_line(attic, "greedw jobs audit")) == set(NAMES)
    type_line(attic, "greedw down desk")
    assert "warning: " not in shown[EXAMPLE]


def test_tutorial_trains_on_both(machines: list[Machine], groups: dict[str, CpuGroup]) -> None:
    attic = machines[0]
    for machine in machines:
        copy_model(machine)

    shown = type_lines(machines, documented_commands("docs/tutorial.md"), groups)

    project = attic.files / "examples" / "spirals"
    assert float(re.findall(r"accuracy: (\S+)", shown[FIRST_RUN])[-1]) > 0.9
    assert_sweep_finished_on_both(shown[FOLLOW], project / "runs")
    evaluated = re.findall(r"runs/(\S+): test accuracy", shown[EVALUATION])
    assert sorted(evaluated) == [*RATES, "first", "longer"]
    assert (project / "runs" / "both" / "checkpoint.pt").exists()
    assert (project / "runs" / "long" / "checkpoint.pt").exists()
    assert "The job continues the training after step" in shown[SHARED_TRAINING]
    assert "greedw.train(model, loader, optimizer" in shown[PLAIN_LOOP]
    assert "Machines: attic and desk" in shown["greedw run --together loop.py"]
    assert "1 of 2 members" in shown["greedw status"]
    assert machines_with_samples(shown["greedw jobs audit"]) == set(NAMES)
