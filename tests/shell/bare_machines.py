"""The README and the tutorial, typed line by line on two bare machines.

The test takes minutes and 5 GB of disk, so pytest collects it only by name, as root and with
PyTorch, transformers and accelerate installed::

    pytest -s tests/shell/bare_machines.py
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement

from greedw_daemon.system.cpu_group import CpuGroup
from greedw_p2p.errors import Exit
from tests.support.ssh_hosts import ROOT, Machine, documented_commands, ssh_machines

NAMES: Final = ("attic", "desk")
REFUSED: Final = "greedw run plain_loop.py"
STEP_S: Final = 900.0
NO_CTRL_C: Final = ("env", "--ignore-signal=INT")
"""Ctrl-C must end the typed command, but not the processes that enter the machine."""


def download_wheels(directory: Path) -> None:
    """Download the installed versions, which selects the installed build of PyTorch if possible."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    names = [Requirement(one).name for one in project["dependencies"]]
    pins = [
        f"{name}=={metadata.version(name).partition('+')[0]}"
        for name in (*names, "torch", "transformers", "accelerate")
    ]
    command = [sys.executable, "-m", "pip", "download", "-qq", "-d", directory, "setuptools", *pins]
    subprocess.run(command, check=True, timeout=STEP_S)
    directory.chmod(0o755)


def copy_source(machine: Machine) -> None:
    """Copy greedw's source into a machine's home directory, and start its shell there."""
    ignored = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "tests")
    shutil.copytree(ROOT, machine.files / "greedw-p2p", symlinks=True, ignore=ignored)
    (machine.files / ".shell").write_text("PWD=~/greedw-p2p\n")
    subprocess.run(["chown", "-R", str(machine.user_id), machine.files], check=True)


def type_line(machine: Machine, line: str) -> str:
    """Run a line with the directory and variables that the last one left; return its output."""
    is_interrupted = line.startswith("greedw run --together train.py 100")
    answers = {"'epoch'": "\x03"} if is_interrupted else {"[y/N]": "y\n"}
    started_s = time.monotonic()
    typed = f"env --default-signal=INT {line}" if is_interrupted else line
    script = f'. ~/.shell; cd "$PWD"; {typed} && export -p > ~/.shell'
    code, shown = machine.type(script, answers, timeout_s=STEP_S)
    sys.stdout.write(f"$ {line}\n{shown}[{time.monotonic() - started_s:.0f} s]\n")
    expected = Exit.FAILED if line == REFUSED else Exit.DONE
    assert code == (Exit.INTERRUPTED if is_interrupted else expected)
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


@pytest.mark.timeout(4 * STEP_S)
def test_script_trains_on_two_bare_machines(tmp_path: Path, groups: dict[str, CpuGroup]) -> None:
    # desk is like Debian without the package python3-venv.
    missing = {"attic": [], "desk": ["ensurepip"]}
    machines = [
        Machine(name, missing_modules=missing[name], prefix=[*NO_CTRL_C, *group.command_prefix()])
        for name, group in groups.items()
    ]
    attic, lines = machines[0], documented_commands("docs/tutorial.md")
    attic.variables["PIP_NO_COMPILE"] = "false"  # pip's --no-compile, which saves minutes
    demo, tests, *others = documented_commands("README.md")
    assert tests.endswith("pytest")  # .ci/run follows this line
    assert set(others) <= set(lines)
    download_wheels(tmp_path / "wheels")
    with ssh_machines(tmp_path, machines, tmp_path / "wheels"):
        copy_source(attic)
        assert "all 4 replicas are identical" in type_line(attic, demo)
        shown = {}
        for line in lines:
            if line.startswith("greedw run"):
                for group in groups.values():
                    group.limit(min(1.0, len(os.sched_getaffinity(0)) / len(groups)))
            shown[line] = type_line(attic, line)
        assert (
            float(re.findall(r"(?m)^accuracy: (\S+)", shown["greedw run --together train.py"])[0])
            > 0.5
        )
        assert (attic.files / "nouns" / "model" / "model.safetensors").exists()
        assert "greedw.train(model, loader, optimizer" in shown[REFUSED]
        assert "Machines: attic and desk" in shown["greedw run --together loop.py"]
        assert "1 of 2 members" in shown["greedw status"]
        computed = re.findall(r"(\w+): [1-9][\d,]* \w+ \(", shown["greedw jobs audit"])
        assert set(computed) == set(NAMES)
    for name in (*NAMES, "wheels"):
        shutil.rmtree(tmp_path / name)
