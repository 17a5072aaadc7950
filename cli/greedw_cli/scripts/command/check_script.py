"""``greedw check`` for a script: start it as a run whose job is only forecast.

Without a cluster, a temporary daemon on this machine loads the script.
"""

import os
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from greedw_cli.daemon import CALL_TIMEOUT_S, read_status
from greedw_cli.experiments.local_cluster import with_local_cluster
from greedw_cli.jobs.stop import stop_script
from greedw_cli.scripts.check_result import CheckResult, read_result
from greedw_cli.scripts.command.background import start_script
from greedw_cli.scripts.command.check_report import Absence, CheckReport
from greedw_cli.scripts.command.start import missing_quorum
from greedw_cli.scripts.command.unsupervised import require_room_for_run, require_separate_project
from greedw_cli.setup.local_daemon import is_running
from greedw_cli.status_details import NodeDetails
from greedw_cli.waiting import WaitReason, reporting_wait
from greedw_daemon.cluster.state_dir import default_name, read_cluster
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.system.terminal_text import plain
from greedw_daemon.whole_runs.directories import HostedFiles, read_host_queue
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.compute.programs.marked_lines import without_marks
from greedw_p2p.errors import DaemonError, Exit

_TAIL_BYTES: Final = 8_192
_TAIL_LINES: Final = 20
_WRITES_HINT: Final = (
    "If it works with python: under a check, as on the other machines, subprocesses and native "
    "code cannot write to your files."
)


class _Ending(NamedTuple):
    """A check's result, or else its script's exit code and last output."""

    result: CheckResult | None
    code: int
    last_output: str


def check_script(state_dir: Path, record: RunRecord) -> CheckReport:
    """Check a script on the cluster, or else with a temporary daemon; raises GreedwError."""
    client = ControlClient(state_dir, CALL_TIMEOUT_S)
    node = read_status(client) if is_running(state_dir) else None
    if other := _run_without_daemon(state_dir) if node is None else _user_of_devices(node):
        raise _busy_error(other)
    if node is None and read_cluster(state_dir) is not None:
        absence = Absence("No daemon is running here", "greedw up")
    elif node is None or not node.has_cluster:
        absence = Absence("There is no cluster", "greedw up HOST")
    elif absent := missing_quorum(client):
        absence = Absence(f"The cluster lacks {absent}", "greedw status")
    else:
        remedy = "greedw up HOST" if len(node.members) == 1 else "greedw status"
        absence = Absence("No other machine can take part", remedy)
        return CheckReport(_result_of(_check(state_dir, record), record), record, absence)
    return CheckReport(_result_of(_check_alone(record), record), record, absence)


def _run_without_daemon(state_dir: Path) -> str:
    """Return a run that has outlived this machine's daemon; empty if there is none."""
    scripts = (record.id for run, record in RunDirectory.all(state_dir) if run.is_running())
    if (script := next(scripts, None)) is not None:
        return script
    hosted = read_host_queue(state_dir).running
    if hosted is None or HostedFiles.of(state_dir, hosted.id).read_outcome() is not None:
        return ""
    return hosted.id.run


def _user_of_devices(node: NodeDetails) -> str:
    """Return the job or run that computes on the cluster or on this machine; empty if none does."""

    def uses_devices(run: RunStatus) -> bool:
        if run.whole is not None:
            return run.state is RunState.RUNNING and run.whole.host == node.name
        return run.state in {RunState.STARTING, RunState.RUNNING} and not (
            run.is_undistributed and not run.is_local
        )

    jobs = (job.run or job.id for job in node.jobs if job.state.is_in_progress)
    return next(jobs, "") or next((run.id for run in node.runs if uses_devices(run)), "")


def _busy_error(other: str) -> DaemonError:
    return DaemonError(
        f"{other} is using the machines, and a check takes no device from it",
        hint="check the script when that has ended; greedw jobs shows it",
        exit_code=Exit.REFUSED,
    )


def _check_alone(record: RunRecord) -> _Ending:
    def work(cluster: LocalCluster) -> _Ending:
        with reporting_wait(lambda: "starting a temporary daemon", is_routine=True):
            cluster.start()
            cluster.form()
        return _check(cluster.first.state_dir, record)

    return with_local_cluster([default_name()], work)


def _check(state_dir: Path, record: RunRecord) -> _Ending:
    require_separate_project(state_dir, record)
    require_room_for_run(state_dir)
    directory = RunDirectory.create(state_dir, record)
    client = ControlClient(state_dir, CALL_TIMEOUT_S, starting_s=0)
    process = None
    try:
        process = start_script(directory, is_detached=True)
        assert process is not None, "the run is new"
        with reporting_wait(lambda: _progress(client, record)):
            code = process.wait()
        return _Ending(read_result(directory.path), code, _last_output(directory))
    finally:
        if process is not None and process.poll() is None:
            stop_script(directory)
            process.wait()
        shutil.rmtree(directory.path, ignore_errors=True)
        _refresh(client)


def _progress(client: ControlClient, record: RunRecord) -> WaitReason:
    try:
        run = read_status(client).run_named(record.id)
    except DaemonError as error:
        return WaitReason(str(error), is_routine=False)
    if run is not None and (text := run.waits_for or run.preparation):
        return WaitReason(text, is_routine=False)
    if run is not None and run.own_steps is not None:
        return WaitReason("timing the script", is_routine=True)
    output = f" (last output: {run.last_output})" if run is not None and run.last_output else ""
    return WaitReason(f"the script has not begun to train{output}", is_routine=True)


def _refresh(client: ControlClient) -> None:
    """Let the user's next command see that the check has ended."""
    try:
        client.send(calls.RefreshRuns())
    except DaemonError:
        return


def _last_output(directory: RunDirectory) -> str:
    path = max(directory.outputs[::-1], key=lambda one: one.stat().st_size > 0)
    with path.open("rb") as file:
        file.seek(max(path.stat().st_size - _TAIL_BYTES, 0))
        text = plain(without_marks(file.read()).decode(errors="replace"))
    return os.linesep.join(text.strip().splitlines()[-_TAIL_LINES:])


def _result_of(ending: _Ending, record: RunRecord) -> CheckResult:
    if ending.code:
        raise DaemonError(
            f"{record.command_line} has failed with exit code {ending.code} before its forecast",
            hint=f"{ending.last_output}\n{_WRITES_HINT}".strip(),
        )
    if ending.result is not None and ending.result.other_run:
        raise _busy_error(ending.result.other_run)
    if ending.result is not None:
        return ending.result
    raise DaemonError(
        f"{record.command_line} has ended before greedw could time a training step",
        hint="greedw shares the steps of transformers.Trainer, Lightning's Trainer.fit and "
        "greedw.train, and of a program that defines model(), data() and loss(). Any other "
        f"script runs whole on one machine: greedw run --on any {record.command_line}",
        exit_code=Exit.INCOMPATIBLE,
    )
