"""``upgrade``: restart all machines together into the greedw version installed on them."""

import time
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from greedw_cli import formatting
from greedw_cli.cluster.questions import AssumeYes
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import (
    CALL_TIMEOUT_S,
    AsJson,
    StateDir,
    chosen_state_dir,
    read_status,
)
from greedw_cli.setup.remote_hosts import HostResult, raise_failures, upgrade_hosts
from greedw_cli.status_details import NodeDetails, newest_job
from greedw_cli.waiting import WaitingClient
from greedw_daemon.control import calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.client import ControlClient
from greedw_daemon.upgrading.readiness import MemberBuild, Readiness, UpgradeStatus, check_trials
from greedw_p2p.cluster.node.status import JobStage, NodeState
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId

TEST_START_TIMEOUT_S: Final = 300.0
"""Timeout for test-starting the installed version on every machine.

Each test start recompiles all kernels while using only a small fraction of the CPU.
"""

REJOIN_S: Final = 90.0
"""Timeout from the restart until this machine is a member again and the job has resumed, beyond
the time to transfer a large state."""

ROUND_S: Final = 600.0
"""Additional time allowed for the current round, which daemons finish before restarting."""

_POLL_S: Final = 0.3
_READINESS_LABELS: Final = {
    Readiness.READY: "ready",
    Readiness.OTHER: "other version installed",
    Readiness.BROKEN: "does not start",
    Readiness.SILENT: "does not answer",
}


def upgrade(
    context: typer.Context,
    hosts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[HOST]...",
            show_default=False,
            description="Hosts that greedw up has set up, which first get this machine's build "
            "over SSH.",
        ),
    ] = None,
    *,
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            description=(
                "Only check which machines are ready; restart nothing. Exits with code 6 if the "
                "installed version does not start on a machine."
            ),
        ),
    ] = False,
    leave_out: Annotated[
        bool,
        typer.Option(
            "--leave-out",
            description=(
                "Continue without machines that have a different version installed. They wait, "
                "and rejoin automatically once this version is installed on them."
            ),
        ),
    ] = False,
    assume_yes: AssumeYes = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Restart all machines together into the greedw version that is installed on them.

    Install the new version on each machine first, or install it here and name the others as hosts;
    the daemons keep running meanwhile. Each machine then test-starts it next to the running daemon
    and compiles its kernels. If that succeeds everywhere, all daemons restart after the same round,
    and the job resumes with the next one.
    """
    if hosts and check:
        raise typer.BadParameter("it installs nothing, so it takes no hosts", param_hint="--check")
    directory = chosen_state_dir(context, state_dir)
    client = WaitingClient(directory, TEST_START_TIMEOUT_S)
    prior_status = client.send(calls.GetStatus())
    if not prior_status.build:
        raise DaemonError(
            f"the local daemon runs greedw {prior_status.version}, which does not support a "
            "coordinated restart",
            hint=(
                "restart greedwd on one machine at a time: each waits for the rest, and the job "
                "resumes when the last one is back"
            ),
            exit_code=Exit.INCOMPATIBLE,
        )
    results: list[HostResult] = []
    if hosts:
        results = upgrade_hosts(hosts, assume_yes=assume_yes)
        if not leave_out:
            raise_failures(results)
        prior_status = client.send(calls.GetStatus())  # an installation can take minutes
    response = client.send(calls.Upgrade(check, leave_out))
    if not as_json:
        for line in lines_of(response.machines):
            print_line(line)
    if response.after is None:
        if as_json:
            print_json(_as_json(response, None, results))
        if check:
            check_trials(response, leave_out=leave_out)
        if not as_json:
            print_line(summary_of(response, leave_out=leave_out))
        return
    if not as_json:
        print_stderr(f"All machines restart after entry {response.after:,} ...")
    started_s = time.monotonic()
    ready = {m.node for m in response.machines if m.readiness is Readiness.READY}
    allowance_s = prior_status.transfer_allowance_s
    node = _wait_for_rejoin(directory, prior_status.incarnation, ready, allowance_s)
    elapsed_s = time.monotonic() - started_s
    if as_json:
        print_json(_as_json(response, elapsed_s, results))
        return
    job = newest_job(node)
    job_suffix = "" if job is None or job.state is not JobStage.RUNNING else f"; {job.id} continues"
    print_line(
        f"greedw {response.target} runs on {formatting.plural(len(node.voters), 'machine')} after "
        f"{elapsed_s:.1f} s{job_suffix}."
    )


def summary_of(status: UpgradeStatus, *, leave_out: bool) -> str:
    """Return the summary line for an ``upgrade`` command that restarts no daemon."""
    others = [machine.name for machine in status.with_readiness(Readiness.OTHER)]
    if others and not (leave_out and status.is_needed):
        verb = "has" if len(others) == 1 else "have"
        return (
            f"Nothing was restarted. {formatting.listing(others)} {verb} a different version "
            "installed than this machine: install the same one everywhere."
        )
    if status.is_needed:
        option = " --leave-out" if others else ""
        return f"Nothing was restarted; run greedw upgrade{option} to restart."
    subject = (
        "All machines that answer" if status.with_readiness(Readiness.SILENT) else "All machines"
    )
    return f"{subject} already run greedw {status.target}, which is the installed version."


def lines_of(machines: Sequence[MemberBuild]) -> list[str]:
    """Return a line for each machine with its running and installed versions and its readiness."""
    width = max(len(machine.name) for machine in machines)
    return [f"  {machine.name:<{width}}  {_state_of(machine)}" for machine in machines]


def _state_of(machine: MemberBuild) -> str:
    if machine.readiness is Readiness.SILENT:
        return _READINESS_LABELS[machine.readiness]
    if machine.running == machine.installed:
        return f"runs {machine.running}"
    text = f"runs {machine.running}, has {machine.installed}"
    # Omit the failure text if the readiness is BROKEN: the command's error message already lists
    # each distinct failure once.
    if machine.failure and machine.readiness is not Readiness.BROKEN:
        return f"{text}: {_READINESS_LABELS[Readiness.BROKEN]}: {machine.failure}"
    return f"{text}: {_READINESS_LABELS[machine.readiness]}"


def _as_json(
    response: calls.UpgradeReply, elapsed_s: float | None, hosts: Sequence[HostResult]
) -> dict[str, Any]:
    return reply_json(response) | {"seconds": elapsed_s, "hosts": hosts}


def _wait_for_rejoin(
    directory: Path, old_incarnation: int, ready: AbstractSet[NodeId], allowance_s: float
) -> NodeDetails:
    """Wait until this machine and the other restarted ones are members and work resumes.

    ``old_incarnation`` is this node's incarnation number before the restart. ``allowance_s`` is the
    time that a large state adds, both before and after the restart.

    Raises:
        DaemonError: the wait timed out.
    """
    client = ControlClient(directory, CALL_TIMEOUT_S)
    rejoin_s = REJOIN_S + allowance_s
    deadline_s = time.monotonic() + rejoin_s
    latest_s = deadline_s + ROUND_S + allowance_s
    while time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
        try:
            node = read_status(client)
        except DaemonError:  # the daemon is restarting
            continue
        if not node.has_cluster:
            continue
        if node.incarnation <= old_incarnation:  # still finishing the current round
            deadline_s = min(time.monotonic() + rejoin_s, latest_s)
            continue
        job = newest_job(node)
        is_working = job is None or job.state is not JobStage.WAITING
        is_active_member = (
            node.state is NodeState.MEMBER and node.hears_quorum and not node.catching_up
        )
        if is_active_member and is_working and ready <= {member.id for member in node.members}:
            return node
    raise DaemonError(
        f"the machines have not all rejoined and resumed the job after {rejoin_s:.0f} s",
        hint="greedw status shows what it is waiting for; nothing is lost",
        exit_code=Exit.UNREACHABLE,
    )
