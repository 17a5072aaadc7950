"""Spawning of a worker process, and the description of its exit."""

import json
import os
import signal
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

import greedw_p2p
from greedw_daemon.system.gpus import isolate_gpu
from greedw_daemon.upgrading.installation import DISTRIBUTION
from greedw_daemon.worker.hosting.run_variables import run_variables
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.program_errors import install_command
from greedw_p2p.compute.shipping.start_variables import with_start_variables
from greedw_p2p.errors import DataSetError

THREAD_CAPS: Final = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMBA_NUM_THREADS",
)
"""Thread limits. The libraries read them on import, before the worker could set them."""

_MODULE: Final = "greedw_daemon.worker.main"
_PASSIVE_WAIT: Final = {"OMP_WAIT_POLICY": "PASSIVE"}
"""Makes waiting OpenMP threads yield their cores, unless the user has set a policy. By default they
spin. On a busy machine, which is common for greedw, spinning made a small PyTorch network take four
times the wall time and four times the CPU time."""

SERVICE_VARIABLES: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS")
"""Variables of the daemon's systemd protocol, which its children must not inherit."""


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """A process's exit: its ``subprocess`` return code and its last lines of output."""

    return_code: int
    last_lines: str

    def __str__(self) -> str:
        if self.return_code >= 0:
            return f"ended with exit status {self.return_code}"
        number = -self.return_code
        try:
            name = signal.Signals(number).name
        except ValueError:  # a real-time signal
            return f"died: signal {number}"
        message = f"died: signal {number} ({name}: {str(signal.strsignal(number)).lower()})"
        if number == signal.SIGKILL:
            return f"{message}; the kernel sends it when memory runs out (see journalctl -k)"
        return message


def inherited_variables() -> dict[str, str]:
    """Return the variables that this daemon gives to every process with a user's code."""
    kept = run_variables(os.environ)
    return {name: value for name, value in kept.items() if name not in SERVICE_VARIABLES}


def worker_environment(
    threads: int,
    resources: WorkerResources | None = None,
    inherited: Mapping[str, str] | None = None,
) -> dict[str, str]:
    """Return a worker's environment, which limits BLAS and numba to ``threads`` threads.

    The job decides the hash seed and the other start variables. Output is unbuffered, because
    workers exit without flushing. ``inherited`` replaces this daemon's variables for runs.
    """
    environment = inherited_variables() if inherited is None else dict(inherited)
    if resources is not None and resources.python is not None:  # as in an activated environment
        environment["PATH"] = (
            f"{Path(resources.python).parent}:{environment.get('PATH', os.defpath)}"
        )
    if threads > 1:
        environment = _PASSIVE_WAIT | environment
    own = (resources or WorkerResources()).start_variables
    environment = with_start_variables(environment, own)
    return environment | dict.fromkeys(THREAD_CAPS, str(threads)) | {"PYTHONUNBUFFERED": "1"}


def spawn(
    channel: int, memory: int, stderr: int, threads: int, program: WorkerResources | None
) -> subprocess.Popen[bytes]:
    """Start a new interpreter that inherits only the channel, the memory and stderr.

    For a ``program``, ``threads`` applies to the libraries that it uses. Otherwise greedw's kernels
    use the threads, and the libraries that they call are single-threaded. The worker sees only its
    own GPU, because scripts count and select GPUs before greedw places the model.

    The worker runs in its own session, because Ctrl-C in a terminal signals the whole process
    group, and only the daemon may decide to stop it. ``-P`` keeps a file in the daemon's working
    directory from shadowing a greedw module.
    """
    resources = program or WorkerResources()
    numbers = channel, memory, os.getpid(), threads, resources.loaders
    device, gpu_variables = isolate_gpu(resources.device, os.environ)
    texts = device, resources.python or ""
    return subprocess.Popen(  # noqa: S603 - greedw's own module, with the configured interpreter
        [resources.interpreter, "-P", "-m", _MODULE, *map(str, numbers), *texts],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=stderr,
        env=worker_environment(threads if program else 1, resources) | gpu_variables,
        pass_fds=(channel, memory),
        start_new_session=True,
    )


_SETTING: Final = "python"


def interpreter_error(python: str, problem: str) -> DataSetError:
    """Return the error for an interpreter that cannot run programs, with an install hint."""
    return DataSetError(
        f"{python}, the interpreter for programs ({_SETTING}), {problem}",
        hint=f"install the daemon's greedw there: {greedw_install_command(python)}",
    )


def greedw_install_command(python: str) -> str:
    """Return the shell command that installs the daemon's greedw for an interpreter."""
    return install_command([_requirement()], python)


def _requirement() -> str:
    """Return the pip requirement that installs the running greedw."""
    directory = Path(greedw_p2p.__file__).parent.parent
    if (directory / "pyproject.toml").is_file():  # running from a source tree
        return str(directory)
    try:
        installed_package = distribution(DISTRIBUTION)
    except PackageNotFoundError:  # an upgrade is replacing the package
        return DISTRIBUTION
    # direct_url.json (PEP 610) records where pip found the package, unless that was an index.
    url = urlsplit(
        str(json.loads(installed_package.read_text("direct_url.json") or "{}").get("url", ""))
    )
    source = Path(unquote(url.path))
    if url.scheme == "file" and source.exists():
        return str(source)
    return f"{DISTRIBUTION}=={installed_package.version}"
