"""Startup and standard streams of the command, run as a subprocess."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from greedw_p2p.errors import Exit

INTERRUPTED_WHILE_LOADING: Final = """
import os, signal, sys
from greedw_cli.app import main

class CtrlC:
    def find_spec(self, name, path=None, target=None):
        if name == module:
            os.kill(os.getpid(), signal.SIGINT)

module = sys.argv[1]
sys.argv = ["greedw", *sys.argv[2:]]
sys.meta_path.insert(0, CtrlC())
main()
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("module", "command"),
    [("typer", "--version"), ("greedw_cli.observation.status", "status"), ("numpy", "demo")],
)
def test_ctrl_c_during_import_exits_silently_with_130(module: str, command: str) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", INTERRUPTED_WHILE_LOADING, module, command],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (Exit.INTERRUPTED, "", "")


def run_in_shell(line: str) -> "subprocess.CompletedProcess[str]":
    """Run a shell command line in which ``greedw`` is the command under test."""
    script = f'greedw() {{ "{sys.executable}" -P -m greedw_cli "$@"; }}; {line}'
    return subprocess.run(
        ["sh", "-c", script], capture_output=True, text=True, timeout=30, check=False
    )


@pytest.mark.slow
def test_command_does_not_import_modules_of_other_commands() -> None:
    script = "import sys, greedw_cli.app as a; sys.argv = ['greedw', 'paths']\ntry: a.main()\n"
    script += "finally: print(sorted({'numba', 'greedw_cli.experiments.demo'} & set(sys.modules)))"
    done = subprocess.run(
        [sys.executable, "-P", "-c", script],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()[-1]) == (Exit.DONE, "[]")


@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this machine has no /dev/full")
@pytest.mark.parametrize("command", ["paths --json", "config show", "--help", "--version"])
def test_full_output_device_gives_a_readable_error(command: str) -> None:
    done = run_in_shell(f"greedw {command} > /dev/full")
    assert done.returncode == Exit.FAILED
    first, *rest = done.stderr.splitlines()
    assert first == f"error: cannot write to standard output: {os.strerror(28)}"
    assert len(rest) == 1


@pytest.mark.slow
def test_closed_stdout_is_an_error_and_closed_stderr_is_not(
    tmp_path: Path,
) -> None:
    done = run_in_shell("greedw paths >&-")
    assert (done.returncode, done.stderr.splitlines()[0]) == (
        Exit.FAILED,
        "error: standard output is closed",
    )
    done = run_in_shell(f"greedw status --state-dir {tmp_path} 2>&-")
    assert (done.returncode, done.stdout) == (Exit.NOT_RUNNING, "")


@pytest.mark.slow
def test_broken_pipe_is_not_an_error() -> None:
    assert run_in_shell("greedw paths | true").stderr == ""
