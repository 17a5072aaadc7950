"""Runs the test script with ``python`` or with ``greedw run``, and reads its results."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_cli.diagnosis.training.device_monitor import DeviceMonitor
from greedw_cli.diagnosis.training.processes import child_process, error_text, stderr_lines
from greedw_daemon.system.gpus import GPUS_VARIABLE
from greedw_daemon.worker.hosting.process import ProcessExit
from greedw_p2p.programs.device_turn import TURNS_VARIABLE

SCRIPT: Final = Path(__file__).with_name("script.py")
RUN_NAME: Final = "greedw-doctor"
GREEDW: Final = (sys.executable, "-P", "-m", "greedw_cli")

RUN_TIMEOUT_S: Final = 600.0
"""Enough for a member to compile the model, or for the steps on a link of 20 Mbit/s."""


class ScriptFailedError(Exception):
    """The script has ended with an error, or has not ended in time."""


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
        return self._run([self.interpreter], directory, arguments)

    def with_greedw(
        self, directory: Path, arguments: Sequence[str], *, has_ranks: bool
    ) -> ScriptOutcome:
        """Run the script on all members. The run may continue after an exception."""
        mode = ["--ranks", "all"] if has_ranks else ["--together"]
        command = [*GREEDW, "run", "--state-dir", str(self.state_dir), *mode]
        return self._run(command, directory, arguments)

    def _monitored_gpu(self) -> str:
        """Return the only GPU that the script may see, because Trainer would use all of them."""
        kind, _, index = self.monitor.setup.device.partition(":")
        if kind != "cuda":
            return ""
        visible = self.environment.get(GPUS_VARIABLE)
        return visible.split(",")[int(index)] if visible else index

    def _run(
        self, launcher: Sequence[str], directory: Path, arguments: Sequence[str]
    ) -> ScriptOutcome:
        environment = {**self.environment, GPUS_VARIABLE: self._monitored_gpu()}
        environment[TURNS_VARIABLE] = "1"  # as for a model that fills the GPU
        directory.mkdir(parents=True)
        script = shutil.copyfile(SCRIPT, directory / f"{RUN_NAME}.py")
        self.monitor.start_measurement()
        started_s = time.monotonic()
        with child_process([*launcher, script.name, *arguments], directory, environment) as process:
            try:
                process.communicate(timeout=RUN_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                problem = f"did not end within {RUN_TIMEOUT_S:g} s"
            else:
                problem = str(ProcessExit(process.returncode, "")) if process.returncode else ""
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
