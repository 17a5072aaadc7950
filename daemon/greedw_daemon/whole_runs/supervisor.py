"""The process that provides a run's project, runs its command and lists the results.

It needs no daemon, and inherits the attempt's lock. Its arguments are the attempt's directory, the
packed ``Submission`` and the interpreters. Without interpreters, it only lists the results of an
attempt whose supervisor has died, or that has no command.
"""

import errno
import gc
import itertools
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.system.lazy_imports import defer_imports

if __name__ == "__main__":
    defer_imports()

from greedw_daemon.cluster.state_files import is_disk_full, sync_directory, write_file
from greedw_daemon.runs.termination import KILL_WAIT_S
from greedw_daemon.system.suspend import SuspendLock
from greedw_daemon.whole_runs.directories import HostedFiles, program_files, read_submission
from greedw_daemon.whole_runs.host.collection import ResultCollector
from greedw_daemon.whole_runs.host.command_process import (
    HostedCommand,
    processes_of,
    signal_processes,
)
from greedw_daemon.whole_runs.host.command_setup import CommandSetup
from greedw_daemon.whole_runs.host.end_space import EndSpace
from greedw_daemon.whole_runs.host.gpu_check import RepeatedGpuCheck
from greedw_daemon.whole_runs.host.input_watch import create_use_log
from greedw_daemon.whole_runs.host.missing_module import missing_module_remedy
from greedw_daemon.whole_runs.host.workspace import StoppedError, Workspace
from greedw_daemon.whole_runs.path_lists import PathList
from greedw_daemon.whole_runs.remembered_paths import RememberedPaths
from greedw_daemon.whole_runs.result_choice import droppable, halved
from greedw_p2p.cluster.whole_runs.records import (
    DELETED_RESULTS,
    AttemptOutcome,
    Ending,
    StoredBytes,
    Submission,
    as_reason,
)
from greedw_p2p.compute.shipping.bundle import UNPACKED_BYTES_MAX, digest_of
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.errors import NO_ROOM_HINT, GreedwError, StateDirError
from greedw_p2p.record import pack, unpack

_NOT_FOUND: Final = 127
_NOT_EXECUTABLE: Final = 126
_RETRY_S: Final = 2.0
_SPACE_WAIT_S: Final = 60.0
_SHORT_LIST: Final = 16
"""Number of results below which a shorter list would hardly save a block."""

_POLL_S: Final = 0.1
_YOUNG_OBJECTS_MAX: Final = 10**6
"""At Python's default, garbage collections take a third of the time for a large project."""


class _AttemptSupervisor:
    def __init__(self, files: HostedFiles, submission: Submission) -> None:
        self._files = files
        self._submission = submission
        self._command, project = read_submission(files.state_dir, submission)
        self._program = program_files(files.state_dir, submission.command)
        self._project = project
        self._workspace = Workspace(files, self._command, project)
        self._paths = self._workspace.paths
        self._space = EndSpace(files.path)

    def execute(self, python: str, base: str) -> AttemptOutcome:
        """Run the command with a job environment's interpreter, and that of its base."""
        files = self._files
        self._space.reserve()
        files.activity.report("")  # allocates its block
        try:
            launch = LaunchSettings.read(self._program)
            setup = CommandSetup(files, self._command, self._program, self._paths)
            setup.write_hooks()
            remembered = self._workspace.fill()
            setup.write_programs(python)
            setup.write_listings(self._submission)
            setup.write_watched(remembered.start(self._command.unsent_samples))
            arguments = setup.arguments(launch, python, base)
            variables = setup.variables(launch, python, base)
            if self._command.is_watched:
                variables |= create_use_log(files, self._paths.root)
            started = arguments
            if self._command.training is not None:
                script = self._submission, launch, arguments, variables
                started = setup.training_arguments(*script, python)
            credentials = {name: os.environb[name.encode()] for name in launch.credential_names}
            process = HostedCommand(files, self._command, credentials, self._paths.root)
        except StoppedError:
            return AttemptOutcome(Ending.STOPPED)
        except (OSError, GreedwError) as error:
            hint = f"; {NO_ROOM_HINT}" if is_disk_full(error) else ""
            reason = f"its project cannot be copied: {error}{hint}"
            return AttemptOutcome(Ending.LOST, as_reason(reason))
        files.activity.report("")
        if files.stop_request.exists():
            return AttemptOutcome(Ending.STOPPED)
        signal.signal(signal.SIGTERM, lambda _number, _frame: process.terminate())
        gpu = RepeatedGpuCheck(files.state_dir, self._program, files.outputs[1])

        def must_end() -> bool:  # a shared training's job would outlive its script
            return self._command.training is None and remembered.is_violated()

        try:
            status = process.run(started, setup.working, variables, must_end, gpu.poll)
        except OSError as error:
            gpu.finish(0)
            code = _NOT_FOUND if error.errno == errno.ENOENT else _NOT_EXECUTABLE
            reason = f"{os.path.basename(arguments[0])} cannot be started there: {error.strerror}"
            return AttemptOutcome(Ending.EXITED, as_reason(reason), code)
        outcome = self._finish(process, status, remembered, python)
        process.add_line(gpu.finish())
        reason = "; ".join(filter(None, (outcome.reason, gpu.warning)))
        return replace(outcome, reason=as_reason(reason))

    def _finish(
        self, process: HostedCommand, status: int, remembered: RememberedPaths, python: str
    ) -> AttemptOutcome:
        is_terminated = process.is_terminated
        process.finish()
        if status and (remedy := missing_module_remedy(self._files.outputs, self._program, python)):
            process.warnings.append(remedy)
        if self._files.stop_request.exists() and process.is_terminated:
            return AttemptOutcome(Ending.STOPPED)
        if error := remembered.error():
            return AttemptOutcome(Ending.EXITED, as_reason(error))
        if is_terminated:
            return AttemptOutcome(Ending.LOST, "the system has ended it, as at a shutdown")
        code = 128 - status if status < 0 else status
        if status == -signal.SIGKILL:
            return AttemptOutcome(Ending.LOST, "it was killed, possibly for lack of memory", code)
        if process.error and not code:
            return AttemptOutcome(Ending.EXITED, as_reason(process.error))
        return AttemptOutcome(Ending.EXITED, as_reason("; ".join(process.warnings)), code)

    def recover(self) -> AttemptOutcome:
        """End the processes that have outlived their supervisor."""
        files = self._files
        if files.only_results.exists():
            if files.run_results.list.exists():
                return AttemptOutcome(Ending.EXITED, "", 0)
            return AttemptOutcome(Ending.EXITED, DELETED_RESULTS)
        deadline_s = time.monotonic() + KILL_WAIT_S
        while processes_of(files) and time.monotonic() < deadline_s:
            signal_processes(files, signal.SIGKILL)
            time.sleep(_POLL_S)
        return AttemptOutcome(Ending.LOST, "its processes are gone, as after a reboot")

    def record(self, outcome: AttemptOutcome) -> None:
        """List the results, and store the outcome; raises OSError and StateDirError."""
        files = self._files
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        with suppress(OSError):
            files.collecting.touch()
        with suppress(OSError):  # later runs may use its files
            files.temporary_directory().rmdir()
        self._space.release_for_list()
        collector = ResultCollector(files, self._command, self._project)
        if not files.collected.exists():
            self._wait_for_space(partial(self._store_list, collector.list_results()))
        listed = files.collected.read_bytes()
        results = unpack(listed, PathList)
        outcome = _with_problem(outcome, results.problem)
        stored = StoredBytes(digest_of(listed), len(listed))
        outcome = replace(outcome, results=stored, output_bytes=files.output_bytes())
        self._wait_for_space(partial(collector.put_away, results))
        self._space.release()
        self._wait_for_space(partial(self._publish_list, listed))
        self._wait_for_space(partial(write_file, files.outcome, pack(outcome)))

    def _store_list(self, results: PathList) -> None:
        """Store as much of a list as the disk and the origin accept."""
        while True:
            count = len(droppable(results))
            try:
                if len(packed := pack(results)) <= UNPACKED_BYTES_MAX or not count:
                    write_file(self._files.collected, packed)
                    return
            except StateDirError as error:
                if not (is_disk_full(error) and count > _SHORT_LIST):
                    raise
            results = halved(results)

    def _publish_list(self, listed: bytes) -> None:
        """Give the stored list its second name, because a copy may not fit."""
        files, draft = self._files, self._files.path / "results"
        try:
            draft.unlink(missing_ok=True)
            os.link(files.collected, draft)
        except OSError:
            write_file(files.run_results.list, listed)
            return
        draft.replace(files.run_results.list)
        sync_directory(files.run)

    def _wait_for_space(self, step: Callable[[], None]) -> None:
        """Repeat a step for a limited time, if other programs take even the reserved space."""
        started_s = time.monotonic()
        for tries in itertools.count():
            try:
                return step()
            except (OSError, StateDirError) as error:
                limit_s = 0 if self._files.stop_request.exists() else _SPACE_WAIT_S
                is_late = tries > 0 and time.monotonic() > started_s + limit_s
                if is_late or not is_disk_full(error):
                    raise
            self._space.release()
            if tries:
                activity = f"disk space for the list of its results: {NO_ROOM_HINT}"
                self._files.activity.report(activity)
                time.sleep(_RETRY_S)
        return None


def _with_problem(outcome: AttemptOutcome, problem: str) -> AttemptOutcome:
    """Return the outcome of an attempt that may lack results."""
    if not problem:
        return outcome
    if outcome.is_success:
        return AttemptOutcome(Ending.EXITED, problem)
    return replace(outcome, reason=as_reason("; ".join(filter(None, (outcome.reason, problem)))))


def main(directory: str, submission: str, *interpreters: str) -> None:
    """Supervise one attempt."""
    # The command would inherit a signal that the daemon's starter has ignored.
    signal.signal(signal.SIGINT, lambda _number, _frame: None)
    gc.set_threshold(_YOUNG_OBJECTS_MAX)
    files = HostedFiles(Path(directory))
    supervisor = _AttemptSupervisor(files, unpack(bytes.fromhex(submission), Submission))
    # The daemon's own lock ends with the daemon, and the command continues.
    with closing(SuspendLock()):
        outcome = supervisor.execute(*interpreters) if interpreters else supervisor.recover()
    supervisor.record(outcome)


if __name__ == "__main__":
    main(*sys.argv[1:])
