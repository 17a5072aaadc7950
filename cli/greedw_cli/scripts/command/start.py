"""Starts a new plain run, or a new run with ranks."""

import os
import secrets
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import typer

from greedw_cli import formatting
from greedw_cli.daemon import member_status
from greedw_cli.observation.status import health_of
from greedw_cli.scripts.command.attachment import Attachment
from greedw_cli.scripts.command.background import POLL_S, start_script
from greedw_cli.scripts.command.unsupervised import (
    require_room_for_run,
    require_separate_project,
    run_unsupervised,
)
from greedw_cli.scripts.user_command import UserCommand
from greedw_cli.status_details import unavailable_members
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.excluded_nodes import resolve_excluded_nodes
from greedw_daemon.jobs.resumption import new_job_id
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.run_events import ScriptExited
from greedw_daemon.whole_runs.origin.command_text import masked_line
from greedw_p2p.compute.notebook_cells import NOTEBOOK_SUFFIX
from greedw_p2p.compute.shipping.start_variables import encode_start_variables
from greedw_p2p.errors import DaemonError, Exit, GreedwError, StateDirError

_QUORUM_WAIT_S: Final = 5.0
"""Time that a machine gets to reach the other members after it has started or woken up."""


def configured_interpreter(state_dir: Path) -> str:
    """Return the Python of the ``python`` setting."""
    settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
    return settings.worker_resources.interpreter


def new_record(
    words: Sequence[str], state_dir: Path, extra: Sequence[Path], variables: Sequence[str]
) -> RunRecord:
    """Return the record of a command without options; raises typer.BadParameter."""
    try:
        resolved = UserCommand.resolve(words, configured_interpreter(state_dir))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="COMMAND") from error
    return RunRecord(
        os.getcwdb(),
        tuple(map(os.fsencode, resolved.words)),
        secrets.randbits(31),
        tuple(os.fsencode(path.absolute()) for path in extra),
        tuple(map(os.fsencode, variables)),
        options=b"{}",
        name=new_job_id(resolved.name.removesuffix(".py").removesuffix(NOTEBOOK_SUFFIX)),
        started_s=int(time.time()),
        python_arguments=tuple(map(os.fsencode, resolved.python_arguments)),
        search_paths={n: os.environb[n] for n in (b"PATH", b"PYTHONPATH") if n in os.environb},
        start_variables=encode_start_variables(os.environ),
        masked_line=masked_line(resolved.words, {}),
    )


def start_run(
    client: ControlClient,
    state_dir: Path,
    record: RunRecord,
    *,
    is_detached: bool,
    uses_stdout: bool = True,
) -> Attachment:
    """Check the cluster, and start a run's script; raises GreedwError."""
    members = member_status(client).members  # a missing daemon or cluster is always an error
    if not record.survives_failures:
        _require_quorum(client, record)
    if is_detached:  # the script would report a wrong name only after its set-up
        resolve_excluded_nodes(record.job_options.get("without", ()), (), members, None)
    try:
        if record.ranks is None:
            require_separate_project(state_dir, record)
        if record.survives_failures:
            require_room_for_run(state_dir)
        created = RunDirectory.create(state_dir, record)
    except StateDirError as error:
        if is_detached or not record.survives_failures:
            raise
        run_unsupervised(state_dir, record, error)
    try:
        process = start_script(created, is_detached=is_detached)
    except GreedwError:  # for example, its declaration of packages is invalid
        created.record_when_possible(ScriptExited(int(Exit.FAILED), has_failed=True))
        raise
    return Attachment(created, process, uses_stdout=uses_stdout and not is_detached)


def missing_quorum(client: ControlClient) -> str:
    """Return the machines without which the cluster has no quorum; empty if it has one."""
    if health_of(node := member_status(client)) != "frozen":
        return ""
    absent = [m.name for m in unavailable_members(node.members) if m.name != node.name]
    return formatting.listing(absent or ["the other machines"])


def local_command(record: RunRecord) -> str:
    """Return the command that runs a script without greedw."""
    command = UserCommand.of(record)
    given = (os.fsdecode(one).split("=", 1) for one in record.variables if b"=" in one)
    variables = "".join(f"{name}={shlex.quote(value)} " for name, value in given)
    if command.file.endswith(f"{NOTEBOOK_SUFFIX}.py"):
        return variables + shlex.join(command.argv("python"))
    prefix = "python " if record.python_arguments == record.command else ""
    return variables + prefix + record.command_line


def _require_quorum(client: ControlClient, record: RunRecord) -> None:
    """Raise DaemonError if the cluster cannot start a job, before the script spends time."""
    deadline_s = time.monotonic() + _QUORUM_WAIT_S
    while names := missing_quorum(client):
        if time.monotonic() > deadline_s:
            raise DaemonError(
                f"the cluster has no quorum without {names}, so it cannot start a job",
                hint="Start or reconnect the other machines; greedw status has the details.\n"
                f"To train on this machine alone: {local_command(record)}",
            )
        time.sleep(POLL_S)
