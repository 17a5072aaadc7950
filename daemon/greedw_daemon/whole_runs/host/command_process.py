"""The processes of a whole run's command, and their output."""

import os
import signal
import subprocess
import termios
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

import psutil

from greedw_daemon.runs.output_recorder import OutputRecorder, Shortage
from greedw_daemon.runs.termination import Termination, command_processes
from greedw_daemon.system.change_waiter import ChangeWaiter
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.system.standard_input import substitute_input
from greedw_daemon.system.terminal_text import single_line
from greedw_daemon.whole_runs.directories import RUN_MARK, HostedFiles
from greedw_daemon.whole_runs.host.home_directory import HomeDirectory
from greedw_daemon.whole_runs.host.translation import OutputTranslator
from greedw_daemon.whole_runs.path_lists import WholeCommand
from greedw_daemon.worker.hosting.masking import CredentialMask
from greedw_p2p.disk_limit import release_spares

_IDLE_S: Final = 10.0
_IDLE_CPU_S: Final = 0.3
"""Background processes continue the run while they compute. Idle ones end, and the run fails."""

_CHECK_S: Final = 10.0
_POLL_S: Final = 0.1


class HostedCommand:
    """One start of a command. ``warnings`` are for the closing lines; ``error`` fails the run."""

    def __init__(
        self, files: HostedFiles, command: WholeCommand, credentials: Mapping[str, bytes], root: str
    ) -> None:
        """The output loses the ``root`` of the project's copy, and so has the user's paths."""
        self.warnings: list[str] = []
        self.error = ""
        self._files = files
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        paths = files.outputs[: len(command.terminals)]
        self._outputs = [os.open(path, flags, 0o600) for path in paths]
        self._recorders = [
            OutputRecorder(
                files.path,
                output,
                lambda: self.is_terminated,
                shortage=Shortage.OMIT,
                ends=_open_terminal(command.window) if is_terminal else None,
                filters=(_mask_of(credentials), OutputTranslator(root)),
                notices=self._outputs[-1],
            )
            for output, is_terminal in zip(self._outputs, command.terminals, strict=True)
        ]
        self._umask = command.umask
        self._had_input = command.has_input
        self._home = HomeDirectory(files, root, command)
        self._is_shared = command.training is not None
        self._delegate: int | None = None
        """The process of a shared training that passes the signals to its script."""

        self._interrupts = 0
        self._termination: Termination | None = None

    @property
    def is_terminated(self) -> bool:
        """Whether the processes have been told to end."""
        return self._termination is not None

    def run(
        self,
        arguments: Sequence[str],
        directory: str,
        variables: Mapping[str, str],
        must_end: Callable[[], bool],
        poll_line: Callable[[], str],
    ) -> int:
        """Return the command's status once its first process has exited; raises OSError.

        A long command is terminated if ``must_end`` holds. The output gets each result of
        ``poll_line``, which must be cheap.
        """
        with substitute_input(had_input=self._had_input) as source:
            process = subprocess.Popen(  # noqa: S603 - the owner permits this member's programs
                arguments,
                cwd=directory,
                env={**self._home.prepare(variables), RUN_MARK: str(self._files.run)},
                stdin=source,
                stdout=self._recorders[0].pipe,
                stderr=self._recorders[-1].pipe,
                umask=self._umask,
                preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509 - no thread
            )
        for recorder in self._recorders:
            recorder.start()
        self._delegate = process.pid if self._is_shared else None
        check_s = time.monotonic() + _CHECK_S
        with closing(ChangeWaiter(entries_of=[self._files.path])) as changes:
            while process.poll() is None and not self._is_overdue():
                self._pass_requests()
                if self.is_terminated:
                    changes.wait(process.pid, _POLL_S)
                else:
                    changes.wait(process.pid)
                self.add_line(poll_line())
                if time.monotonic() < check_s:
                    continue
                check_s = time.monotonic() + _CHECK_S
                if must_end():
                    self.terminate()
        self._delegate = None
        return -signal.SIGKILL if process.poll() is None else process.returncode

    def finish(self) -> None:
        """Wait for the background processes, and record the rest of the output."""
        cpu_s: dict[psutil.Process, float] = {}
        active_s = time.monotonic()
        while (processes := processes_of(self._files)) and not self._is_overdue():
            if _have_computed(processes, cpu_s):
                active_s = time.monotonic()
            if time.monotonic() > active_s + _IDLE_S and not self.is_terminated:
                self.error = _idle_error(processes)
                self.terminate()
            self._files.activity.progress("the background processes of its command")
            scan_s = time.monotonic() + 3 * _POLL_S
            while time.monotonic() < scan_s:
                time.sleep(_POLL_S)
                self._pass_requests()
        for recorder, output in zip(self._recorders, self._outputs, strict=True):
            recorder.finish()
            with suppress(OSError):
                os.fsync(output)
        release_spares(self._files.path)
        self.warnings += {recorder.loss for recorder in self._recorders if recorder.loss}

    def add_line(self, line: str) -> None:
        """Add a line of greedw to the output, unless it is empty."""
        if line:
            self._recorders[-1].notify(single_line(line))

    def terminate(self) -> None:
        """Begin the grace period, unless it has begun."""
        if self._termination is None:
            self._termination = Termination(self._files.run, RUN_MARK, self._delegate)

    def _is_overdue(self) -> bool:
        return self._termination is not None and self._termination.is_overdue

    def _pass_requests(self) -> None:
        if self._files.stop_request.exists() or not self._files.path.exists():
            self.terminate()
        if self._files.interrupt_request(self._interrupts + 1).exists():
            self._interrupts += 1
            if self._delegate is None:
                signal_processes(self._files, signal.SIGINT)
            else:
                os.kill(self._delegate, signal.SIGINT)
        if self._termination is not None:
            self._termination.wait(0)


def processes_of(files: HostedFiles) -> list[psutil.Process]:
    """Return a run's live processes, oldest first. The caller leads their session."""
    return command_processes(files.run, RUN_MARK)


def signal_processes(files: HostedFiles, number: signal.Signals) -> None:
    """Signal a run's processes. A shell comes first, or it would start its next command."""
    for process in processes_of(files):
        with suppress(psutil.Error):
            process.send_signal(number)


def _idle_error(processes: Sequence[psutil.Process]) -> str:
    names = set[str]()
    for process in processes:
        with suppress(psutil.Error):
            names.add(process.name())
    return (
        f"its idle background processes were ended ({', '.join(sorted(names))}), and may not have "
        "done their work. End the command with `wait`, or with `kill $!` for a server"
    )


def _have_computed(processes: Sequence[psutil.Process], cpu_s: dict[psutil.Process, float]) -> bool:
    """Return whether a process has used ``_IDLE_CPU_S`` more than ``cpu_s``, and update that."""
    before = dict(cpu_s)
    for process in processes:
        with suppress(psutil.Error):
            if (used_s := sum(process.cpu_times()[:2])) > cpu_s.get(process, 0) + _IDLE_CPU_S:
                cpu_s[process] = used_s
    return cpu_s != before


def _mask_of(credentials: Mapping[str, bytes]) -> CredentialMask:
    mask = CredentialMask()
    mask.add(credentials.items())
    return mask


def _open_terminal(window: tuple[int, int]) -> tuple[int, int]:
    """Return a stream for a user who has a terminal, so that progress bars work."""
    try:
        source, sink = os.openpty()
    except OSError:  # a sandbox may have no terminals
        return os.pipe()
    settings = termios.tcgetattr(sink)
    settings[1] &= ~termios.OPOST  # the user's terminal converts the line ends
    termios.tcsetattr(sink, termios.TCSANOW, settings)
    termios.tcsetwinsize(sink, window)
    return source, sink
