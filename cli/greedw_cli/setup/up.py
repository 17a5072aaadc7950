"""``greedw up``: start the daemon, found or join a cluster, and set up other hosts."""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from greedw_cli import formatting
from greedw_cli.cluster.members import (
    LOOPBACK_WARNING,
    ProgramsOption,
    admission_lines,
    leave_unused_cluster,
    prompt_program_permission,
    wait_admitted,
    warn_if_overridden,
)
from greedw_cli.cluster.questions import AssumeYes
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import (
    CALL_TIMEOUT_S,
    AsJson,
    StateDir,
    chosen_state_dir,
    member_status,
)
from greedw_cli.diagnosis.compiler import compiler_findings
from greedw_cli.diagnosis.links import dials_only_line
from greedw_cli.diagnosis.suspend import suspend_findings
from greedw_cli.diagnosis.wsl import wsl_findings
from greedw_cli.files.token_files import STANDARD_INPUT, read_token
from greedw_cli.setup.local_daemon import (
    create_token,
    found_or_join,
    is_running,
    stop_daemon,
)
from greedw_cli.setup.local_start import (
    RunningDaemon,
    await_exit,
    ensure_daemon,
    exit_on_sigterm,
    forward_signals,
)
from greedw_cli.setup.remote_hosts import (
    HostResult,
    JoinedNode,
    check_hosts,
    raise_failures,
    set_up_hosts,
)
from greedw_cli.setup.ssh_connection import host_addresses
from greedw_cli.setup.tie_breaker import assign_vote, vote_text
from greedw_cli.setup.user_service import UserService
from greedw_cli.waiting import WaitingClient
from greedw_daemon.cluster import join as join_protocol
from greedw_daemon.cluster.state_dir import read_cluster
from greedw_daemon.configuration.program_permission import ProgramPolicy
from greedw_daemon.configuration.sources import JOIN_VARIABLE
from greedw_daemon.control import calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.network.addresses import is_loopback, parse_listen
from greedw_daemon.system.battery import has_battery
from greedw_daemon.system.interfaces import vpn_addresses
from greedw_p2p.cluster.invitation import Invitation, extract_token
from greedw_p2p.cluster.node.status import NodeState, NodeStatus
from greedw_p2p.errors import DaemonError, Exit

TOKEN_USES: Final = 32
"""Number of machines that may join with the printed line."""

_TOKEN_START: Final = re.compile(r"gw[0-9](-[a-z0-9]{4}){2}[^@.]*|gw[0-9][^@.]{40,}", re.IGNORECASE)
"""Matches a token, even a truncated one, but not a host such as gw1 or gw1-east."""


def up(
    context: typer.Context,
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TOKEN | - | [USER@]HOST...]",
            show_default=False,
            description=f"The token of a cluster to join (default: {JOIN_VARIABLE}; - reads it "
            "from standard input), or the hosts to set up through ssh.",
        ),
    ] = None,
    *,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS[:PORT]",
            description="Address, host name or interface name to listen on. Default: the address "
            "by which the cluster is reached, or that of the default route.",
        ),
    ] = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS[:PORT]",
            description="Address for other machines to dial, if a router or container forwards it.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name", metavar="NAME", description="Name of this node. Default: the host name."
        ),
    ] = None,
    programs: ProgramsOption = None,
    packages: Annotated[
        bool | None,
        typer.Option(
            "--packages/--no-packages",
            show_default=False,
            description="Whether this machine may install the packages that a job needs.",
        ),
    ] = None,
    tie_breaker: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            description="Member or ssh host that gets the tie-breaking vote: of two machines, the "
            "one that stays on. Default: the oldest member, or a host without a battery if this "
            "machine has one.",
        ),
    ] = None,
    foreground: Annotated[
        bool,
        typer.Option(
            "--foreground", description="Log to standard error, and run until the daemon exits."
        ),
    ] = False,
    assume_yes: AssumeYes = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Set up a cluster: start greedw here, and install it on other machines through SSH.

    It starts the daemon in the background, and founds or joins a cluster. Without arguments, it
    prints the line to paste on the other machines. With hosts, it installs greedw on them and lets
    them join. Where systemd allows it, each daemon is a user service that starts at boot. The
    command is safe to repeat; greedw down undoes it.
    """
    directory = chosen_state_dir(context, state_dir)
    token, hosts = _split_targets(targets or [])
    invitation = None if token is None else join_protocol.read_token(token)
    if hosts:
        check_hosts(hosts)
    if tie_breaker is not None and not tie_breaker.strip():
        raise typer.BadParameter("name a member or a host", param_hint="--tie-breaker")
    if foreground:
        exit_on_sigterm()
    if token is not None and invitation is not None:
        _leave_other_cluster(directory, token, invitation, assume_yes=assume_yes)
    is_new = read_cluster(directory) is None
    if is_new and not hosts and not assume_yes:
        programs, packages = _ask_permissions(directory, programs, packages)
    given = {"listen": listen, "advertise": advertise, "name": name}
    daemon = ensure_daemon(
        directory,
        {option: value for option, value in given.items() if value is not None},
        _peers(invitation, hosts),
        foreground=foreground,
        assume_yes=assume_yes,
    )
    node = _enter_cluster(directory, token, daemon, programs, packages)
    is_inviting = token is None and not hosts and tie_breaker is None
    new_token = (
        _founder_token(directory) if is_inviting and node.state is NodeState.MEMBER else None
    )
    report = reply_json(_apply_permissions(directory, programs, packages)) | {
        "node": node.node,
        "name": node.name,
        "address": node.address,
        "cluster": node.cluster,
        "state": node.state,
        "started": daemon.is_started,
        "service": daemon.service,
        "battery": has_battery(),
        "founded": is_new and token is None,
        "joined": is_new and token is not None,
        "token": new_token,
    }
    _print_service(node, daemon, as_json=as_json)
    _print_machine_notes(directory)
    results: list[HostResult] = []
    nodes: dict[str, JoinedNode] = {}
    if hosts:
        results, nodes = set_up_hosts(
            hosts, directory, programs=programs, packages=packages, assume_yes=assume_yes
        )
    failure = None
    if hosts or tie_breaker is not None:
        try:
            assign_vote(directory, _status(directory), nodes, tie_breaker)
        except DaemonError as error:  # the report comes first, and a failed host may be the cause
            failure = error
        node = _status(directory)
    if daemon.process is not None:  # the reader of the report may stop this command at once
        forward_signals(daemon.process)
    if as_json:
        cluster = {"members": len(node.members), "tie_breaker": node.tie_breaker}
        print_json(report | cluster | {"hosts": results})
    else:
        _print_membership(directory, node, report)
        if line := vote_text(node, was_requested=tie_breaker is not None):
            print_stderr(line)
    raise_failures(results)
    if failure is not None:
        raise failure
    if not as_json:
        _print_next_step(node, new_token)
    if daemon.process is not None:
        raise typer.Exit(await_exit(daemon.process))


def _print_machine_notes(directory: Path) -> None:
    if names := WaitingClient(directory, CALL_TIMEOUT_S).send(calls.GetStatus()).secondaries:
        print_stderr(f"This machine's further GPUs take part as {formatting.listing(names)}.")
    for finding in (*compiler_findings(directory), *suspend_findings(directory)):
        print_stderr(f"warning: {finding.text}. {finding.advice}")


def _status(directory: Path) -> NodeStatus:
    return member_status(WaitingClient(directory, CALL_TIMEOUT_S))


def _split_targets(targets: Sequence[str]) -> tuple[str | None, Sequence[str]]:
    """Return the token, if any, and the hosts."""
    if not targets:
        return extract_token(os.environ.get(JOIN_VARIABLE, "")).strip() or None, ()
    tokens = [
        text
        for text in targets
        if text == STANDARD_INPUT or _TOKEN_START.fullmatch(extract_token(text).strip())
    ]
    if not tokens:
        return None, targets
    if len(targets) > 1:
        raise typer.BadParameter("give either one token or hosts", param_hint="TOKEN")
    return read_token(tokens[0]) if tokens == [STANDARD_INPUT] else extract_token(tokens[0]), ()


def _peers(invitation: Invitation | None, hosts: Sequence[str]) -> list[str]:
    """Return the addresses of the machines that this one must reach."""
    if invitation is not None:
        return [address.host for address in invitation.addresses]
    # ssh to a loopback address goes through a forwarded port, which says nothing about the route.
    return [host for host in host_addresses(hosts) if not is_loopback(host)]


def _leave_other_cluster(
    directory: Path, token: str, invitation: Invitation, *, assume_yes: bool
) -> None:
    """Leave an unused cluster that is not the token's; raise DaemonError for any other one."""
    record = read_cluster(directory)
    if record is None or record.cluster == invitation.cluster:
        return
    if is_running(directory):
        leave_unused_cluster(directory, token, assume_yes=assume_yes)
    if read_cluster(directory) is not None:
        raise DaemonError(
            f'this machine belongs to another cluster, "{record.name}"',
            hint="to leave that cluster: greedw down. Then repeat this command",
            exit_code=Exit.INCOMPATIBLE,
        )


def _ask_permissions(
    directory: Path, programs: bool | None, packages: bool | None
) -> tuple[bool | None, bool | None]:
    """Ask on a terminal for the permissions that neither an option nor a setting gives."""
    answer = prompt_program_permission(directory, programs)
    if answer and programs is None and packages is None:
        question = "Install the packages that they need, in separate environments?"
        packages = typer.confirm(question, default=True, err=True)
    return answer, packages


def _enter_cluster(
    directory: Path,
    token: str | None,
    daemon: RunningDaemon,
    programs: bool | None,
    packages: bool | None,
) -> NodeStatus:
    """Found or join a cluster if necessary. On failure, stop a daemon that was just started."""
    try:
        if read_cluster(directory) is None:
            return found_or_join(directory, token, programs=programs, packages=packages)
    except BaseException as error:
        if read_cluster(directory) is None and daemon.is_started:
            stop_daemon(directory)
            UserService(directory).remove()
        # A concurrent command may have done the same, in which case this one has nothing to do.
        if not isinstance(error, DaemonError) or not _is_in_cluster(directory, token):
            raise
    return wait_admitted(WaitingClient(directory, CALL_TIMEOUT_S))


def _is_in_cluster(directory: Path, token: str | None) -> bool:
    record = read_cluster(directory)
    return record is not None and (
        token is None or record.cluster == join_protocol.read_token(token).cluster
    )


def _apply_permissions(
    directory: Path, programs: bool | None, packages: bool | None
) -> calls.Permissions:
    """Store the given permissions, and return the effective ones."""
    client = WaitingClient(directory, CALL_TIMEOUT_S)
    response = client.send(calls.UpdatePermissions(programs, packages))
    warn_if_overridden(response, programs)
    if packages is not None and response.packages not in {None, packages}:
        print_stderr(
            "warning: the setting install-packages takes precedence; greedw config show --origin "
            "shows where it is set"
        )
    return response


def _founder_token(directory: Path) -> str | None:
    """Return a token on the founder only, so that restarting a member opens no invitation."""
    record = read_cluster(directory)
    try:
        return create_token(directory, uses=TOKEN_USES) if record and record.founder else None
    except DaemonError as error:  # too many invitations are open, but the machine is up
        print_stderr(f"warning: no new token: {error}")
        return None


def _print_service(node: NodeStatus, daemon: RunningDaemon, *, as_json: bool) -> None:
    if (error := daemon.no_service) is not None:
        # One line, because the setup over SSH relays the lines that start with "warning:".
        reason = " ".join(f"{str(error).rstrip('.')}. {error.hint}".splitlines()).rstrip(". ")
        print_stderr(
            f"warning: the daemon of {node.name} does not return after a reboot, and a logout may "
            f"stop it, because {reason}."
        )
    elif daemon.service and not as_json:
        print_stderr(
            f"The daemon is the user service {daemon.service}: it survives a logout and starts at "
            "boot."
        )


def _print_membership(directory: Path, node: NodeStatus, report: Mapping[str, Any]) -> None:
    members = formatting.plural(len(node.members), "member")
    if report["founded"]:
        print_line(
            f'{node.name} at {node.address} founded the cluster "{node.cluster}" ({members}).'
        )
    elif node.state is NodeState.MEMBER:
        print_line(f'{node.name} at {node.address} is a member of "{node.cluster}" ({members}).')
    elif report["joined"]:
        print_line(admission_lines(node.cluster, node)[0])
    else:
        print_line(f'{node.name} at {node.address} is waiting for "{node.cluster}": {node.pause}')
    if report["joined"] and (line := dials_only_line(WaitingClient(directory, CALL_TIMEOUT_S))):
        print_line(line)
    if report["joined"] and report["programs"] != ProgramPolicy.MEMBERS:
        print_stderr("Other members' programs do not run here. To allow them: greedw up --programs")


def _print_next_step(node: NodeStatus, token: str | None) -> None:
    if node.state is not NodeState.MEMBER:
        print_stderr("Next: greedw status")
        return
    if token is None:
        print_stderr("Next: greedw run SCRIPT trains, and greedw status shows the cluster.")
        return
    host = parse_listen(node.address, "the address")[0]
    if is_loopback(host):
        print_stderr(LOOPBACK_WARNING)
    elif (vpn := vpn_addresses()) and host not in [str(each.address) for each in vpn]:
        print_stderr(
            f"For machines in your VPN, use greedw up --listen {vpn[0].interface} instead."
        )
    for finding in wsl_findings():
        print_stderr(f"{finding.text}. {finding.advice}")
    print_stderr(
        f"Run this line on the other machines. It is valid for {TOKEN_USES} machines, for 1 hour. "
        "Anyone with it can join: share it carefully."
    )
    print_line(f"greedw up {token}")
