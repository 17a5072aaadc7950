"""Runs the test script with ``python`` or with ``greedw run``, and reads its results."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_cli.diagnosis.training.device_monitor import DeviceMonitor
from greedw_cli.diagnosis.training.processes import child_process, error_text, stderr_lines
from greedw_daemon.system.gpus import GPUS_VARIABLE
from greedw_daemon.worker.hosting.process import ProcessExit
from greedw_p2p.compute.programs.device_turn import TURNS_VARIABLE

SCRIPT: Final = Path(__file__).with_name("script.py")
RUN_NAME: Final = "greedw-doctor"
GREEDW: Final = (sys.executable, "-P", "-m", "greedw_cli")

RUN_TIMEOUT_S: Final = 600.0
"""Enough for a member to compile the model, or for the steps on a link of 20 Mbit/s."""

_POLL_S: Final = 1.0


class StartOptions(Enum):
    """The ways in which a case reaches the other machines, with their options of ``greedw run``."""

    TOGETHER = "--together"
    RANKS = "--ranks all"
    HAND_OVER = ""


class ScriptFailedError(Exception):
    """The script has ended with an error, or has not ended in time."""


class PythonFailedError(ScriptFailedError):
    """The script has failed without greedw."""


@dataclass(frozen=True, slots=True)
class ScriptOutcome:
    """The results of one run. ``update`` is the change of all weights."""

    method: str
    losses: Sequence[float]
    evaluations: Sequence[float]
    update: NDArray[np.float32]
    step_s: float
    total_s: float
    peak_bytes: int = 0
    context_bytes: int = 0
    """The device memory outside PyTorch's allocator. It is valid only under ``python``."""

    notes: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class ScriptRunner:
    """Runs the script, each time in a new directory. The methods raise ScriptFailedError."""

    state_dir: Path
    interpreter: str
    environment: Mapping[str, str]
    monitor: DeviceMonitor

    def with_python(self, directory: Path, arguments: Sequence[str]) -> ScriptOutcome:
        """Run the script without greedw."""
        try:
            return self._run([self.interpreter], directory, arguments, {}, lambda: None)
        except ScriptFailedError as error:
            raise PythonFailedError(str(error)) from error

    def with_greedw(
        self,
        directory: Path,
        arguments: Sequence[str],
        start: StartOptions,
        poll: Callable[[], None] = lambda: None,
    ) -> ScriptOutcome:
        """Run the script on all members. The run may continue after an exception."""
        command = [*GREEDW, "run", "--state-dir", str(self.state_dir), *start.value.split()]
        # A small model must take turns like one that fills the GPU.
        variables = {TURNS_VARIABLE: "1"} if start is StartOptions.TOGETHER else {}
        return self._run(command, directory, arguments, variables, poll)

    def _monitored_gpu(self) -> str:
        """Return the only GPU that the script may see, because Trainer would use all of them."""
        kind, _, index = self.monitor.setup.device.partition(":")
        if kind != "cuda":
            return ""
        visible = self.environment.get(GPUS_VARIABLE)
        return visible.split(",")[int(index)] if visible else index

    def _run(
        self,
        launcher: Sequence[str],
        directory: Path,
        arguments: Sequence[str],
        variables: Mapping[str, str],
        poll: Callable[[], None],
    ) -> ScriptOutcome:
        environment = {**self.environment, **variables, GPUS_VARIABLE: self._monitored_gpu()}
        directory.mkdir(parents=True)
        script = shutil.copyfile(SCRIPT, directory / f"{RUN_NAME}.py")
        self.monitor.start_measurement()
        started_s = time.monotonic()
        with child_process([*launcher, script.name, *arguments], directory, environment) as process:
            problem = _wait(process, poll)
        if problem:
            raise ScriptFailedError(f"{problem}\n{error_text(directory)}".strip())
        result = json.loads((directory / "result.json").read_bytes())
        notes = (one for one in stderr_lines(directory) if one.startswith(("note: ", "warning: ")))
        return ScriptOutcome(
            result["method"],
            result["losses"],
            result["evaluations"],
            np.load(directory / "update.npy"),
            result["step_s"],
            time.monotonic() - started_s,
            self.monitor.peak_bytes(),
            max(result["other_bytes"] - self.monitor.idle_bytes, 0),
            tuple(dict.fromkeys(notes)),
        )


def _wait(process: subprocess.Popen[bytes], poll: Callable[[], None]) -> str:
    """Call ``poll`` until a process has ended. Return its problem, which is empty on success."""
    deadline_s = time.monotonic() + RUN_TIMEOUT_S
    while (left_s := deadline_s - time.monotonic()) > 0:
        with suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=min(left_s, _POLL_S))
            return str(ProcessExit(process.returncode, "")) if process.returncode else ""
        poll()
    return f"did not end within {RUN_TIMEOUT_S:g} s"
