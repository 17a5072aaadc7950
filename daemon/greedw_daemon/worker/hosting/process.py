"""How a worker's process is started, and how it has ended, in words."""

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
from greedw_daemon.upgrading.installation import DISTRIBUTION
from greedw_daemon.worker.equipment import Equipment
from greedw_p2p.errors import DataSetError
from greedw_p2p.programs.faults import install_command

_THREAD_CAPS: Final = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMBA_NUM_THREADS",
)
"""Read when the libraries load, before the worker could set anything."""

_MODULE: Final = "greedw_daemon.worker.main"
_PATIENT: Final = {"OMP_WAIT_POLICY": "PASSIVE"}
"""Threads of OpenMP that wait for each other give up their cores, unless the user has said how they
wait. By default they spin: beside other work, a small network then took PyTorch four times as long
and four times the processor time, and here there is often other work."""

_PYTHON: Final = {"PYTHONHASHSEED": "0", "PYTHONUNBUFFERED": "1"}

_SERVICE_VARIABLES: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS")
"""The daemon's conversation with systemd is no business of its workers."""


@dataclass(frozen=True, slots=True)
class ProcessEnd:
    """How a process ended: its return code as ``subprocess`` has it, and its last lines."""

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
        said = f"died: signal {number} ({name}: {str(signal.strsignal(number)).lower()})"
        if number == signal.SIGKILL:
            return f"{said}; the kernel does that when memory runs out (see journalctl -k)"
        return said


def worker_environment(
    threads: int, equipment: Equipment | None = None, daemon: Mapping[str, str] = os.environ
) -> dict[str, str]:
    """Return the environment of a worker whose BLAS and numba use ``threads`` at most.

    Sets of texts have the same order in all workers: a user's program may number words by one. What
    it prints is written at once: workers end without ceremony.
    """
    ours = {name: v for name, v in daemon.items() if name not in _SERVICE_VARIABLES}
    if equipment is not None and equipment.python is not None:  # as if it were activated
        ours["PATH"] = f"{Path(equipment.python).parent}:{ours.get('PATH', os.defpath)}"
    if threads > 1:
        ours = _PATIENT | ours
    return ours | dict.fromkeys(_THREAD_CAPS, str(threads)) | _PYTHON


def spawn(
    channel: int, memory: int, stderr: int, threads: int, program: Equipment | None
) -> subprocess.Popen[bytes]:
    """Start a fresh interpreter that has two descriptors from us and nothing else.

    The threads are those of the libraries that a ``program`` uses. Where there is none, greedw's
    own kernels have them: libraries that each of these calls have one.

    In its own session, because Ctrl-C in a terminal reaches a whole process group, and the daemon
    must be the one that decides. ``-P``: a file in the daemon's directory that is called like a
    module of ours must not be imported.
    """
    equipment = program or Equipment()
    numbers = channel, memory, os.getpid(), threads, equipment.loaders
    texts = equipment.device, equipment.python or ""
    return subprocess.Popen(  # noqa: S603 - our own module, by an interpreter of the owner's choice
        [equipment.interpreter, "-P", "-m", _MODULE, *map(str, numbers), *texts],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=stderr,
        env=worker_environment(threads if program else 1, equipment),
        pass_fds=(channel, memory),
        start_new_session=True,
    )


_SETTING: Final = "python"


def unfit(python: str, what: str) -> DataSetError:
    """Return why an interpreter can run no program here, with the line that helps."""
    return DataSetError(
        f"{python}, where programs are to run ({_SETTING}), {what}",
        hint=f"install the daemon's greedw there: {install_command([_source()], python)}",
    )


def _source() -> str:
    """Return what pip is told to get the greedw that runs here."""
    folder = Path(greedw_p2p.__file__).parent.parent
    if (folder / "pyproject.toml").is_file():  # it runs where its source is
        return str(folder)
    try:
        found = distribution(DISTRIBUTION)
    except PackageNotFoundError:  # it is being replaced just now
        return DISTRIBUTION
    # Where pip found it, unless that was an index: direct_url.json of PEP 610.
    url = urlsplit(str(json.loads(found.read_text("direct_url.json") or "{}").get("url", "")))
    source = Path(unquote(url.path))
    if url.scheme == "file" and source.exists():
        return str(source)
    return f"{DISTRIBUTION}=={found.version}"
