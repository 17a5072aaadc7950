"""The command of a shared training on its host: it starts the script's run, and follows it.

The attempt's supervisor starts this module with the run's interpreter, in the project's copy, and
with the attempt's directory as its argument. The script's run has the id of the whole run, and a
later attempt continues it as ``greedw resume`` does.

Only this process gets the attempt's signals. After a user's stop, SIGTERM ends the script and its
job. At a shutdown, it ends only the script, and the other machines continue the job.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_cli.console import print_stderr, report_error
from greedw_cli.jobs.job_choice import current_runs
from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S, STOP_TIMEOUT_S
from greedw_cli.scripts.command.background import POLL_S, start_script
from greedw_cli.scripts.command.resume import continue_training, prepare_restart
from greedw_cli.scripts.command.start import missing_quorum
from greedw_cli.scripts.interrupt_request import InterruptRequest
from greedw_cli.waiting import WaitLine
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.whole_run_calls import GetHostedScript
from greedw_daemon.jobs.resumption import ResumeRequest
from greedw_daemon.runs import run_events
from greedw_daemon.runs.abandoned_jobs import abandon_job
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_p2p.compute.programs.marked_lines import accept_marks
from greedw_p2p.compute.shipping.hosted_scripts import HOST_VARIABLE
from greedw_p2p.errors import DaemonError, Exit, GreedwError
from greedw_p2p.record import unpack

_QUORUM_POLL_S: Final = 0.5
_KILLED: Final = -signal.SIGKILL, 128 + signal.SIGKILL
"""The statuses of a script's supervisor that was killed, or whose script was."""


class _TerminatedError(BaseException):
    """SIGTERM has arrived before the script's start. No handler of errors may catch it."""


class _HostedTraining:
    """One attempt. Its methods raise GreedwError and OSError."""

    def __init__(self, files: HostedFiles) -> None:
        self._files = files
        self._record = unpack(files.script_record.read_bytes(), RunRecord)
        assert self._record.hosting is not None, "the attempt's supervisor has written the record"
        self._hosting = self._record.hosting
        self._client = ControlClient(files.state_dir, PREPARE_TIMEOUT_S)
        self._quick_client = ControlClient(files.state_dir, STOP_TIMEOUT_S, starting_s=0)
        self._signals: list[int] = []
        os.environ[HOST_VARIABLE] = self._hosting.machines[0]

    def run(self) -> int:
        """Return the command's exit code."""
        try:
            signal.signal(signal.SIGTERM, _raise_terminated)
            directory, job = self._prepare()
            for number in (signal.SIGTERM, signal.SIGINT):
                signal.signal(number, lambda received, _frame: self._signals.append(received))
        except _TerminatedError:
            self._stop_if_requested()
            return Exit.FAILED
        _clear_output(directory)
        if (process := start_script(directory, job, is_detached=True)) is None:
            raise DaemonError(f"an earlier script of {self._record.id} is still running")
        self._follow(directory, process)
        _clear_output(directory)
        with suppress(DaemonError):  # the daemon also reads the runs at intervals
            self._quick_client.send(calls.RefreshRuns())
        return self._exit_code(directory, process.returncode)

    def _prepare(self) -> tuple[RunDirectory, str]:
        """Return the script's run, and the job that a restarted script follows."""
        if not self._record.survives_failures:
            self._wait_for_quorum()
        reply = self._client.send(GetHostedScript(self._record.id, self._hosting.nodes))
        record = replace(self._record, hosting=replace(self._hosting, nodes=reply.nodes))
        earlier = self._script()
        if earlier is not None and reply.run is not None and not earlier.is_closed():
            return earlier, self._continue(earlier, record, reply.run)
        if (reply.run is not None and reply.run.job) or (earlier and earlier.read().job):
            raise DaemonError(
                f"the training of {record.id} cannot be continued, because it has ended or its "
                "states have been removed",
                hint="submit it again with greedw run",
            )
        if earlier is not None:  # greedw has no state of ranks, or of a script that it cannot share
            shutil.rmtree(earlier.path)
            print_stderr(
                f"note: greedw has no state of {record.id}, so its script starts from the "
                "beginning, unless it loads its own checkpoint"
            )
        return RunDirectory.create(self._files.state_dir, record), ""

    def _wait_for_quorum(self) -> None:
        """An error would end a run whose user has only closed the lid before its turn."""
        with closing(WaitLine()) as wait:
            while names := missing_quorum(self._client):
                text = f"a quorum, which the cluster lacks without {names}"
                self._files.activity.report(text)
                wait.show(f"Waiting for {text} ...")
                time.sleep(_QUORUM_POLL_S)
        self._files.activity.report("")

    def _continue(self, directory: RunDirectory, record: RunRecord, run: RunStatus) -> str:
        if (lock := directory.lock()) is None:
            raise DaemonError(f"an earlier script of {record.id} is still running")
        try:
            directory.record(run_events.HostingRenewed(record))
        finally:
            os.close(lock)
        prepare_restart(self._client, directory)
        request = ResumeRequest(job=record.id, without=record.job_options["without"])
        known = current_runs(self._client)
        reply = continue_training(self._client, known, run, directory, request, may_queue=True)
        print_stderr(f"The script continues after step {directory.read().resume_step:,}.")
        return reply.job

    def _follow(self, directory: RunDirectory, process: subprocess.Popen[bytes]) -> None:
        """Copy the output with its marks, which the user's terminal interprets."""
        with ExitStack() as stack:
            sources = [stack.enter_context(path.open("rb")) for path in directory.outputs]
            has_ended = False
            while not has_ended:
                time.sleep(POLL_S)
                while self._signals:
                    self._pass_signal(directory, process, self._signals.pop(0))
                has_ended = process.poll() is not None
                for source, target in zip(sources, (sys.stdout, sys.stderr), strict=True):
                    shutil.copyfileobj(source, target.buffer)
                    target.flush()

    def _pass_signal(
        self, directory: RunDirectory, process: subprocess.Popen[bytes], number: int
    ) -> None:
        if number == signal.SIGINT:
            InterruptRequest(directory.path).send()
            return
        self._stop_if_requested()
        process.terminate()

    def _stop_if_requested(self) -> None:
        if not self._files.stop_request.exists() or (directory := self._script()) is None:
            return
        self._stop_job(directory)  # first, so that the job saves its newest state
        directory.stop()
        with suppress(DaemonError):  # the daemon also reads the runs at intervals
            self._quick_client.send(calls.StopRun(self._record.id))
        self._stop_job(directory)  # the script may have started one meanwhile

    def _stop_job(self, directory: RunDirectory) -> None:
        """End the run's job, or else let the daemon do that as soon as it can."""
        jobs = [directory.read().job]
        with suppress(DaemonError):
            known = current_runs(self._quick_client)
            own = (job for job in known.jobs if (job.run or job.id) == self._record.id)
            active = [job.id for job in own if not job.state.has_ended]
            jobs += active
            if known.hears_quorum:
                for job in active:
                    self._quick_client.send(calls.Stop(job, "a user has stopped its run"))
                return
        for name in filter(None, jobs):
            abandon_job(directory, name)

    def _script(self) -> RunDirectory | None:
        runs = RunDirectory.all(self._files.state_dir)
        return next((run for run, known in runs if known.id == self._record.id), None)

    def _exit_code(self, directory: RunDirectory, status: int) -> int:
        if (code := directory.read().exit_code) is not None:
            return code
        if status in _KILLED and not directory.is_stopped:
            os.kill(os.getpid(), signal.SIGKILL)  # the attempt is lost, so --max-restarts applies
        return status if status > 0 else Exit.FAILED


def _raise_terminated(_number: int, _frame: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise _TerminatedError


def _clear_output(directory: RunDirectory) -> None:
    """Each attempt has its own copy of the output, in which credentials are masked."""
    for path in directory.outputs:
        with suppress(FileNotFoundError):
            os.truncate(path, 0)


def main(attempt: str) -> int:
    """Run one attempt, and return its exit code."""
    accept_marks(sys.stderr.fileno())
    try:
        return _HostedTraining(HostedFiles(Path(attempt))).run()
    except (GreedwError, OSError) as error:
        report_error(str(error), getattr(error, "hint", ""))
        return getattr(error, "exit_code", Exit.FAILED)
    except KeyboardInterrupt:
        return Exit.INTERRUPTED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
