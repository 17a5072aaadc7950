"""The processes of a timed command, on one machine or on several."""

import contextlib
import subprocess
from collections.abc import Sequence
from pathlib import Path

from network.peers import clean_environment


class Commands:
    """One command line for each of the first machines, with a common directory and output file."""

    def __init__(self, lines: Sequence[Sequence[str]], directory: Path, output: Path) -> None:
        self._lines = lines
        self._directory = directory
        self._output = output
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, machine: int) -> None:
        """Start a machine's command, or start it again after ``kill``."""
        with self._output.open("ab") as sink:
            self._processes[machine] = subprocess.Popen(  # noqa: S603 - our own scripts
                self._lines[machine],
                cwd=self._directory,
                env=clean_environment(),
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
            )

    def kill(self, machine: int) -> None:
        """Kill a machine's command. Its exit code does not count."""
        with self._processes.pop(machine) as process:
            process.kill()

    def exit_codes(self, wait_s: float) -> list[int | None]:
        """Wait briefly for the commands, and return their codes; None for a running one."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in self._processes.values():
                process.wait(wait_s)
        return [process.poll() for process in self._processes.values()]

    def close(self) -> None:
        """Kill the remaining commands."""
        for machine in list(self._processes):
            self.kill(machine)
