"""Runs the tutorial line by line in a shell on each of its machines."""

import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.support.faulty_namespaces import FaultyNamespaces, namespaces_are_allowed

TUTORIAL: Final = Path(__file__).parents[2] / "docs" / "tutorial.md"
LINE_S: Final = 120.0
MACHINES: Final = ("attic", "desk", "shed")
MBIT: Final = 100.0
"""A typical home network. On faster links the job would saturate the CPUs throughout."""

TYPED: Final = re.compile(r"^(attic|desk|shed)\$ (.+)$", re.MULTILINE)
ADDRESS: Final = re.compile(r"192\.0\.2\.1([456])")
DONE: Final = "exit status:"


class Terminal:
    """A shell on one machine, with its own home directory."""

    def __init__(self, prefix: list[str], home: Path) -> None:
        home.mkdir()
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._shell = subprocess.Popen(
            [*prefix, "bash", "--noprofile", "--norc"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=home,
            env={"HOME": str(home), "PATH": path, "LANG": "C.UTF-8", "TERM": "dumb"},
        )
        self.type("set -m")

    def type(self, line: str) -> str:
        """Run a line, check that it succeeds, and return its output."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        self._shell.stdin.write(f"{line}\necho {DONE} $?\n".encode())
        self._shell.stdin.flush()
        printed, until_s = b"", time.monotonic() + LINE_S
        while not (done := re.search(rf"^{DONE} (\d+)$".encode(), printed, re.MULTILINE)):
            ready, _, _ = select.select([self._shell.stdout], [], [], until_s - time.monotonic())
            assert ready, f"{line!r} did not end within {LINE_S} s: {printed.decode()}"
            printed += os.read(self._shell.stdout.fileno(), 65_536)
        output = printed[: done.start()].decode()
        assert done.group(1) == b"0", f"{line!r} failed: {output}"
        return output

    def close(self) -> None:
        """Kill the shell's background jobs and exit the shell."""
        self._shell.communicate(b"kill -9 $(jobs -p); exit\n", LINE_S)


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[dict[str, Terminal]]:
    if not namespaces_are_allowed():
        pytest.skip("network namespaces need root")
    network = FaultyNamespaces(MACHINES)
    opened: dict[str, Terminal] = {}
    try:
        for name in MACHINES:
            network.limit(name, MBIT)
            opened[name] = Terminal(network.prefix_of(name), tmp_path / name)
        yield opened
    finally:
        for terminal in opened.values():
            terminal.close()
        network.close()


@pytest.mark.slow
def test_tutorial_works_as_written(terminals: dict[str, Terminal]) -> None:
    token = ""
    typed: list[tuple[str, str]] = TYPED.findall(TUTORIAL.read_text(encoding="utf-8"))
    assert {machine for machine, _ in typed} == set(MACHINES)
    for machine, line in typed:
        # Host addresses start at 14 in the tutorial and at 1 in the namespaces.
        line_here = ADDRESS.sub(lambda found: f"198.18.0.{int(found[1]) - 3}", line)
        output = terminals[machine].type(line_here.replace("gw1-...", token))
        sys.stdout.write(f"{machine}$ {line}\n{output}")
        if "greedw invite" in line:
            token = output.split()[-1]
