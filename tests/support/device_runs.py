"""Runs tests and programs on the device of ``strict_device``, outside pytest's process."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

_ROOT = Path(__file__).parents[2]

ON_DEVICE = f"""
import importlib, sys
sys.path.append({str(_ROOT)!r})
strict_device = importlib.import_module(".strict_device", "tests.support")
"""
"""The first lines of a program that registers the device. The module is not bundled, because greedw
would treat its counters and its generator as the program's state. Its name is relative, because
greedw would otherwise require an installed package ``tests``."""

DEVICE_VARIABLE = "PYTEST_DEVICE"

_SOURCES = {
    name: Path(__file__).with_name(f"{name}.py").read_bytes().hex()
    for name in ("strict_device", "script_device", "gpu_libraries")
}

ON_SCRIPT_DEVICE = f"""
import os, sys, types
if any(name.lower() == {DEVICE_VARIABLE.lower()!r} for name in os.environ):
    for name, source in {_SOURCES!r}.items():
        name = "tests.support." + name
        exec(bytes.fromhex(source), vars(sys.modules.setdefault(name, types.ModuleType(name))))
"""
"""The first lines of a script that has a GPU in the processes with ``DEVICE_VARIABLE``. They name
no file and no variable, because greedw would treat those as parts of the script."""


def peak_bytes(device: Path) -> int:
    """Return the most memory that the processes on a ``script_device`` have reserved together."""
    return int.from_bytes(device.read_bytes()[:8], sys.byteorder)


def run_on_device(function: Callable[..., object], *arguments: object) -> str:
    """Call a module-level function in a new process that has the device, and return its output.

    The arguments must be literals or paths. The test fails if the function raises.
    """
    script = (
        f"{ON_DEVICE}from pathlib import PosixPath\n"
        f"importlib.import_module({function.__module__!r}).{function.__name__}(*{arguments!r})"
    )
    command = [sys.executable, "-X", "faulthandler", "-c", script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=400, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
