"""``greedw down``: leave the cluster and stop the daemon."""

import time
from collections import Counter
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli import formatting
from greedw_cli.cluster.questions import AssumeYes, confirm
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, AsJson, StateDir, chosen_state_dir
from greedw_cli.jobs.rank_text import runs_with_local_ranks
from greedw_cli.setup.local_daemon import is_running, leave_cluster, stop_daemon
from greedw_cli.setup.local_start import unfinished_jobs
from greedw_cli.setup.remote_hosts import check_hosts, raise_failures, take_down_hosts
from greedw_cli.setup.user_service import UserService
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.cleaning.whole_run_files import WholeRunFiles
from greedw_daemon.cluster import state_dir as node_files
from greedw_daemon.control import calls
from greedw_daemon.control.status import DaemonStatus
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.compute.program_errors import format_names

_QUORUM_WAIT_S: Final = 5.0
"""A restarted daemon is no member until its readmission, which usually takes under two seconds."""

_POLL_S: Final = 0.2


def down(
    context: typer.Context,
    hosts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[[USER@]HOST...]",
            show_default=False,
            description="Hosts to take down through ssh, instead of this machine.",
        ),
    ] = None,
    *,
    assume_yes: AssumeYes = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Undo greedw up: leave the cluster, stop the daemon and remove its user service.

    Stored files stay, until greedw clean removes them. To stop the daemon but stay in the cluster,
    use greedw shutdown.
    """
    if hosts:
        check_hosts(hosts)
        results = take_down_hosts(hosts, assume_yes=assume_yes)
        if as_json:
            print_json({"schema": 1, "hosts": results})
        raise_failures(results)
        return
    directory = chosen_state_dir(context, state_dir)
    record = node_files.read_cluster(directory)
    was_running = is_running(directory)
    _warn_of_unread_states(directory)
    if record is not None:
        _confirm_open_whole_runs(directory, assume_yes=assume_yes)
    if record is not None and was_running:
        _leave(directory, assume_yes=assume_yes)
    stop_daemon(directory)
    if node_files.read_cluster(directory) is not None:
        _discard_membership(directory, assume_yes=assume_yes or was_running)
    had_service = UserService(directory).remove()
    if as_json:
        print_json({"schema": 1, "left": record and record.name, "stopped": was_running})
        return
    if record is not None:
        print_line(f'This machine left the cluster "{record.name}".')
    print_line("The daemon has stopped." if was_running else "No daemon is running.")
    if had_service:
        print_line("Its user service was removed.")
    if record is not None:
        print_stderr(
            f"Checkpoints, kept states, programs, data, job environments and logs remain in "
            f"{directory}. greedw clean lists the stored files, and removes those that you choose."
        )


def _warn_of_unread_states(directory: Path) -> None:
    """Warn of kept states. A member deletes each one once its script no longer needs it."""
    counts = Counter(path.parent.name for path in directory.glob("scripts/*/*.safetensors"))
    for job, count in sorted(counts.items()):
        print_stderr(
            f"warning: this machine has {formatting.plural(count, 'kept state')} that the script "
            f"of {job} has not read. The files stay on disk, but if no other member has them, "
            f"greedw run --attach {job} needs this machine in the cluster."
        )


def _confirm_open_whole_runs(directory: Path, *, assume_yes: bool) -> None:
    """Ask before leaving, because results travel only between members."""
    nodes = [
        WholeRunFiles(one) for one in (directory, *node_files.secondary_directories(directory))
    ]
    runs = {run for one in nodes for run in one.others if one.results[run] and run not in one.lost}
    runs.update(run for one in nodes for run in one.others if run in one.refusals)
    if runs:
        confirm(
            f"the results of {format_names(sorted(runs))} come home only when this machine is in "
            "the cluster again, and a command that still runs continues",
            "Leave anyway?",
            assume_yes=assume_yes,
            alternative="If a run has not ended, you can stop it first: greedw stop RUN",
        )


def _leave(directory: Path, *, assume_yes: bool) -> None:
    """Leave by consensus. Without a quorum, only ask whether to discard the membership."""
    status = _wait_for_quorum(WaitingClient(directory, CALL_TIMEOUT_S))
    if status.state is not NodeState.MEMBER or not status.hears_quorum:
        _confirm_without_quorum(f'cannot reach a quorum of "{status.cluster}"', assume_yes)
        return
    if len(status.voters) == 1 and (jobs := unfinished_jobs(status)):
        confirm(
            f"this machine is the last member, so leaving ends the job {', '.join(jobs)}",
            "Leave anyway?",
            assume_yes=assume_yes,
        )
    elif runs := runs_with_local_ranks(status):
        text = f"leaving ends this machine's ranks of {', '.join(runs)}"
        confirm(text, "Leave anyway?", assume_yes=assume_yes)
    leave_cluster(directory)


def _wait_for_quorum(client: WaitingClient) -> DaemonStatus:
    """Return the status once the node is a member with a quorum, or after ``_QUORUM_WAIT_S``."""
    deadline_s = time.monotonic() + _QUORUM_WAIT_S
    status = client.send(calls.GetStatus())
    with reporting_wait(lambda: "the other members must agree to this machine's departure"):
        while status.state in {NodeState.JOINING, NodeState.FROZEN}:
            if time.monotonic() > deadline_s:
                break
            time.sleep(_POLL_S)
            status = client.send(calls.GetStatus())
    return status


def _discard_membership(directory: Path, *, assume_yes: bool) -> None:
    """Delete a stopped node's cluster state; ask first if other members may still count it."""
    with node_files.StateDir.open(directory) as opened:
        durable = opened.consensus_state()
        config = None if durable is None else durable.config
        is_counted = (
            config is not None
            and len(config.machines) > 1
            and config.find(opened.identity.node) is not None
        )
        if is_counted:
            _confirm_without_quorum("has no running daemon to notify its cluster", assume_yes)
        elif config is not None and len(config.machines) == 1:
            confirm(
                "this machine is the last member and its daemon is stopped, so leaving ends any "
                "unfinished job",
                "Leave anyway?",
                assume_yes=assume_yes,
            )
        opened.clear_cluster()
    if is_counted:
        print_stderr(
            "The other members were not notified. They remove this machine after two minutes if "
            "they have a quorum; otherwise greedw status there shows what to do."
        )


def _confirm_without_quorum(problem: str, assume_yes: bool) -> None:
    confirm(
        f"this machine {problem}, which may need its vote to continue",
        "Leave anyway?",
        assume_yes=assume_yes,
        alternative="To leave in agreement with the others: greedw up, wait for them, and repeat",
    )
