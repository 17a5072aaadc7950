"""Ends a run's job for its supervisor, which may be older than the installation.

After an upgrade, that process has modules of its own version, which do not fit the current ones.
This module therefore imports none, and ends the job in a new process.
"""

import subprocess
import sys
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from greedw_daemon.runs.directory import RunDirectory

_CLOSE: Final = """
import pathlib, sys
from greedw_cli.scripts.followed_job import RemoteJob
from greedw_daemon.runs.directory import RunDirectory
RemoteJob.of_restart(RunDirectory(pathlib.Path(sys.argv[1]))).close()
"""


class _RestartedJob:
    def __init__(self, directory: "RunDirectory") -> None:
        self._path = directory.path

    @classmethod
    def of_restart(cls, directory: "RunDirectory") -> Self:
        """Return the job that a run has submitted earlier."""
        return cls(directory)

    def close(self) -> None:
        """End the job. The process's calls to the daemon have timeouts."""
        command = [sys.executable, "-P", "-c", _CLOSE, str(self._path)]
        subprocess.run(command, check=True)  # noqa: S603 - our own interpreter and code


RemoteJob: Final = _RestartedJob
