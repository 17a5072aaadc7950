"""The process that holds a run's lock, starts its command, and records how the command has ended.

The command's own processes cannot do that, because any of them may exit early or replace itself.
"""

import contextlib
import os
import shlex
import signal
import sys
import time
from pathlib import Path
from typing import Final

import psutil

from greedw_daemon.system.lazy_imports import defer_imports

if __name__ == "__main__":
    defer_imports()

from greedw_cli.console import print_stderr, report_error
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.scripts.device_wait import wait_for_whole_run
from greedw_cli.scripts.execution import (
    SCRIPT_HOOK,
    CommandExecution,
    ExecutionSettings,
    TrainingOutcome,
    checksum_of,
    stdin_identity,
)
from greedw_cli.scripts.interrupt_request import InterruptRequest
from greedw_cli.scripts.own_restart import choose_resume_point
from greedw_cli.scripts.remote_job import RemoteJob
from greedw_cli.scripts.script_clock import finish_times
from greedw_cli.scripts.submitted_files import changed_files
from greedw_cli.scripts.supervisor.command_process import (
    CommandProcess,
    exit_code_of,
    handle_sigterm,
)
from greedw_cli.scripts.supervisor.restart_tracer import RestartTracer
from greedw_cli.scripts.user_command import UserCommand, start_error
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import WithdrawPendingJob
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.hook_variables import path_with_wrappers, with_hook
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.stored_build import use_stored_build
from greedw_daemon.runs.tracer_pipe import end_tracing
from greedw_daemon.store.entries import PACKED
from greedw_daemon.system.cgroup_limits import processors
from greedw_daemon.system.change_waiter import ChangeWaiter
from greedw_daemon.system.clock import process_age_s
from greedw_daemon.system.parent_death import die_with_parent
from greedw_daemon.system.standard_input import is_input_withheld
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.bundle import unpack as unpack_bundle
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.compute.shipping.start_variables import START_VARIABLES
from greedw_p2p.errors import Exit, GreedwError, MalformedMessageError
from greedw_p2p.ids import JobId
from greedw_p2p.scripts.libraries.library_imports import MODULES_MAX
from greedw_p2p.scripts.libraries.pytorch_variables import PYTORCH_SWITCHES

_SCAN_INTERVAL_S: Final = 1.0
_SCAN_PAUSE_FACTOR: Final = 500
"""The pause after a search of the processes, as a multiple of its CPU time."""

_EXPECT_TIMEOUT_S: Final = 2.0
_LAUNCH_S_MAX: Final = 60.0


class _Supervisor:
    """One execution of a run's command: the first, or a restart for a job that exists."""

    def __init__(self, directory: RunDirectory, waited_s: float, *, is_forced: bool) -> None:
        """Start the command, which ``is_forced`` after ``needs_restart``; raises OSError."""
        self._directory = directory
        choose_resume_point(directory)
        record = self._record = directory.read()
        self._command, self._imports = UserCommand.of(record), tuple[str, ...]()
        changed = self._changed_files() if record.job else {}
        settings = ExecutionSettings(
            supervisor=os.getpid(),
            seed=record.seed,
            entry=os.fsdecode(record.entry),
            resume_step=record.resume_step,
            resume_path=os.fsdecode(record.resume_path),
            is_restart=bool(record.job),
            stdin="" if record.shared or is_input_withheld() else stdin_identity(),
            stderr=str(directory.outputs[0 if os.path.sameopenfile(1, 2) else 1]),
            variables={name: checksum_of(value) for name, value in os.environ.items()},
            submitted=list(changed),
            needs_job=not (record.survives_failures and record.prefers_own_steps),
            is_check=bool(record.is_check),
        )
        self._execution = CommandExecution.create(directory.path, settings, list(changed.values()))
        if is_forced:
            self._execution.mark("forced")
        hooked = self._execution.path
        environment = with_hook(
            os.environ | {"PATH": path_with_wrappers(hooked)}, hooked, SCRIPT_HOOK
        )
        self._tracer: RestartTracer | None = None
        if record.entry or record.job or record.resume_step:  # a set-up has been completed before
            has_saved_step = record.resume_step > 0
            self._tracer = RestartTracer(hooked, self._command.words, has_saved_step=has_saved_step)
        enter_tracing = None if self._tracer is None else self._tracer.enter
        self._changes = ChangeWaiter(entries_of=[directory.path], writes_in=[hooked])
        self._child = CommandProcess(directory, environment, enter_tracing)
        self._start = max(_launch_s(record) - waited_s, 0.0), time.monotonic()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)

    def run(self) -> int:
        """Wait for the command, and return its exit code. If that ends the run, record it."""
        handle_sigterm(self._record, self._terminate)
        self._watch_setup()
        if self._execution.is_claimed() and not self._record.resume_step:
            end_tracing(self._execution.path)  # an undistributed training does not end it
        while (status := self._child.process.poll()) is None:
            self._pass_requests(self._child.process.pid)
        while (training := self._execution.training_process()) is not None:
            self._pass_requests(training)
        self._changes.close()
        self._child.finish_output()
        if self._tracer is not None:
            self._tracer.finish()
        code = exit_code_of(status)
        if self._record.is_check:  # it has no job, and is never continued
            return code
        if code == 0 and self._execution.is_marked("failed"):
            code = int(Exit.FAILED)
        outcome = self._execution.outcome()
        is_killed = outcome == 0 or (status < 0 and outcome is None) or status == -signal.SIGKILL
        if self._is_undistributed() or (code and self._is_untrained()):  # no restart can follow
            is_killed = False
        if self._child.is_interrupted and (code <= Exit.INTERRUPTED):
            is_killed = False  # the signal or the script's handler has ended it
        if not (is_killed or self._child.is_terminated or self._directory.is_stopped):
            if status < 0 and not self._child.is_interrupted:  # a shell would report it too
                print_stderr(f"The script was ended by a signal: {signal.strsignal(-status)}.")
            self._end_run(code, outcome or TrainingOutcome(0))
        return code

    @property
    def needs_restart(self) -> bool:
        """Whether the script has lost its weights (``forced_restart.py``), and is to continue."""
        child = self._child
        is_ended = child.is_interrupted or child.is_terminated or self._directory.is_stopped
        return self._execution.is_marked("restart-requested") and not is_ended

    def _is_undistributed(self) -> bool:
        return self._execution.is_marked("undistributed") and not self._directory.read().job

    def _is_untrained(self) -> bool:
        record = self._directory.read()
        return not (record.job or record.request or self.needs_restart)

    def _end_run(self, code: int, outcome: TrainingOutcome) -> None:
        """Record the run's end, unless the run and its job are to stay as they are."""
        if TrainingOutcome.INTERRUPTED in outcome:
            return
        is_trained, has_job = TrainingOutcome.TRAINED in outcome, TrainingOutcome.HAS_JOB in outcome
        # Many scripts turn an exception into code 1. Another code after the training is a result.
        has_raised = code in {Exit.FAILED, Exit.INTERRUPTED} or self._execution.is_marked("failed")
        has_failed = has_raised or (code != 0 and not is_trained)
        if self._child.is_interrupted:
            self._release_cluster()
        elif self._record.job and not outcome & (
            TrainingOutcome.JOB_FAILED | TrainingOutcome.ALONE
        ):
            if has_failed or not has_job:
                return
            if not is_trained:
                self._stop_job()
        elif code == 0 and not (has_job or self._record.resume_step or self._is_undistributed()):
            print_stderr(f"warning: {self._command.name} has ended without starting a job")
        self._directory.record_when_possible(run_events.ScriptExited(code, has_failed))
        if not has_failed:
            self._directory.remove_restart_files()
            if is_trained or not self._child.is_interrupted:
                finish_times(self._directory.path, self._execution.path, *self._start)

    def _stop_job(self) -> None:
        """End the job of a restarted script that has left its training early on purpose."""
        RemoteJob.of_restart(self._directory).close()

    def _release_cluster(self) -> None:
        """End the job of an interrupted script, which may have exited without doing that."""
        job = JobId(self._directory.read().job or self._record.id)
        client = ControlClient(self._directory.state_dir, CALL_TIMEOUT_S, starting_s=0)
        with contextlib.suppress(GreedwError):  # most scripts have ended their job
            client.send(WithdrawPendingJob(job))
        with contextlib.suppress(GreedwError):
            client.send(calls.Stop(job, "its script was interrupted"))

    def _pass_requests(self, awaited: int) -> None:
        """Wait for a change or a process's exit, and pass any interrupt to the command."""
        self._changes.wait(awaited)
        if self._execution.is_marked("restart-requested"):
            self._kill()
        if not InterruptRequest(self._directory.path).take():
            return
        processes = {one.pid for one in _descendants(os.getpid())}
        if (training := self._execution.training_process()) is not None:
            # The script may still need batches to bring its weights up to date.
            processes = (processes | {training}) - _worker_processes(training)
        self._child.interrupt(processes, training)

    def _kill(self) -> None:
        if (training := self._execution.training_process()) is not None:
            self._child.kill({training, *(one.pid for one in _descendants(os.getpid()))})

    def _terminate(self) -> None:
        """End the command without ending the job: the machine may be shutting down."""
        self._execution.mark("terminated")
        self._child.terminate().finish()

    def _watch_setup(self) -> None:
        """Pass imports to the workers and look for unhooked processes, until the training call."""
        next_scan_s = time.monotonic() + _SCAN_INTERVAL_S
        while self._child.process.poll() is None and not self._execution.is_claimed():
            if (imports := self._execution.imports()[:MODULES_MAX]) != self._imports:
                self._imports = imports
                self._expect_job()
            if time.monotonic() > next_scan_s:
                started_s = time.thread_time()
                self._report_unhooked()
                pause_s = _SCAN_PAUSE_FACTOR * (time.thread_time() - started_s)
                next_scan_s = time.monotonic() + max(pause_s, _SCAN_INTERVAL_S)
            self._pass_requests(self._child.process.pid)

    def _expect_job(self) -> None:
        record = self._record
        names = [variable.partition(b"=")[0] for variable in record.variables]
        names += map(os.fsencode, (*sorted(PYTORCH_SWITCHES), *START_VARIABLES))
        variables = {os.fsdecode(n): os.environb[n] for n in names if n in os.environb}
        without = tuple(record.job_options.get("without", ()))
        may_wait = record.needs_early_worker(processors())
        client = ControlClient(self._directory.state_dir, _EXPECT_TIMEOUT_S, starting_s=0)
        with contextlib.suppress(GreedwError, OSError, UnicodeError):  # the job only starts later
            imports = self._imports, variables
            client.send(calls.ExpectJob(record.id, *imports, without, may_wait, record.named))

    def _report_unhooked(self) -> None:
        """Warn of a process that has loaded PyTorch without the hook, and could train unnoticed."""
        settings = str(self._execution.settings_path)
        for process in _descendants(os.getpid()):
            with contextlib.suppress(psutil.Error, OSError):
                if (
                    not any(file.path == settings for file in process.open_files())
                    and any("libtorch_python" in one.path for one in process.memory_maps())
                    and (words := process.cmdline()) != psutil.Process(process.ppid()).cmdline()
                    and self._execution.mark("unhooked")
                ):
                    print_stderr(
                        f"warning: `{shlex.join(words[:3])}` uses PyTorch without greedw, so it "
                        f"would train on {script_machine()} only. To use the cluster, start it "
                        f"with {sys.executable}, without -E, -I and -S, and keep the entries of "
                        "PYTHONPATH: PYTHONPATH=$PYTHONPATH:DIRECTORY"
                    )

    def _changed_files(self) -> dict[str, bytes]:
        program = self._directory.program_directory()
        try:
            bundle = unpack_bundle(b"" if program is None else (program / PACKED).read_bytes())
        except (OSError, MalformedMessageError):
            print_stderr("warning: the submitted source is not stored, so the current files run")
            return {}
        if changed := changed_files(bundle, Path(os.path.abspath(self._command.file))):
            names = format_names(sorted(map(os.path.relpath, changed)))
            print_stderr(f"note: the script uses the submitted version of {names}")
        return changed


def _launch_s(record: RunRecord) -> float:
    """Return the age of the user's ``greedw`` command, which is the parent until it detaches."""
    parent_s, run_s = process_age_s(os.getppid()), time.time() - record.started_s
    return parent_s if parent_s < run_s + _LAUNCH_S_MAX else run_s


def _descendants(process: int) -> list[psutil.Process]:
    try:
        return psutil.Process(process).children(recursive=True)
    except psutil.Error:
        return []


def _worker_processes(parent: int) -> set[int]:
    """Return the forks and the ``multiprocessing`` children of a process, such as its loaders."""
    workers: set[int] = set()
    for child in _descendants(parent):
        with contextlib.suppress(psutil.Error):
            words = child.cmdline()
            is_spawned = any(word.startswith("from multiprocessing.") for word in words)
            if is_spawned or words == psutil.Process(parent).cmdline():
                workers.add(child.pid)
    return workers


def _supervise(directory: RunDirectory, *, is_forced: bool = False) -> int:
    record = directory.read()
    if record.shared or record.is_check:
        die_with_parent(os.getppid())
    waited_s = 0.0 if is_forced else wait_for_whole_run(directory)
    if record.ranks is not None:
        from greedw_cli.scripts.supervisor.rank_supervisor import supervise_ranks  # noqa: PLC0415 - slow

        return supervise_ranks(directory)
    try:
        supervisor = _Supervisor(directory, waited_s, is_forced=is_forced)
    except OSError as error:
        report_error(str(start_error("command", error)))
        if not record.job:
            directory.record(run_events.ScriptExited(int(Exit.FAILED), has_failed=True))
        return Exit.FAILED
    code = supervisor.run()
    if not supervisor.needs_restart:
        return code
    if is_forced:  # the resume point cannot be loaded either
        directory.stage(run_events.ResumePointDiscarded())
    try:
        directory.record(run_events.RestartedAlone())
    except GreedwError as error:
        report_error(f"the script cannot be restarted: {error}")
        return Exit.FAILED
    step = directory.read().resume_step
    print_stderr(f"Restarting {record.command_line}, which continues after step {step:,}.")
    return _supervise(directory, is_forced=True)


if __name__ == "__main__":
    use_stored_build()
    sys.exit(_supervise(RunDirectory(Path(sys.argv[1]))))
