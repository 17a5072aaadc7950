"""The daemon of one task, with a state directory on the node's temporary disk."""

import contextlib
import io
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final

from greedw_cli.daemon import CALL_TIMEOUT_S, member_status
from greedw_cli.setup.local_address import choose_host
from greedw_cli.setup.local_daemon import start_daemon
from greedw_cli.slurm.allocation import Task
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.configuration.sources import DEFAULT, variable_of
from greedw_daemon.control.client import ControlClient
from greedw_daemon.network.addresses import is_loopback
from greedw_daemon.runs.directory import PREEMPTION_SIGNALS, RunDirectory
from greedw_daemon.system.cgroup_limits import processors
from greedw_daemon.system.log_file import DAEMON_LOG
from greedw_p2p.cluster.node.status import NodeStatus
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError

LOST_S: Final = 60.0
"""Time after which a task gives up on its quorum, or on the first task."""

_STATUS_INTERVAL_S: Final = 2.0
_QUOTED_LINES: Final = 10
_NEW_S: Final = 60.0
"""Age up to which a temporary directory may still be waiting for its lock."""


class TaskDaemon:
    """A running daemon."""

    def __init__(self, state_dir: Path, process: subprocess.Popen[bytes]) -> None:
        self.state_dir: Final = state_dir
        self._process = process
        self._checked_s = self._healthy_s = time.monotonic()

    def status(self) -> NodeStatus:
        """Return the node's status; raises DaemonError."""
        client = ControlClient(self.state_dir, CALL_TIMEOUT_S, starting_s=0)
        return member_status(client)

    def check(self, is_healthy: Callable[[NodeStatus], bool], problem: str) -> None:
        """Raise DaemonError if the daemon has exited, or has been unhealthy for ``LOST_S``."""
        if self._process.poll() is not None:
            log = (self.state_dir / DAEMON_LOG).read_text(errors="replace")
            raise DaemonError(
                f"the task's daemon has exited with status {self._process.returncode}",
                hint="\n".join(["Its log ends with:", *log.splitlines()[-_QUOTED_LINES:]]),
            )
        if time.monotonic() - self._checked_s < _STATUS_INTERVAL_S:
            return
        self._checked_s = time.monotonic()
        with contextlib.suppress(DaemonError):
            if is_healthy(self.status()):
                self._healthy_s = self._checked_s
        if self._checked_s - self._healthy_s > LOST_S:
            raise DaemonError(f"{problem} for {LOST_S:.0f} s")


@contextlib.contextmanager
def task_daemon(task: Task) -> Generator[TaskDaemon]:
    """Run a daemon without a cluster. At the end, kill it and delete its state.

    Raises:
        GreedwError: the daemon cannot start.
    """
    with _temporary_directory(task) as directory:
        state_dir = directory / "state"
        # The daemon inherits the mask, because it is still needed for the checkpoint.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, PREEMPTION_SIGNALS)
        try:
            # Only the first task reports the progress of its start.
            with contextlib.redirect_stderr(io.StringIO() if task.rank else sys.stderr):
                options = _options(task, state_dir)
                process = start_daemon(
                    state_dir, options, ends_with_caller=True, serves_caller=True
                )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        try:
            yield TaskDaemon(state_dir, process)
        finally:
            process.kill()
            process.wait()


def _options(task: Task, state_dir: Path) -> dict[str, str]:
    """Return the settings that override those of a shared home directory."""
    settings = collect_raw_settings({"state-dir": str(state_dir)})
    if settings["advertise"] is not None:
        raise DaemonError(
            "the setting advertise names one machine, so it cannot apply to a Slurm job",
            hint="set GREEDW_CONFIG=/dev/null for the job, and unset GREEDW_ADVERTISE",
        )
    if read_settings(settings).insecure:
        raise DaemonError(
            "with the setting insecure, anyone who reaches a task could run programs as you",
            hint="set GREEDW_CONFIG=/dev/null for the job, and unset GREEDW_INSECURE",
        )
    options = {"name": task.name, "programs": "members"}
    if not os.environ.get(variable_of("listen")):
        peers = [task.launcher] if task.launcher and not is_loopback(task.launcher) else []
        options["listen"] = str(Address(choose_host(peers) if task.nodes > 1 else "127.0.0.1", 0))
    threads, is_bound = settings["threads"], processors() <= task.cpus
    if not is_bound and (threads is None or threads.origin == DEFAULT):
        options["threads"] = str(task.cpus)
    if (reserve := settings["free-disk"]) is None or reserve.origin == DEFAULT:
        options["free-disk"] = "100MB"  # nobody could free the space that a job would wait for
    return options


@contextlib.contextmanager
def _temporary_directory(task: Task) -> Generator[Path]:
    """Yield a locked directory, after deleting those that this user's killed tasks have left."""
    parent = Path(os.environ.get("SLURM_TMPDIR") or tempfile.gettempdir())
    prefix = f"greedw-slurm-{task.node}@"  # the parent may be shared, and its locks local
    for path in parent.glob(f"{prefix}*"):
        with contextlib.suppress(OSError):
            found = path.lstat()
            is_old = found.st_uid == os.getuid() and time.time() - found.st_mtime > _NEW_S
            if is_old and not RunDirectory(path).is_running():
                shutil.rmtree(path)
    with contextlib.ExitStack() as stack:
        try:
            created = tempfile.TemporaryDirectory("", prefix, parent, ignore_cleanup_errors=True)
        except OSError as error:
            raise DaemonError(
                f"no directory can be created in {parent}: {error.strerror}",
                hint="set TMPDIR to a directory on the node's own disk",
            ) from error
        directory = Path(stack.enter_context(created))
        with contextlib.suppress(OSError):  # a file system without locks is never swept either
            if (lock := RunDirectory(directory).lock()) is not None:
                stack.callback(os.close, lock)
        yield directory
