"""The user's command as the child process of its run's supervisor, with or without ranks."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from greedw_cli.scripts.user_command import UserCommand
from greedw_daemon.runs import emergency_space
from greedw_daemon.runs.directory import PREEMPTION_SIGNALS, RunDirectory
from greedw_daemon.runs.disk_waits import clear_waits
from greedw_daemon.runs.hook_variables import EXECUTION_VARIABLE
from greedw_daemon.runs.output_recorder import OutputRecorder
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.termination import Termination
from greedw_daemon.system.parent_death import die_with_parent
from greedw_p2p.compute.programs.marked_lines import accept_marks
from greedw_p2p.disk_limit import SUBJECTS, release_spares, set_aside


class CommandProcess:
    """One start of a run's command, whose output is recorded in the run's directory."""

    def __init__(
        self,
        directory: RunDirectory,
        environment: Mapping[str, str],
        enter_tracing: Callable[[], None] | None = None,
    ) -> None:
        """Start the command, whose process first calls ``enter_tracing``; raises OSError."""
        self._run = directory.path
        self._execution = Path(environment[EXECUTION_VARIABLE])
        self._termination: Termination | None = None
        self.is_interrupted = False
        # After ``greedw run &`` in a shell script, the command would inherit SIG_IGN.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        clear_waits(self._run)
        emergency_space.reserve(self._run)
        for subject in SUBJECTS:
            set_aside(self._run, subject)
        self._recorders = [
            OutputRecorder(self._run, target, lambda: self.is_terminated)
            for target in ((1,) if os.path.sameopenfile(1, 2) else (1, 2))
        ]
        for recorder in self._recorders:
            accept_marks(recorder.pipe)
        try:
            self.process: Final = subprocess.Popen(  # noqa: S603 - the user's own command
                UserCommand.of(directory.read()).argv(sys.executable),
                env=environment,
                stdout=self._recorders[0].pipe,
                stderr=self._recorders[-1].pipe,
                preexec_fn=partial(_prepare_command, os.getpid(), enter_tracing),  # noqa: PLW1509 - takes no lock
            )
        except OSError:
            release_spares(self._run)
            emergency_space.release(self._run)
            raise
        for recorder in self._recorders:
            recorder.start()

    @property
    def is_terminated(self) -> bool:
        """Whether the command's grace period has begun."""
        return self._termination is not None

    def terminate(self) -> Termination:
        """Begin the command's grace period, unless it has begun. The caller must wait for it."""
        self._termination = self._termination or Termination(self._execution)
        return self._termination

    def kill(self, processes: set[int]) -> None:
        """End the command's processes without running their handlers."""
        self._signal(processes, signal.SIGKILL)

    def interrupt(self, processes: set[int], script: int | None = None) -> None:
        """Send SIGINT as a terminal does, to those of the processes that are in the foreground.

        The ``script`` gets it even if a launcher has moved it to another process group.
        """
        self.is_interrupted = True
        foreground = {one for one in processes if one == script or _is_in_foreground(one)}
        if not foreground and self.process.poll() is None:
            foreground = {self.process.pid}
        self._signal(foreground, signal.SIGINT)

    def _signal(self, processes: set[int], number: signal.Signals) -> None:
        # The shell comes first, or it would start its next command.
        for process in sorted(processes, key=lambda one: one != self.process.pid):
            with contextlib.suppress(OSError):
                os.kill(process, number)

    def finish_output(self) -> None:
        """Record the ended command's last output, and leave readers for background processes."""
        for recorder in self._recorders:
            recorder.finish()
        release_spares(self._run)
        emergency_space.release(self._run)
        for recorder in self._recorders:
            recorder.detach()


def _prepare_command(supervisor: int, enter_tracing: Callable[[], None] | None) -> None:
    die_with_parent(supervisor)
    if enter_tracing is not None:
        enter_tracing()


def _is_in_foreground(process: int) -> bool:
    """Return whether a process is in the supervisor's group, which stands for the terminal's."""
    try:
        return os.getpgid(process) == os.getpgrp()
    except OSError:
        return False


def handle_sigterm(record: RunRecord, handler: Callable[[], object]) -> None:
    """Set the supervisor's handler. Under Slurm it has none: the script handles the preemption."""
    if record.shared:
        for number in PREEMPTION_SIGNALS:
            signal.signal(number, lambda _number, _frame: None)  # a child would inherit SIG_IGN
    else:
        signal.signal(signal.SIGTERM, lambda _number, _frame: handler())


def exit_code_of(status: int) -> int:
    """Return the exit code that a shell reports for a ``Popen.returncode``."""
    return 128 - status if status < 0 else status
