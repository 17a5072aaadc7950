"""The supervisor of a run with ranks: it submits the run, starts rank 0, and serves the files.

The user's interrupt goes only to rank 0. If it also ended another rank, rank 0 could wait for that
rank's gradients in native code, and its handler would never run.
"""

import contextlib
import os
import select
import shlex
import shutil
import signal
import sys
import time
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr, report_error
from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S
from greedw_cli.jobs.program_start import PackedProgram, upload_program
from greedw_cli.jobs.rank_text import closing_lines, placement_text, recommendation
from greedw_cli.scripts.interrupt_request import InterruptRequest
from greedw_cli.scripts.rank_files.conflicts import CONFLICT_HINT
from greedw_cli.scripts.rank_start.environment import command_processes, kill_command
from greedw_cli.scripts.rank_start.launch_search import asks_for_launcher
from greedw_cli.scripts.rank_start.orders import LaunchFiles, LaunchOrder
from greedw_cli.scripts.rank_start.start_records import RankCommand
from greedw_cli.scripts.rank_start.undo import undo_changes
from greedw_cli.scripts.rank_start.undo_log import UndoError
from greedw_cli.scripts.supervisor.command_process import (
    CommandProcess,
    exit_code_of,
    handle_sigterm,
)
from greedw_cli.scripts.supervisor.file_server.server import OriginServer
from greedw_cli.scripts.supervisor.rank_program import (
    credentials_note,
    pack_command,
    rank_0_environment,
)
from greedw_cli.scripts.user_command import UserCommand, start_error
from greedw_cli.waiting import WaitingClient, WaitLine
from greedw_daemon.control import calls
from greedw_daemon.ranks import protocol
from greedw_daemon.ranks.connection import Connection
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import PREEMPTED_EXIT, RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.status import RankDetails
from greedw_daemon.runs.termination import GRACE_PERIOD_S, is_loader
from greedw_p2p.cluster.log.history import RankStatus, RunState
from greedw_p2p.compute.programs.marked_lines import without_marks
from greedw_p2p.errors import DaemonError, Exit, GreedwError, StateDirError
from greedw_p2p.record import pack, unpack

_POLL_S: Final = 0.05
_EXIT_NOTE_S: Final = 3.0
_HANDLER_S: Final = 120.0
"""An interrupted shell may exit at once, while its script's handler is still saving."""

_TAIL_BYTES: Final = 3000
_INTERRUPTED: Final = "The run was interrupted, and all its ranks are stopped."


class _RunEndedError(Exception):
    """An interrupt or a parent's exit has ended the run, without a restart or an error."""

    def __init__(self, exit_code: int, text: str = _INTERRUPTED) -> None:
        super().__init__(text)
        self.exit_code: Final = exit_code


class _RankZero(CommandProcess):
    """One start of the user's command, in the user's directory."""

    def __init__(
        self,
        directory: RunDirectory,
        settings: protocol.RankSettings,
        program: PackedProgram,
        files: OriginServer | None = None,
    ) -> None:
        """``files`` is the server of an earlier start whose other ranks are still waiting."""
        self._arguments = directory, settings, program
        self.restarts: Final = settings.restarts
        self._scratch = directory.path / f"rank-0-{settings.restarts}"
        self._scratch.mkdir(exist_ok=files is not None)
        self._launches = LaunchFiles(self._scratch)
        self._first_files = Path.cwd() / f".greedw-first-start-{settings.run}"
        self._script_launches = unpack(program.script, RankCommand).launches
        self.torchrun_command = _torchrun_command(directory.read(), settings.world_size)
        self._outputs = [(path, path.stat().st_size) for path in directory.outputs]
        self.files: Final = files or OriginServer(program.layout, self._scratch)
        variables = {"OMP_NUM_THREADS": str(settings.threads), **os.environ}
        super().__init__(directory, rank_0_environment(program, settings, variables, self._scratch))

    def must_run_as_rank(self, status: int | None) -> bool:
        """Return whether the command has missed torchrun's variables, and has needed them."""
        if not self.is_misled():
            return False
        if self._launches.restart.exists():
            return True
        if status is None or status < 0 or self._script_launches is None:
            return False
        for recorder in self._recorders:
            recorder.finish()
        output = "".join(_tail(path, start) for path, start in self._outputs)
        return asks_for_launcher(self._script_launches, output)

    def is_misled(self) -> bool:
        """Return whether the command has missed torchrun's variables, and has launched nothing."""
        return not self.is_interrupted and self._launches.is_misled()

    def restart_as_rank(self) -> "_RankZero":
        """End the command, and start it as under torchrun; raises DaemonError and OSError."""
        self.kill(self.processes())
        self.process.wait()
        kill_command(self._scratch)
        self.finish_output()
        try:
            undone = undo_changes(self._launches, self._first_files)
        except UndoError as error:
            raise DaemonError(
                "the script has not started one process for each rank, and its changes to files "
                f"cannot be undone for a second start, because {error}",
                hint=f"start it as ranks: {self.torchrun_command}",
            ) from error
        remedy = f"{undone} To skip the first start: {self.torchrun_command}".lstrip()
        print_stderr(
            "warning: the script has not started one process for each rank, so it starts again "
            f"as under torchrun. {remedy}"
        )
        self._launches.add(LaunchOrder.RUN_AS_RANK)
        return _RankZero(*self._arguments, self.files)

    def last_errors(self) -> str:
        """Return the end of the failed command's standard error."""
        self._recorders[-1].finish()
        return _tail(*self._outputs[1])

    def end(self) -> None:
        """End all processes of a command that has not succeeded. This may be repeated."""
        self.files.stop()
        if self.is_terminated or self.process.poll() != 0:
            termination = self.terminate()
            if not termination.wait(_EXIT_NOTE_S):
                _print_exit_wait(GRACE_PERIOD_S)
                termination.finish()

    def close(self) -> None:
        """Complete the ended command's output, and delete its private files."""
        self.process.poll()
        self.finish_output()
        for note in self.files.finish():
            print_stderr(f"note: {note}")
        shutil.rmtree(self._scratch, ignore_errors=True)

    def processes(self) -> set[int]:
        """Return the processes of the command."""
        own = [self.process.pid] if self.process.poll() is None else []
        return command_processes(self._scratch).union(own)

    def await_exit(self, seconds: float) -> None:
        """Give the command's processes time to exit."""
        if not self._exits_within(_EXIT_NOTE_S):
            _print_exit_wait(seconds)
            self._exits_within(seconds - _EXIT_NOTE_S)

    def _exits_within(self, seconds: float) -> bool:
        deadline_s = time.monotonic() + seconds
        while (left := self.processes()) and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
        return not left


class _RankSupervisor:
    def __init__(self, directory: RunDirectory) -> None:
        self._directory, self._record = directory, directory.read()
        self._rank: _RankZero | None = None
        self._status = RankStatus()
        self._notices: set[str] = set()
        self._wait_line: Final = WaitLine()
        self._has_recommended = False
        self._file_problem = ""
        self.rank_status = 0
        """The exit status of rank 0, unless this process has ended it."""

    def run(self) -> None:
        """Follow the run to its end; raises GreedwError and OSError."""
        daemon, program = self._submit()
        try:
            while not isinstance(message := self._receive(daemon), protocol.Finished):
                self._handle(message, daemon, program)
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            self._end_rank()
            daemon.close()
            self._wait_line.close()
        if self._file_problem:
            raise DaemonError(self._file_problem, hint=CONFLICT_HINT)
        seconds = time.time() - self._record.started_s
        for line in closing_lines(RankDetails.of(self._status), seconds):
            print_stderr(line)

    def _submit(self) -> tuple[Connection, PackedProgram]:
        record, state_dir = self._record, self._directory.state_dir
        assert record.ranks is not None, "the run has ranks"
        client = WaitingClient(state_dir, PREPARE_TIMEOUT_S)
        client.send(calls.OpenRankSocket())
        program = pack_command(record)
        digest = bytes.fromhex(upload_program(client, program)["program"])
        if note := credentials_note(program):
            print_stderr(f"note: {note}")
        options, without = record.ranks, tuple(record.job_options.get("without", ()))
        counts = options.ranks, options.ranks_min, options.restarts_max
        daemon = Connection(os.fsencode(state_dir))
        placement = without, options.counts, _earlier_runs(self._directory, record)
        wishes = *counts, options.is_fastest, *placement
        daemon.send(protocol.Submit(record.id, digest, *wishes, named=record.named))
        return daemon, program

    def _receive(self, daemon: Connection) -> protocol.LocalMessage:
        """Wait for the daemon's next message, and meanwhile report the exit of rank 0."""
        while True:
            rank = self._rank
            if InterruptRequest(self._directory.path).take():
                if rank is None or rank.files.has_rank_0_exited:
                    raise _RunEndedError(Exit.INTERRUPTED)
                rank.interrupt({one for one in rank.processes() if not is_loader(one)})
            status = rank.process.poll() if rank else None
            if rank and rank.must_run_as_rank(status):
                self._rank = rank.restart_as_rank()
            elif rank and status is not None and status >= 0 and rank.is_misled():
                raise _RunEndedError(
                    status,
                    f"The script has exited with code {status} before starting its processes. If "
                    "it needs a launcher, this skips its code and its checks for a missing RANK: "
                    f"{rank.torchrun_command}",
                )
            elif rank and not rank.files.has_rank_0_exited and status is not None:
                rank.files.has_rank_0_exited, self.rank_status = True, status
                if rank.is_interrupted and status:
                    rank.await_exit(_HANDLER_S)
                    raise _RunEndedError(exit_code_of(status))
                daemon.send(
                    protocol.Exited(rank.restarts, status, rank.last_errors() if status else "")
                )
            self._show_wait()
            if select.select([daemon.socket], [], [], _POLL_S)[0]:
                return daemon.receive()

    def _handle(
        self, message: protocol.LocalMessage, daemon: Connection, program: PackedProgram
    ) -> None:
        own = self._rank
        is_ending = isinstance(message, protocol.StopRank | protocol.LocalFailure)
        if is_ending and own is not None and own.is_interrupted:
            if own.process.poll() == 0:  # the other ranks now miss it in their next collective
                raise _RunEndedError(Exit.DONE)
            print_stderr("note: only rank 0 was interrupted, so its handler cannot use collectives")
        match message:
            case protocol.RankSettings():
                print_stderr(_start_text(message))
                try:
                    self._rank, self.rank_status = _RankZero(self._directory, message, program), 0
                except OSError as error:
                    raise start_error("command", error) from error
            case protocol.StopRank():
                self._end_rank()
            case protocol.FileCall(number, rank, payload) if self._rank is not None:
                daemon.send(protocol.FileCall(number, rank, self._rank.files.handle(rank, payload)))
            case protocol.Notice(text) if text not in self._notices:
                self._notices.add(text)
                print_stderr(text)
            case protocol.Status(packed):
                self._record_status(unpack(packed, RankStatus))
            case protocol.LocalFailure(text, hint):
                raise DaemonError(text, hint=hint)
            case _:
                pass

    def _record_status(self, status: RankStatus) -> None:
        self._status = status
        if self._rank is not None and status.restarts == self._rank.restarts:
            for rank in status.lost:
                self._rank.files.on_rank_lost(rank)
        with contextlib.suppress(StateDirError):  # only the status is then outdated
            self._directory.record(run_events.RanksReported(status))
        # The advice of the last status is in the summary.
        is_training = self._rank is not None and not self._rank.files.has_rank_0_exited
        advice = recommendation(RankDetails.of(status))
        if advice and is_training and not self._has_recommended:
            self._has_recommended = True
            print_stderr(f"note: {advice}")

    def _show_wait(self) -> None:
        if waits_for := self._status.waits_for:
            is_starting = self._status.state is RunState.STARTING
            self._wait_line.show(f"Waiting for {waits_for} ...", is_routine=is_starting)
        else:
            self._wait_line.close()

    def _end_rank(self) -> None:
        if (rank := self._rank) is not None:
            rank.end()  # if a stop interrupts this, ``run`` continues the grace period
            self._rank = None
            rank.close()
            self._file_problem = rank.files.problem


def _print_exit_wait(seconds: float) -> None:
    print_stderr(f"Waiting up to {seconds:.0f} s for rank 0 to exit ...")


def _tail(output: Path, start: int) -> str:
    with output.open("rb") as file:
        file.seek(max(start, output.stat().st_size - _TAIL_BYTES))
        return without_marks(file.read(_TAIL_BYTES)).decode(errors="replace")


def _torchrun_command(record: RunRecord, ranks: int) -> str:
    """Return the command that runs a script as ranks from its start."""
    words = UserCommand.of(record).python_arguments
    is_script = words and (words[0] == "-m" or not words[0].startswith("-"))
    script = shlex.join(words) if is_script else "SCRIPT"
    return f"greedw run torchrun --nproc-per-node {ranks} {script}"


def _earlier_runs(directory: RunDirectory, record: RunRecord) -> tuple[bytes, ...]:
    """Return the measured runs of the same command in the same directory, newest first."""
    records = sorted(
        (one for _, one in RunDirectory.all(directory.state_dir)), key=lambda one: -one.started_s
    )
    return tuple(
        pack(one.rank_status)
        for one in records
        if one.rank_status and one.rank_status.loads
        if (one.directory, one.command) == (record.directory, record.command)
    )


def _start_text(settings: protocol.RankSettings) -> str:
    text = f"Run {settings.run}: {placement_text(settings.machines)}."
    if (size := settings.world_size) == 1:
        return text
    return f"{text} The global batch is {size} times the batch of one rank."


def supervise_ranks(directory: RunDirectory) -> int:
    """Run a command as ranks, record its end, and return its exit code."""
    handle_sigterm(directory.read(), lambda: sys.exit(PREEMPTED_EXIT))
    supervisor, code = _RankSupervisor(directory), 0
    try:
        supervisor.run()
    except _RunEndedError as ended:
        print_stderr(str(ended))
        code = int(ended.exit_code)
    except (GreedwError, OSError) as error:
        report_error(str(error), getattr(error, "hint", ""))
        code = exit_code_of(supervisor.rank_status) or int(Exit.FAILED)
    directory.record(run_events.ScriptExited(code, has_failed=code != 0))
    return code
