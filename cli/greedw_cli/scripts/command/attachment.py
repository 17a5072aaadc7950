"""Connects a command's terminal to a script that runs in the background."""

import contextlib
import math
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import BinaryIO, Final, Self

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.credentials import require_credentials
from greedw_cli.jobs.stop import stop_script
from greedw_cli.scripts.command.background import POLL_S, ScriptOutput, start_script
from greedw_cli.scripts.interrupt_request import InterruptRequest
from greedw_cli.scripts.script_input import forward_input
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.log.history import UNCOUNTED_STEPS

_EARLIER_BYTES: Final = 4096
"""Size of the earlier output that ``--attach`` shows."""

_SECOND_CTRL_C_S: Final = 3.0
_DUPLICATE_S: Final = 0.05
"""A launcher such as ``timeout`` forwards the terminal's signal, so one Ctrl-C may arrive twice."""

_UNANSWERED_S: Final = 10.0


class Attachment:
    """Shows a script's output from the given offsets on, and passes input to the script."""

    def __init__(
        self,
        directory: RunDirectory,
        process: subprocess.Popen[bytes] | None,
        offsets: tuple[int, int],
    ) -> None:
        """``process`` is the script's process if this command has started it."""
        self._directory, self._process, self._offsets = directory, process, offsets
        self._request = InterruptRequest(directory.path)
        self._answer_due_s = math.inf

    @classmethod
    def to_earlier(cls, directory: RunDirectory) -> Self:
        """Attach to a script that is running or has ended."""
        return cls(directory, None, _offsets(directory, _EARLIER_BYTES))

    @classmethod
    def restart(cls, directory: RunDirectory, job: str | None) -> Self:
        """Start a run's script again, unless it is running. ``job`` is the run's newest job."""
        offsets, record = _offsets(directory, 0), directory.read()
        if not directory.is_running():
            require_credentials(record)
        if (process := start_script(directory, job or record.job or record.id)) is not None:
            print_stderr(
                f"Restarting {record.command_line}, which continues after step "
                f"{record.resume_step:,}."
            )
        return cls(directory, process, offsets)

    @property
    def skips_output(self) -> bool:
        """Whether the start of the script's output is not shown."""
        return any(self._offsets)

    def follow(self, *, uses_stdout: bool = True) -> int:
        """Copy the script's output until it ends, and return its exit code.

        One Ctrl-C detaches, and a second one soon afterwards interrupts the script instead.

        Raises:
            DaemonError: the run was stopped or interrupted.
        """
        directory = self._directory
        targets = (sys.stdout if uses_stdout else sys.stderr).buffer, sys.stderr.buffer
        with ScriptOutput(directory, self._offsets) as output:
            while not self._copy_to_end(output, targets):
                outcome = "Detaching" if self._may_continue() else "Canceling"
                if awaits_second_ctrl_c(outcome):
                    self._interrupt()
                elif self._is_alive():
                    return self._detach()
        with contextlib.suppress(DaemonError):  # the next command then sees the run's end
            client = ControlClient(directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
            client.send(calls.RefreshRuns())
        return self._exit_code()

    def _is_alive(self) -> bool:
        if self._process is None:
            return self._directory.is_running()
        return self._process.poll() is None

    def _copy_to_end(self, output: ScriptOutput, targets: Sequence[BinaryIO]) -> bool:
        """Copy the output until the script has ended. Return False on Ctrl-C."""
        try:
            while self._is_alive():
                output.copy_to(targets)
                forward_input(self._directory.path)
                self._report_unanswered(output)
                time.sleep(POLL_S)
            output.copy_rest_to(targets)
        except KeyboardInterrupt:
            ignore_duplicate()
            output.release()
            return False
        return True

    def _interrupt(self) -> None:
        try:
            self._request.send()
        except OSError as error:
            raise DaemonError(
                f"the script cannot be interrupted: {error}",
                hint=f"to end it: greedw stop {self._directory.read().id}",
            ) from error
        self._answer_due_s = time.monotonic() + _UNANSWERED_S
        print_stderr("\nInterrupting the script.")

    def _report_unanswered(self, output: ScriptOutput) -> None:
        if time.monotonic() < self._answer_due_s:
            return
        self._answer_due_s = math.inf
        if self._request.is_open():
            output.release()
            print_stderr(
                "\nwarning: the interrupt has not reached the script yet. To end the script: "
                f"greedw stop {self._directory.read().id}"
            )

    def _may_continue(self) -> bool:
        """Return whether the script outlives this command after a single Ctrl-C."""
        record = self._directory.read()
        return bool(record.job or record.rank_status or record.own_steps) or self._process is None

    def _exit_code(self) -> int:
        record = self._directory.read()
        can_continue = not self._directory.is_closed()
        if record.exit_code is not None:
            if can_continue:
                print_stderr(
                    f"To retry the submitted script after step {record.resume_step:,}: "
                    f"greedw resume {record.id}"
                )
            return record.exit_code
        if self._directory.is_stopped:
            hint = f"to continue it: greedw resume {record.id}" if can_continue else ""
            raise DaemonError(f"the run {record.id} is stopped", hint=hint)
        status = self._process and self._process.returncode  # a launcher may have ignored it
        cause = f" with status {status}" if status else ""
        raise DaemonError(
            f"the script's process has ended{cause} before the script was complete",
            hint=f"its job and its results are unaffected. greedw run --attach {record.id} "
            f"restarts the script, and greedw stop {record.id} ends the run"
            if can_continue
            else "the run has no stored results: start it again with greedw run",
        )

    def _detach(self) -> int:
        """Leave the script running if it has a job, and otherwise end it."""
        record = self._directory.read()
        if self._may_continue():
            has_job = record.own_steps != UNCOUNTED_STEPS
            state, subject = ("and its job continue", "both") if has_job else ("continues", "it")
            print_stderr(
                f"The script {state}. To see its output: greedw run --attach {record.id}. To end "
                f"{subject}: greedw stop {record.id}"
            )
        else:
            stop_script(self._directory)
            print_stderr(
                "The script is canceled. If its job had just started, greedw jobs shows it."
            )
        return Exit.INTERRUPTED


def awaits_second_ctrl_c(outcome: str) -> bool:
    """Announce the outcome of a single Ctrl-C, and return whether a second one follows in time."""
    try:
        with contextlib.suppress(OSError):  # the first one may have ended a reader, such as tee
            print_stderr(
                f"\n{outcome}. A second Ctrl-C within three seconds interrupts the script instead."
            )
        time.sleep(_SECOND_CTRL_C_S)
    except KeyboardInterrupt:
        ignore_duplicate()
        return True
    return False


def ignore_duplicate() -> None:
    """Let the second signal of one Ctrl-C pass."""
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    time.sleep(_DUPLICATE_S)
    signal.signal(signal.SIGINT, handler)


def _offsets(directory: RunDirectory, shown: int) -> tuple[int, int]:
    out, err = (path.stat().st_size if path.exists() else 0 for path in directory.outputs)
    return max(out - shown, 0), max(err - shown, 0)
