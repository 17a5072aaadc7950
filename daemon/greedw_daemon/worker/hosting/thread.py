"""The daemon's handle of a worker that is a thread of a script's process.

The daemon cannot kill a thread, and never kills the script. It asks the thread to end, and waits
until it has: a replacement on the same shared memory must not run beside it.
"""

import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from greedw_daemon.emulation.conditions import VARIABLE as LAB_VARIABLE
from greedw_daemon.system.proc_files import descriptor_path
from greedw_daemon.system.system_calls import packet_socket, peer_pid, pidfd_open, watch_ends
from greedw_daemon.worker.messages import ThreadSettings
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.record import pack


class WorkerThreadHandle:
    """Has the methods of ``subprocess.Popen`` that ``Worker`` uses."""

    def __init__(self, path: Path, channel: int, memory: int, resources: WorkerResources) -> None:
        """Give the thread that listens at a path its descriptors; raises OSError."""
        self.returncode: int | None = None
        with ExitStack() as opened:
            connection = opened.enter_context(packet_socket())
            connection.settimeout(0)
            directory = os.open(path.parent, os.O_DIRECTORY | os.O_CLOEXEC)
            try:  # a socket's path must be short
                connection.connect(str(descriptor_path(directory) / path.name))
            finally:
                os.close(directory)
            self.pid: Final = peer_pid(connection)
            script = pidfd_open(self.pid)
            opened.callback(os.close, script)
            # The script's forks keep the connection open after its death.
            self._ends: Final = opened.enter_context(watch_ends(script, connection))
            lab = os.fsencode(os.environ.get(LAB_VARIABLE, ""))
            settings = ThreadSettings(resources.loaders, resources.device, lab)
            socket.send_fds(connection, [pack(settings)], [channel, memory])
            self._connection: Final = connection
            self._opened: Final = opened.pop_all()

    def fileno(self) -> int:
        """Return a descriptor that is readable once the thread has ended."""
        return self._ends.fileno()

    def kill(self) -> None:
        """Ask the thread to end after its current request."""
        with suppress(OSError):  # it has ended
            self._connection.shutdown(socket.SHUT_WR)

    def poll(self) -> int | None:
        """Return 0 if the thread has ended, and otherwise None."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float) -> None:
        """Wait for the thread's end; raises subprocess.TimeoutExpired."""
        if self.returncode is None and not self._ends.poll(timeout):
            raise subprocess.TimeoutExpired("the script's worker thread", timeout)
        self.returncode = 0

    def close(self) -> None:
        """Release the descriptors."""
        self._opened.close()
