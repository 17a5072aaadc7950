"""Connects a command's terminal to a script that runs in the background."""

import contextlib
import math
import subprocess
import time
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.credentials import require_credentials
from greedw_cli.jobs.stop import stop_script
from greedw_cli.scripts.command.background import POLL_S, ScriptOutput, start_script
from greedw_cli.scripts.command.follower import Follower
from greedw_cli.scripts.interrupt_request import InterruptRequest
from greedw_cli.scripts.script_input import awaits_input, forward_input
from greedw_cli.waiting import reporting_wait
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.system.change_waiter import ChangeWaiter
from greedw_p2p.cluster.log.history import UNCOUNTED_STEPS
from greedw_p2p.errors import DaemonError, Exit

_UNANSWERED_S: Final = 10.0


class Attachment(Follower):
    """Follows a plain run or a run with ranks, and passes input to its script."""

    def __init__(
        self,
        directory: RunDirectory,
        process: subprocess.Popen[bytes] | None = None,
        *,
        uses_stdout: bool = True,
    ) -> None:
        """``process`` is the script's process if this command has started it."""
        super().__init__(directory.read().id, uses_stdout=uses_stdout)
        self._directory, self._process = directory, process
        self._request = InterruptRequest(directory.path)
        self._answer_due_s = math.inf
        self._output: ScriptOutput | None = None

    def restart(self, job: str | None, *, is_detached: bool = False) -> None:
        """Start the script again unless it is running, and skip its earlier output.

        ``job`` is the run's newest job.
        """
        directory, record = self._directory, self._directory.read()
        if not directory.is_running():
            require_credentials(record)
        self._skip_all_but(0)
        self._process = start_script(
            directory, job or record.job or record.id, is_detached=is_detached
        )
        if self._process is not None:
            print_stderr(
                f"Restarting {record.command_line}, which continues after step "
                f"{record.resume_step:,}."
            )

    def wait_until_accepted(self) -> int:
        """Wait until a new run has started or is queued, and return 0.

        If the daemon refuses the run's ranks, show that error instead, and return its exit code.
        """
        try:
            with reporting_wait(lambda: "the daemon must accept the run and its files"):
                while not (is_accepted := self._is_accepted()) and not self._has_ended():
                    time.sleep(POLL_S)
        except KeyboardInterrupt:
            print_stderr(f"\nThe run continues. {self.commands}")
            raise
        if not (is_accepted or self._is_accepted()):  # a short run may have ended meanwhile
            return self.follow()
        self._refresh_daemon()
        print_stderr(f"The run is in the background. {self.commands}")
        return Exit.DONE

    def close(self) -> None:
        """Close the files of the output."""
        if self._output is not None:
            self._output.close()

    def _is_accepted(self) -> bool:
        """A plain run needs no acceptance, because its script starts without the cluster."""
        record = self._directory.read()
        return record.ranks is None or record.rank_status is not None or bool(record.waits_for)

    def _outputs(self) -> tuple[Path, Path]:
        return self._directory.outputs

    def _has_ended(self) -> bool:
        if self._process is None:
            return not self._directory.is_running()
        return self._process.poll() is not None

    def _follow_to_end(self) -> int:
        run = self._directory.path
        with contextlib.closing(ChangeWaiter(writes_in=[run])) as changes:
            while not self._has_ended():
                if output := self._open_output():
                    output.copy_to(self._targets)
                forward_input(run)
                self._report_unanswered()
                # No event reports the user's input, or the release of another process's lock.
                if self._process is None or awaits_input(run):
                    changes.wait(timeout_s=POLL_S)
                else:
                    changes.wait(self._process.pid)
        if output := self._open_output():
            output.copy_rest_to(self._targets)
        self._release_terminal()
        self._refresh_daemon()
        return self._exit_code()

    def _open_output(self) -> ScriptOutput | None:
        """Return the output, which is missing until the script's packages are installed."""
        if self._output is None and all(path.exists() for path in self._outputs()):
            self._output = ScriptOutput(self._directory, self._offsets)
        return self._output

    def _refresh_daemon(self) -> None:
        """Let the user's next command see the run's current state."""
        with contextlib.suppress(DaemonError):
            client = ControlClient(self._directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
            client.send(calls.RefreshRuns())

    def _release_terminal(self) -> None:
        if self._output is not None:
            self._output.release()

    def _interrupt(self) -> None:
        try:
            self._request.send()
        except OSError as error:
            raise DaemonError(
                f"the script cannot be interrupted: {error}",
                hint=f"to end it: greedw stop {self._name}",
            ) from error
        self._answer_due_s = time.monotonic() + _UNANSWERED_S

    def _report_unanswered(self) -> None:
        if time.monotonic() < self._answer_due_s:
            return
        self._answer_due_s = math.inf
        if self._request.is_open():
            self._release_terminal()
            print_stderr(
                "\nwarning: the interrupt has not reached the script yet. To end the script: "
                f"greedw stop {self._name}"
            )

    def _ctrl_c_outcome(self) -> str:
        return super()._ctrl_c_outcome() if self._may_continue() else "Canceling"

    def _may_continue(self) -> bool:
        """Return whether the script outlives this command after a single Ctrl-C."""
        record = self._directory.read()
        return bool(record.job or record.rank_status or record.own_steps) or self._process is None

    def _exit_code(self) -> int:
        record = self._directory.read()
        can_continue = not self._directory.is_closed()
        if record.exit_code is not None:
            if can_continue and not OwnWeightFiles(self._directory.state_dir, record.id).is_aborted:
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

    def _detach(self) -> None:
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
