"""Resumes a suspended worker that keeps a script from its turn on a GPU.

The daemon notices a silent worker only during a request, and may be suspended itself. A worker that
runs again gives up its turn and its memory, also without its daemon.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import psutil

from greedw_cli.console import print_stderr
from greedw_cli.scripts.execution import CommandExecution
from greedw_p2p.compute.programs.device_turn import LOCK_FILE


def resume_workers(execution: CommandExecution) -> bool:
    """Resume the suspended workers of a script's machine, and return whether there were any."""
    resumed: list[str] = []
    for worker in _suspended_workers(execution):
        with contextlib.suppress(psutil.Error):
            worker.resume()
            resumed.append(str(worker.pid))
    if resumed:
        print_stderr(
            f"warning: greedw has resumed its suspended worker (process {', '.join(resumed)}), "
            "because the script was waiting for the GPU"
        )
    return bool(resumed)


def _suspended_workers(execution: CommandExecution) -> Iterator[psutil.Process]:
    """Yield the suspended users of the devices, except scripts, which their users may pause."""
    runs = execution.path.parents[1]
    for process in psutil.process_iter():
        try:
            is_suspended = process.status() == psutil.STATUS_STOPPED
            files = [Path(one.path) for one in process.open_files()] if is_suspended else []
        except (psutil.Error, OSError):  # it has ended, or belongs to another user
            continue
        is_script = any(file.is_relative_to(runs) for file in files)
        if runs.parent / LOCK_FILE in files and not is_script:
            yield process
