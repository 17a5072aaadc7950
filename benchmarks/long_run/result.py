"""The script's project, and the comparison of its result with that of ``python``."""

import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from contest.measurement import VARIABLES
from contest.rows import EMULATION, MODELS
from greedw_p2p.errors import DaemonError
from network.peers import clean_environment

SCRIPT: Final = "soak_trainer.py"
LOSS: Final = re.compile(r"^step (\d+) (training|held-out) (\S+) at ", re.MULTILINE)
TOLERANCE: Final = 1e-5


class Project:
    """A directory with the script, and after a run with its output and its weights."""

    def __init__(self, path: Path) -> None:
        """Create the directory."""
        self.path: Final = path
        self.output: Final = path.with_suffix(".txt")
        self.weights: Final = path / "weights.npy"
        path.mkdir()
        (path / "pyproject.toml").touch()  # otherwise, the project would be this repository
        for name in (SCRIPT, "minilm_trainer.py", *EMULATION):
            shutil.copy(MODELS / name, path)

    def start(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a command in the directory."""
        with self.output.open("wb") as sink:
            return subprocess.Popen(  # noqa: S603 - our own script
                ["env", *VARIABLES, *command],  # noqa: S607
                cwd=self.path,
                env=clean_environment(),
                stdin=subprocess.DEVNULL,
                stdout=sink,
                stderr=sink,
            )

    def losses(self) -> list[tuple[str, str, str]]:
        """Return the step, the kind and the value of each printed loss."""
        return LOSS.findall(self.output.read_text(encoding="utf-8", errors="replace"))


def run_python(path: Path, arguments: Sequence[str]) -> Project:
    """Run the script without greedw and without an emulated device; raises DaemonError."""
    project = Project(path)
    with project.start([sys.executable, SCRIPT, *arguments]) as process:
        try:
            if code := process.wait():
                raise DaemonError(f"python has ended with {code}; see {project.output}")
        finally:
            process.kill()
    return project


def deviation(found: Project, python: Project) -> float:
    """Return the largest relative difference of any loss or of the final weights.

    Raises:
        DaemonError: a step or an evaluation is missing or repeated.
    """
    losses, expected = found.losses(), python.losses()
    if not expected or [line[:2] for line in losses] != [line[:2] for line in expected]:
        raise DaemonError(f"{found.output} has other steps than {python.output}")
    pairs = zip(losses, expected, strict=True)
    differences = [abs(float(ours[2]) / float(theirs[2]) - 1) for ours, theirs in pairs]
    weights = np.load(python.weights)
    distance = np.linalg.norm(np.load(found.weights) - weights) / np.linalg.norm(weights)
    return float(np.max([*differences, distance]))  # unlike max(), this keeps a NaN


def check_result(found: Project, arguments: Sequence[str]) -> str:
    """Compare a run with ``python``, check that this detects a lost batch, and describe both.

    Raises:
        DaemonError: either check fails.
    """
    steps = int(found.losses()[-1][0])
    arguments = [*arguments, f"--last-step={steps}"]
    python = run_python(found.path.with_name("python"), arguments)
    actual = deviation(found, python)
    if not actual <= TOLERANCE:
        raise DaemonError(f"the result in {found.output} differs from python's by {actual:.1e}")
    # A late batch has the smallest learning rate, and so the least effect.
    arguments.append(f"--lost-step={steps * 9 // 10}")
    lost = deviation(run_python(found.path.with_name("lost-batch"), arguments), python)
    if lost <= TOLERANCE:
        raise DaemonError(f"the comparison would miss a lost batch, whose effect is {lost:.1e}")
    return (
        f"All losses and the final weights differ from python's by at most {actual:.1e}. "
        f"The tolerance is {TOLERANCE:.0e}, and one lost batch gives {lost:.1e}."
    )
