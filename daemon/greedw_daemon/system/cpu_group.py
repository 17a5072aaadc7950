"""A CPU cgroup per node, which tracks the node's processes and limits their CPU time."""

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Final

from greedw_p2p.errors import DaemonError

V1_ROOT: Final = Path("/sys/fs/cgroup/cpu")
V2_ROOT: Final = Path("/sys/fs/cgroup")
PERIOD_US: Final = 20_000
"""CFS period. With the default of 100 ms, a quarter-core node would pause for 75 ms at a time."""

REMOVE_TIMEOUT_S: Final = 5.0
_JOIN_CGROUP_SCRIPT: Final = 'echo $$ > "$0/cgroup.procs" && exec "$@"'


class CpuGroup:
    """One node's cgroup, using cgroup v1 or v2 as available."""

    def __init__(self, name: str) -> None:
        self._is_v1 = (V1_ROOT / "cpu.shares").exists()
        self.path = (V1_ROOT if self._is_v1 else V2_ROOT) / name

    def create(self) -> None:
        """Create the cgroup.

        Raises:
            DaemonError: the CPU controller is unavailable or may not be modified.
        """
        try:
            if not self._is_v1:
                (V2_ROOT / "cgroup.subtree_control").write_text("+cpu", encoding="ascii")
            self.path.mkdir(exist_ok=True)
        except OSError as error:
            raise DaemonError(f"cannot create the cgroup {self.path}: {error.strerror}") from error

    def limit(self, cores: float) -> None:
        """Limit the cgroup to ``cores`` CPU cores; 0 removes the limit."""
        quota = str(int(cores * PERIOD_US)) if cores else ""
        try:
            if self._is_v1:
                # The kernel validates a new period against the old quota, so clear the quota first.
                self._write("cpu.cfs_quota_us", "-1")
                self._write("cpu.cfs_period_us", str(PERIOD_US))
                self._write("cpu.cfs_quota_us", quota or "-1")
            else:
                self._write("cpu.max", f"{quota or 'max'} {PERIOD_US}")
        except OSError as error:
            raise DaemonError(f"cannot limit CPU in {self.path}: {error.strerror}") from error

    def command_prefix(self) -> list[str]:
        """Return a command prefix that joins the cgroup and then execs the command."""
        return ["sh", "-c", _JOIN_CGROUP_SCRIPT, str(self.path)]

    def pids(self) -> list[int]:
        """Return the PIDs of the processes in the cgroup."""
        try:
            text = (self.path / "cgroup.procs").read_text(encoding="ascii")
        except OSError:
            return []
        return [int(word) for word in text.split()]

    def remove(self) -> None:
        """Kill the cgroup's remaining processes and remove it."""
        deadline_s = time.monotonic() + REMOVE_TIMEOUT_S
        while self.path.exists() and time.monotonic() < deadline_s:
            for pid in self.pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            try:
                self.path.rmdir()
            except OSError:  # rmdir fails until the last process has exited
                time.sleep(0.02)

    def _write(self, name: str, text: str) -> None:
        (self.path / name).write_text(text, encoding="ascii")
