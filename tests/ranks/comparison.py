"""Runs the samples with gloo, and compares the results that they record."""

import json
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

SAMPLES = Path(__file__).parent / "samples"
WAIT_S = 400.0

_ROOT = Path(__file__).parents[2]


def needs(*packages):
    """Return the marks of a test that runs these packages in other processes."""
    missing = [name for name in packages if find_spec(name) is None]
    skip = pytest.mark.skipif(bool(missing), reason=f"needs {missing}")
    return [skip, pytest.mark.slow, pytest.mark.timeout(2 * WAIT_S)]


def enter_project(directory, monkeypatch):
    shutil.copytree(SAMPLES, directory, ignore=shutil.ignore_patterns("mirrored_rank.py"))
    for path in "examples/ddp.py", "tests/support/strict_device.py":
        shutil.copy(_ROOT / path, directory)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def run_with_gloo(modules, *commands):
    """Run commands as three ranks in ``../gloo``, a copy of the project; return their output."""
    directory = shutil.copytree(".", "../gloo")
    command = sys.executable, "forked_gloo.py", modules, *commands
    done = subprocess.run(
        command, cwd=directory, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def recorded(name):
    """Return each rank's result of a case."""
    return json.loads(Path(f"{name}.json").read_text())


def assert_same_as_gloo(names):
    for name in names:
        for found, expected in zip(recorded(name), recorded(f"../gloo/{name}"), strict=True):
            assert expected, name
            assert found == pytest.approx(expected, abs=2e-6, nan_ok=True), name
