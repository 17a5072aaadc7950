"""Shows a whole run's output and waits, and delivers its results."""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.scripts.command.background import POLL_S, ScriptOutput
from greedw_cli.scripts.command.follower import Follower
from greedw_cli.waiting import WaitLine, reporting_wait
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.whole_run_calls import (
    ChangeWholeRun,
    GetWholeRunWait,
    RunAction,
    WholeRunWait,
)
from greedw_daemon.whole_runs.directories import SentFiles, read_sent_run, sent_run_ids, size_of
from greedw_daemon.whole_runs.origin.delivery import deliver
from greedw_daemon.whole_runs.origin.delivery_records import read_missing
from greedw_daemon.whole_runs.origin.order_check import may_be_delivered
from greedw_p2p.cluster.whole_runs.records import Ending, Goal
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase, SentRun
from greedw_p2p.errors import DaemonError, Exit, StateDirError
from greedw_p2p.ids import JobId
from greedw_p2p.limits import SWEEP_S

_STATUS_INTERVAL_S: Final = 1.0
_OUTAGE_S_MAX: Final = 60.0
"""Time for which a command waits for a missing daemon, or a submission for an absent host."""


class WholeRunFollower(Follower):
    """Follows a whole run until its results have arrived."""

    def __init__(self, state_dir: Path, run: JobId, *, uses_stdout: bool = True) -> None:
        super().__init__(run, uses_stdout=uses_stdout)
        self._state_dir = state_dir
        self._id = run
        self._client = ControlClient(state_dir, CALL_TIMEOUT_S, starting_s=0)
        self._run = self._read()
        self._files = SentFiles.of(state_dir, self._run)
        self._output: ScriptOutput | None = None
        self._wait = WaitLine()
        self._reached_s = self._asked_s = time.monotonic()
        self._refusals_shown = self._explained_attempt = 0
        self._texts_shown: set[str] = set()

    @property
    def place(self) -> str:
        """The run's host with its device."""
        device = self._run.placement.device
        return f"{self._run.host_name} ({device})" if device else self._run.host_name

    def skip_earlier_output(self) -> bool:
        """Like that of other runs. The earlier output includes that of earlier attempts."""
        attempts = self._files.earlier()
        earlier = [files for files in attempts if all(path.exists() for path in files.outputs)]
        if super().skip_earlier_output():
            return True
        if earlier and os.isatty(1):
            self.note_omission()
            return True
        for files in earlier:
            with ScriptOutput(files, (0, 0)) as output:
                output.copy_rest_to(self._targets)
        return False

    def wait_until_accepted(self) -> str:
        """Wait until a host needs nothing more from this machine, and return its name."""
        accepted_by = time.monotonic() + _OUTAGE_S_MAX
        is_routine = self.continues_sweep()
        while not _is_accepted(self._update()):
            if (
                wait := self._show_wait(is_routine=is_routine)
            ) is not None and not wait.is_host_absent:
                accepted_by = time.monotonic() + _OUTAGE_S_MAX
            elif wait is not None and time.monotonic() > accepted_by:
                raise self._interruption(f"the run waits for {wait.waits_for}", Exit.UNREACHABLE)
            time.sleep(POLL_S)
        self._wait.close()
        self._show_new_in_sweep()
        if self._run.outcome is not None and self._run.outcome.results is None:
            self._exit_code()
        return self._run.host_name

    def continues_sweep(self) -> bool:
        """Return whether a run of the same script has just been submitted."""
        return next(self._earlier_in_sweep(), None) is not None

    def close(self) -> None:
        """Close the files of the output."""
        if self._output is not None:
            self._output.close()
        self._output = None

    def _outputs(self) -> tuple[Path, Path]:
        return self._files.outputs

    def _has_ended(self) -> bool:
        return self._read_again().phase is SentPhase.ENDED

    def _interrupt(self) -> None:
        self._client.send(ChangeWholeRun(self._id, RunAction.INTERRUPT))

    def _detach(self) -> None:
        print_stderr(f"The run continues. {self.commands}")

    def _read(self) -> SentRun:
        if (run := read_sent_run(self._state_dir, self._id)) is None:
            raise DaemonError(f"the run {self._id} has been removed from this machine")
        return run

    def _read_again(self) -> SentRun:
        try:
            return self._read()
        except StateDirError as error:  # a new command reports a record that is really damaged
            problem = "this command can no longer read the run's record, as after an upgrade"
            raise self._interruption(problem, Exit.INCOMPATIBLE) from error

    def _update(self) -> SentRun:
        run = self._run = self._read_again()
        if SentPhase.OFFERED <= run.phase < SentPhase.ENDED:
            for _, reason in run.refusals[self._refusals_shown :]:
                print_stderr(f"warning: {reason}")
            self._refusals_shown = len(run.refusals)
        return run

    def _show_once(self, label: str, texts: Iterable[str]) -> None:
        for text in (one for one in texts if one not in self._texts_shown):
            self._wait.close()
            self._texts_shown.add(text)
            print_stderr(f"{label}: {text}")

    def _show_new_in_sweep(self) -> None:
        """Print a detached run's notes and warnings, but abbreviate those of a sweep."""
        run = self._run
        found = self._earlier_in_sweep() if run.placement.notes or run.warnings else ()
        earlier = sorted(found, key=lambda one: one.position)
        self._texts_shown.update(note for one in earlier for note in one.placement.notes)
        self._show_once("note", run.placement.notes)
        same = next((one for one in earlier if one.warnings == run.warnings), None)
        if run.warnings and same is not None:
            print_stderr(f"warning: the same as for {same.id}; greedw jobs shows it")
        else:
            self._show_once("warning", run.warnings)

    def _earlier_in_sweep(self) -> Iterator[SentRun]:
        own = self._run
        oldest_s = own.order.submission.started_s - SWEEP_S
        for name in sent_run_ids(self._state_dir):
            with suppress(StateDirError):
                run = read_sent_run(self._state_dir, name)
                if run is None or run.order.submission.started_s < oldest_s:
                    continue
                if run.position < own.position and run.script == own.script:
                    yield run

    def _follow_to_end(self) -> int:
        while True:
            run = self._update()
            # The host's warnings are part of the output.
            self._show_once("note", run.placement.notes)
            self._show_once("warning", run.placement.warnings)
            self._copy_output()
            if run.phase is SentPhase.RUNNING and self._lacks_link():
                self._show_once("note", [f"until its end, its files are in {self._files.view}"])
            if run.order.attempt.number > self._files.number:
                self._next_attempt()
                continue
            if run.phase is SentPhase.ENDED:
                self._close_output()
                return self._exit_code()
            if (due := self._due_delivery()) is not None:
                self._deliver(due)
                with suppress(DaemonError):  # the daemon also finds the receipt by itself
                    self._client.send(ChangeWholeRun(self._id, RunAction.RETRY))
            self._show_wait()
            time.sleep(POLL_S)

    def _lacks_link(self) -> bool:
        return self._files.link.exists() and not size_of(self._files.link)

    def _due_delivery(self) -> SentRun | None:
        """Return this run, or the earlier one that it waits for, if that can be delivered now."""
        run: SentRun | None = self._run
        while run is not None and run.phase is SentPhase.DELIVERING:
            files = SentFiles.of(self._state_dir, run)
            if may_be_delivered(run, files):
                return None if files.receipt.exists() else run
            # Under a system service, only a command can deliver the earlier runs.
            earlier = filter(None, (read_sent_run(self._state_dir, name) for name in run.earlier))
            run = next((one for one in earlier if one.phase is SentPhase.DELIVERING), None)
        return None

    def _deliver(self, run: SentRun) -> None:
        self._wait.close()
        files = SentFiles.of(self._state_dir, run)
        try:
            near = Path.cwd()
        except FileNotFoundError:
            near = None
        with reporting_wait(lambda: f"its results: {files.activity.read() or 'delivering them'}"):
            deliver(files, run.order.submission, near)

    def _copy_output(self) -> None:
        if self._output is None and all(path.exists() for path in self._files.outputs):
            self._wait.close()
            if self._run.order.attempt.number == self._files.number:
                print_stderr(f"The run {self._id} has started on {self.place}.")
            self._output = ScriptOutput(self._files, self._offsets)
        out, err = map(size_of, self._files.outputs)
        if self._output is not None and (out, err) != self._offsets:
            self._wait.close()
            self._output.copy_to(self._targets)
            self._offsets = out, err

    def _close_output(self) -> None:
        self._wait.close()
        if self._output is not None:
            self._output.copy_rest_to(self._targets)
            self._output.end_line()
        self.close()

    def _next_attempt(self) -> None:
        self._close_output()
        if receipt := self._files.read_receipt():
            cause = "The command was killed" if self._files.receipt.exists() else "Its host is lost"
            print_stderr(f"{cause}, and the run restarts. {receipt}")
        self._files = SentFiles(self._state_dir, self._id, self._files.number + 1)
        self._offsets = 0, 0

    def _release_terminal(self) -> None:
        self._wait.close()
        if self._output is not None:
            self._output.release()

    def _show_wait(self, *, is_routine: bool = False) -> WholeRunWait | None:
        """Show the run's wait at intervals, and return it if the daemon has just answered."""
        if (now_s := time.monotonic()) < self._asked_s + _STATUS_INTERVAL_S:
            return None
        if now_s > self._asked_s + _OUTAGE_S_MAX:  # this command was suspended
            self._reached_s = now_s
        self._asked_s = now_s
        try:
            wait = self._client.send(GetWholeRunWait(self._id))
        except DaemonError as error:
            if now_s > self._reached_s + _OUTAGE_S_MAX:
                raise self._interruption(str(error), error.exit_code) from error
            self._show("greedwd on this machine")
            return None
        self._reached_s = now_s
        if wait.disk_error and self._read_again().phase is self._run.phase is SentPhase.FETCHING:
            problem = f"the results stay on {self._run.host_name} for now: {wait.disk_error}"
            raise self._interruption(problem, Exit.FAILED)
        if wait.is_host_absent and self._output is not None and os.isatty(2):
            self._explain_absence(wait.waits_for)
        has_problem = wait.is_host_absent or bool(wait.disk_error)
        self._show(wait.waits_for, is_routine=is_routine and not has_problem)
        return wait

    def _explain_absence(self, waits_for: str) -> None:
        """Print the advice in full once, because a terminal cuts the status line."""
        if waits_for and self._explained_attempt != self._files.number:
            self._explained_attempt = self._files.number
            self._release_terminal()
            print_stderr(f"note: the run waits for {waits_for}")

    def _show(self, waits_for: str, *, is_routine: bool = False) -> None:
        if not waits_for:
            self._wait.close()
            return
        if self._output is not None:
            self._output.end_line()
        self._wait.show(f"Waiting for {waits_for} ...", is_routine=is_routine)

    def _interruption(self, problem: str, code: int) -> DaemonError:
        return DaemonError(problem, hint=f"The run is not lost. {self.commands}", exit_code=code)

    def _exit_code(self) -> int:
        """Print the closing lines."""
        outcome, host = self._run.outcome, self._run.host_name
        assert outcome is not None, "the run has ended"
        if outcome.ending is Ending.REFUSED:
            raise DaemonError(outcome.reason, exit_code=Exit.INCOMPATIBLE)
        receipt = self._files.read_receipt()
        hint = f"To run its submitted source again, with its results: greedw resume {self._id}"
        if self._run.order.submission.is_shared:
            hint = f"To continue it: greedw resume {self._id}"
        if outcome.ending is Ending.INCOMPLETE:
            hint = f"To fetch them without repeating the command: greedw resume {self._id}"
        if self._files.loss.exists() or self._run.is_outdated:  # a resume would not help
            raise DaemonError(
                f"the run {self._id} has failed on {host}: {outcome.reason}", hint=receipt
            )
        if outcome.exit_code is None:
            if receipt:
                print_stderr(receipt)
            if outcome.ending is Ending.EXITED and outcome.results is not None:
                hint = ""  # the reason has the remedy, and a resume would fail again
            is_stopped = outcome.ending is Ending.STOPPED
            state = "is stopped" if is_stopped else f"has failed on {host}: {outcome.reason}"
            raise DaemonError(f"the run {self._id} {state}", hint=hint)
        if outcome.reason:
            print_stderr(f"warning: {outcome.reason}")
        state = f"has ended with exit code {outcome.exit_code}" if outcome.exit_code else "finished"
        missing = read_missing(self._files)
        if missing.error and not outcome.exit_code:
            print_stderr(f"The command has ended on {host}. {receipt}")
            raise DaemonError(f"the run {self._id} has failed: {missing.error}", hint=missing.hint)
        print_stderr(f"The run {state} on {host}. {receipt}")
        return outcome.exit_code


def _is_accepted(run: SentRun) -> bool:
    is_moving = run.phase is SentPhase.QUEUED and run.order.goal is Goal.WITHDRAW
    return run.phase >= SentPhase.QUEUED and not is_moving
