"""A machine with a GPU needs a C compiler and Python's headers. A script replaces nvidia-smi."""

import os
import subprocess
import sys

import pytest

from greedw_cli.diagnosis import compiler
from greedw_p2p.compute.program_errors import ProgramError, UnsuitableDeviceError, wrap_user_errors


def add_program(path, script):
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


def test_each_missing_part_is_named_only_on_a_machine_with_a_gpu(tmp_path, monkeypatch):
    def warning():
        return "".join(f"{one.text} {one.advice}" for one in compiler.compiler_findings(tmp_path))

    add_program(tmp_path / "python", f"echo 3.12 {tmp_path}")
    monkeypatch.setenv("GREEDW_PYTHON", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(compiler, "may_have_gpu", lambda _: False)
    assert not warning()
    monkeypatch.setattr(compiler, "may_have_gpu", lambda _: True)
    monkeypatch.setenv("GREEDW_DEVICE", "cpu")
    assert not warning()
    monkeypatch.setenv("GREEDW_DEVICE", "auto")
    assert "no C compiler (gcc or clang)" in warning()
    add_program(tmp_path / "clang", "exit 1")
    assert "Python.h is missing" in warning()
    assert "apt install gcc python3.12-dev" in warning()
    (tmp_path / "Python.h").touch()
    assert "clang cannot compile" in warning()
    add_program(tmp_path / "gcc", "exit 0")
    assert not warning()


@pytest.mark.slow
def test_up_warns_in_one_line_and_succeeds(tmp_path):
    add_program(tmp_path / "nvidia-smi", "echo GPU-a")
    variables = {"CC": "absent-cc", "CUDA_VISIBLE_DEVICES": "0", "GREEDW_DEVICE": "auto"}
    environment = os.environ | variables | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    def run(*words):
        command = sys.executable, "-m", "greedw_cli", *words, "--state-dir", tmp_path / "node"
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=300, check=True
        )

    try:
        errors = run("up", "--listen", "127.0.0.1:0", "--yes", "--json").stderr
    finally:
        run("shutdown")

    (line,) = (one for one in errors.splitlines() if "absent-cc" in one)
    assert line.startswith("warning: ")
    assert "gcc and python3-dev" in line


@pytest.mark.parametrize(
    ("error", "is_unsuitable"),
    [
        (RuntimeError("Failed to find C compiler. Please specify via CC"), True),
        (RuntimeError("backend='inductor' raised:\nNo working C++ compiler found"), True),
        (RuntimeError("g++ -I" * 500 + "\nfatal error: Python.h: No such file"), True),
        (subprocess.CalledProcessError(1, ["gcc", "-o", "build/cuda_utils.so", "-lcuda"]), True),
        (subprocess.CalledProcessError(1, ["gcc", "mine.c"]), False),
    ],
)
def test_compiler_error_leaves_only_this_machine_out(tmp_path, error, is_unsuitable):
    pytest.importorskip("torch")
    from greedw_p2p.scripts.machine.script_device import naming_unsuitable_device  # noqa: PLC0415

    with (
        pytest.raises(ProgramError) as raised,
        naming_unsuitable_device(),
        wrap_user_errors(tmp_path, "the first step"),
    ):
        raise error

    assert isinstance(raised.value, UnsuitableDeviceError) is is_unsuitable
    assert ("python3-dev" in str(raised.value)) is is_unsuitable
