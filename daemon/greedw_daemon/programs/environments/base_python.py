"""The Python on which an environment is built, and the packages that it passes on."""

import os
import subprocess
import sys
import venv
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from uv import find_uv_bin

from greedw_daemon.programs.environments.other_interpreter import interpreter_at
from greedw_daemon.programs.environments.uv_process import BuildSteps
from greedw_p2p.compute.shipping.distributions import Inventory
from greedw_p2p.compute.shipping.interpreter import Interpreter
from greedw_p2p.errors import DataSetError

_FIND_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Base:
    """An interpreter. An environment on it also imports the packages in ``path``."""

    python: str
    version: str
    path: Sequence[str]
    sites: Sequence[str]
    inventory: Inventory

    @classmethod
    def with_packages(cls, interpreter: Interpreter) -> Self:
        """Return the base of an overlay."""
        path, sites = interpreter.path, interpreter.sites
        return cls(interpreter.python, interpreter.version, path, sites, interpreter.inventory)

    @classmethod
    def bare(cls, interpreter: Interpreter) -> Self:
        """Return the base of an environment that has only its own packages."""
        return cls(interpreter.python, interpreter.version, (), (), Inventory([]))

    def create(self, environment: Path, steps: BuildSteps) -> None:
        """Create an empty virtual environment; raises DataSetError and OSError."""
        if self.python == sys.executable:
            venv.create(environment, symlinks=True)
        else:
            steps.uv(["venv", f"--python={self.python}", str(environment)], environment.parent, {})


def find_python(specifier: str, installed: Path) -> Interpreter | None:
    """Return one of the machine's interpreters with a version, or one that greedw has installed."""
    pyenv = Path(os.environ.get("PYENV_ROOT") or os.path.expanduser("~/.pyenv"))
    # pyenv puts only its selected versions on the PATH.
    path = os.pathsep.join([*os.get_exec_path(), *sorted(map(str, pyenv.glob("versions/*/bin")))])
    command = [find_uv_bin(), "python", "find", "--system", "--no-project", "--no-cache", specifier]
    own = [{"UV_PYTHON_INSTALL_DIR": str(installed)}] if installed.exists() else []
    for variables in (*own, {"PATH": path}):
        try:
            done = subprocess.run(  # noqa: S603 - the specifier's pattern excludes options and paths
                command,
                cwd=os.sep,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=_FIND_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise DataSetError(f"the search for Python has not ended: {error}") from error
        if not done.returncode:
            return interpreter_at(os.fsdecode(done.stdout.strip()))
    return None


def install_python(specifier: str, installed: Path, steps: BuildSteps) -> None:
    """Download an interpreter into a directory, and change nothing else; raises UvError."""
    arguments = "python", "install", "--no-bin", f"--install-dir={installed}", specifier
    steps.uv(arguments, installed.parent, {})
