"""The work of a step's tasks. The first runs the script, and the others only run a daemon.

``srun`` returns the highest exit code of its tasks, so only the first task reports a failure that
way. After SIGTERM, Slurm may already have killed ``srun``. The script's further output is therefore
kept in the shared directory, and the next attempt shows it.
"""

import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable
from typing import BinaryIO, Final

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.scripts.command.background import POLL_S, ScriptOutput, start_script
from greedw_cli.setup.local_daemon import create_token, found_or_join
from greedw_cli.slurm.allocation import Task
from greedw_cli.slurm.shared_directory import SharedDirectory
from greedw_cli.slurm.task_daemon import TaskDaemon, task_daemon
from greedw_daemon.runs.directory import (
    PREEMPTED_EXIT,
    PREEMPTED_FILE,
    PREEMPTION_SIGNALS,
    RunDirectory,
)
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.cluster.node.status import NodeStatus
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.errors import DaemonError, Exit, GreedwError

_MEMBERS_WAIT_S: Final = 60.0
"""Time for which the first task waits for the others. A later one joins the running job."""

_TOKEN_WAIT_S: Final = 120.0
_TOKEN_POLL_S: Final = 0.5
_CLEANUP_S: Final = 3.0
"""Time that the other tasks get to clean up before a failure, on which Slurm may kill them."""


class _Preemption:
    """Records the signals with which Slurm announces the end of a job."""

    def __init__(self) -> None:
        self.is_signaled = False
        for number in PREEMPTION_SIGNALS:
            signal.signal(number, lambda _number, _frame: setattr(self, "is_signaled", True))


def run_task(task: Task, record: RunRecord, *, resume: bool) -> int:
    """Take part in the step's cluster, and return the task's exit code.

    Raises:
        GreedwError: the first task has failed.
    """
    preemption, shared = _Preemption(), SharedDirectory(task)
    task.isolate_environment()
    if task.rank:
        try:
            _serve(task, shared, preemption)
        except GreedwError as error:
            hint = getattr(error, "hint", "")
            print_stderr(f"warning: task {task.name} has ended: {error}\n{hint}".strip())
        return Exit.DONE
    record, code = shared.claim(record, resume=resume), int(Exit.FAILED)
    try:
        code = _lead(task, shared, record, preemption)
    finally:
        saved = shared.read()
        keeps_run = bool(code and (saved.resume_step or saved.exit_code is not None))
        shared.release(keeps_run=keeps_run)
        if keeps_run:
            print_stderr(
                f"The run is saved after step {saved.resume_step:,} in {shared.path}. A requeued "
                "job continues it, and so does a new job with greedw run --resume."
            )
        time.sleep(_CLEANUP_S if code and task.tasks > 1 else 0)
    return code


def _serve(task: Task, shared: SharedDirectory, preemption: _Preemption) -> None:
    """Be a member for as long as the token exists."""
    with task_daemon(task) as daemon:
        deadline_s = time.monotonic() + _TOKEN_WAIT_S
        while (token := shared.read_token()) is None:
            if preemption.is_signaled:
                return
            if time.monotonic() > deadline_s:
                raise DaemonError(
                    f"task 0 has written no token to {shared.path} within {_TOKEN_WAIT_S:.0f} s",
                    hint="run the job in a directory that all its nodes share",
                )
            time.sleep(_TOKEN_POLL_S)
        found_or_join(daemon.state_dir, token, programs=None, packages=None)
        while shared.read_token() == token:
            daemon.check(_reaches_first_task, "task 0 has been unreachable")
            time.sleep(_TOKEN_POLL_S)


def _reaches_first_task(status: NodeStatus) -> bool:
    states = [member.state for member in status.members if member.name.endswith(".0")]
    return bool({"alive", "indirect"}.intersection(states))


def _lead(task: Task, shared: SharedDirectory, record: RunRecord, preemption: _Preemption) -> int:
    """Form the cluster, run the script, and return the exit code."""
    for path, stream in zip(shared.outputs, (sys.stdout, sys.stderr), strict=True):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as held:
            shutil.copyfileobj(held, stream.buffer)
            stream.flush()
            path.unlink()
    with task_daemon(task) as daemon:
        found_or_join(daemon.state_dir, None, programs=None, packages=None)
        if task.tasks > 1:
            shared.publish_token(create_token(daemon.state_dir, uses=task.tasks - 1))
        _wait_for_members(task, daemon, preemption)
        if record.exit_code is not None:
            print_stderr("The script has already finished, while the job was being preempted.")
            return record.exit_code
        if preemption.is_signaled:
            return PREEMPTED_EXIT
        if record.resume_step:
            print_stderr(f"The script continues after step {record.resume_step:,}.")
        return _run_script(
            RunDirectory.create(daemon.state_dir, record), shared, daemon, preemption
        )


def _wait_for_members(task: Task, daemon: TaskDaemon, preemption: _Preemption) -> None:
    deadline_s = time.monotonic() + _MEMBERS_WAIT_S
    while len(names := [member.name for member in daemon.status().members]) < task.tasks:
        if preemption.is_signaled:
            return
        if time.monotonic() > deadline_s:
            joined = {name.rpartition(".")[2] for name in names}
            missing = [str(rank) for rank in range(task.tasks) if str(rank) not in joined]
            print_stderr(
                f"warning: the script starts without the tasks that have not joined within "
                f"{_MEMBERS_WAIT_S:.0f} s: {', '.join(missing)}"
            )
            break
        time.sleep(_TOKEN_POLL_S)
    print_stderr(
        f"Slurm job {task.job}: {formatting.plural(len(names), 'task')}. To observe it on "
        f"{task.node}: greedw status --state-dir {shell_word(str(daemon.state_dir))}"
    )


def _run_script(
    run: RunDirectory, shared: SharedDirectory, daemon: TaskDaemon, preemption: _Preemption
) -> int:
    process = start_script(run)
    assert process is not None, "no other command uses this state directory"

    def follow(targets: list[BinaryIO], may_continue: Callable[[], bool]) -> None:
        while process.poll() is None and may_continue():
            output.copy_to(targets)
            daemon.check(lambda status: status.hears_quorum, "most tasks have been unreachable")
            time.sleep(POLL_S)

    with ScriptOutput(run, (0, 0)) as output, contextlib.ExitStack() as held:
        targets: list[BinaryIO] = [sys.stdout.buffer, sys.stderr.buffer]
        try:
            follow(targets, lambda: not preemption.is_signaled)
            if preemption.is_signaled:
                (run.path / PREEMPTED_FILE).touch()
                targets = [held.enter_context(path.open("ab")) for path in shared.outputs]
                # Before the training, nothing is lost.
                follow(targets, lambda: bool(run.read().job or run.read().rank_status))
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            output.copy_rest_to(targets)
    code = run.read().exit_code
    if preemption.is_signaled:
        if code == 0:  # Slurm requeues the job anyway
            shared.write(run.read())
        return PREEMPTED_EXIT
    if code is None:
        raise DaemonError(
            f"the script's process has ended with status {process.returncode} before the script "
            "was complete"
        )
    return code
