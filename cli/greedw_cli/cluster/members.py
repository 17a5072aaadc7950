"""Membership commands: ``init``, ``invite``, ``join``, ``leave``, ``evict`` and related ones."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import re
import shlex
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli import formatting
from greedw_cli.cluster.questions import can_ask, confirm
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect, member_status
from greedw_cli.diagnosis.links import dials_only_line
from greedw_cli.files.token_files import read_token
from greedw_cli.waiting import WaitingClient, reporting_wait
from greedw_daemon.cluster import join as join_protocol
from greedw_daemon.cluster.state_dir import read_cluster
from greedw_daemon.configuration.program_permission import SETTING, ProgramPolicy
from greedw_daemon.configuration.settings import collect_raw_settings
from greedw_daemon.configuration.sources import DEFAULT
from greedw_daemon.control import calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.client import (
    ControlClient,
    start_hint,
)
from greedw_daemon.control.offline import prepare_init, prepare_join, prepare_program_permission
from greedw_daemon.network.addresses import is_loopback
from greedw_p2p.cluster.invitation import extract_token, parse_token
from greedw_p2p.cluster.node.status import NodeState, NodeStatus
from greedw_p2p.errors import DaemonError, Exit

ProgramsOption = Annotated[
    bool | None,
    typer.Option(
        "--programs/--no-programs",
        show_default=False,
        description=(
            "Whether programs started by other members may run on this machine. Default: yes on "
            "hosts that up sets up through ssh. Elsewhere no, but up and join ask on a terminal."
        ),
    ),
]

JOIN_S: Final = 45.0
"""Timeout of a join: several attempts on each of the token's addresses, then admission."""

LEAVE_S: Final = 60.0
"""Timeout of a leave, which waits for the current round."""

EVICT_S: Final = 60.0
"""Timeout of an eviction, which needs consensus among the other members."""

ADMISSION_WAIT_S: Final = 5.0
"""Maximum time that a join waits for admission, which is quick unless a job is running."""

_POLL_S: Final = 0.2
_PENDING_HINT: Final = "Nothing more to do; greedw status shows when this machine is a member."

LOOPBACK_WARNING: Final = (
    "warning: the daemon listens on loopback, so only this machine can use the token. For other "
    "machines, run greedw shutdown, then greedw up --listen ADDRESS with an address that they can "
    "reach."
)

_TTL_S_MAX: Final = 30 * 86_400
_TTL_UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def init(
    context: typer.Context,
    *,
    name: Annotated[
        str, typer.Option(metavar="NAME", description="Name of the cluster.")
    ] = "greedw",
    programs: ProgramsOption = None,
    state_dir: StateDir = None,
) -> None:
    """Make this machine the first member of a new cluster."""
    directory = chosen_state_dir(context, state_dir)
    client = WaitingClient(directory, JOIN_S)
    if client.is_running():
        response = client.send(calls.FoundCluster(name, programs))
        print_line(f'Created the cluster "{name}"; this daemon is its first member.')
        print_stderr("Next: greedw up HOST adds a machine, and greedw run SCRIPT trains.")
        warn_if_overridden(response, programs)
    else:
        prepare_init(directory, name, programs=programs)
        print_line(f'The cluster "{name}" is prepared in {directory}.')
        print_stderr(f"Next: {start_hint(directory)}")


def invite(
    context: typer.Context,
    *,
    ttl: Annotated[
        str,
        typer.Option(metavar="TIME", description="How long the token is valid: 90s, 15m, 1h, 7d."),
    ] = "1h",
    uses: Annotated[
        int, typer.Option(ge=1, le=1000, description="How many machines may join with it.")
    ] = 1,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Print a token with which another machine can join."""
    response = connect(context, state_dir).send(calls.CreateInvite(_parse_ttl(ttl), uses))
    if as_json:
        print_json(reply_json(response))
        return
    machines = "one machine" if uses == 1 else f"{uses} machines"
    print_stderr(
        f"Valid for {machines}, for {ttl}. Anyone with the token can join: share it carefully."
    )
    print_stderr("On the other machine: greedw up TOKEN")
    token = response.token
    if all(is_loopback(address.host) for address in parse_token(token).addresses):
        print_stderr(LOOPBACK_WARNING)
    print_line(token)


def join(
    context: typer.Context,
    token: Annotated[
        str | None,
        typer.Argument(show_default=False, description="The token that greedw invite printed."),
    ] = None,
    *,
    token_file: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            description="Read the token from this file; - is standard input.",
        ),
    ] = None,
    programs: ProgramsOption = None,
    state_dir: StateDir = None,
) -> None:
    """Make this machine a member of the cluster that issued the token.

    On a member, --programs or --no-programs without a token changes only that permission.
    """
    directory = chosen_state_dir(context, state_dir)
    if programs is not None and token is None and token_file is None:
        set_program_permission(directory, programs=programs, timeout_s=JOIN_S)
        return
    text = _given_token(token, token_file)
    programs = prompt_program_permission(directory, programs)
    client = WaitingClient(directory, JOIN_S)
    if client.is_running():
        if can_ask():
            leave_unused_cluster(directory, text, assume_yes=False)
        response = client.send(calls.JoinCluster(text, programs))
        status_line, next_step = admission_lines(response.cluster_name, wait_admitted(client))
        print_line(status_line)
        if extra_line := dials_only_line(client):
            print_line(extra_line)
        print_stderr(next_step)
        warn_if_overridden(response, programs)
    else:
        with reporting_wait(lambda: "contacting the machine that issued the invitation"):
            prepare_join(directory, text, programs=programs)
        print_line(f"The token was accepted; {directory} is prepared.")
        print_stderr(f"Next: {start_hint(directory)}")


def leave(context: typer.Context, *, state_dir: StateDir = None) -> None:
    """Remove this machine from its cluster after the current round."""
    client = connect(context, state_dir, LEAVE_S)
    prior_status = client.send(calls.GetStatus())
    client.send(calls.LeaveCluster())
    if prior_status.state is NodeState.MEMBER and len(prior_status.voters) == 1:
        print_line("This machine was the last member: the cluster no longer exists.")
    else:
        print_line("This machine left the cluster; the other members continue.")
    print_line("Its daemon still runs: greedw up TOKEN joins a cluster, and greedw down stops it.")


def evict(
    context: typer.Context,
    node: Annotated[
        str,
        typer.Argument(
            metavar="NODE", description="The machine's name or id, as shown by greedw status."
        ),
    ],
    *,
    state_dir: StateDir = None,
) -> None:
    """Remove another machine permanently, whether or not it is running, and block it.

    This also works for a former member or one that is not yet admitted: use the name or id that it
    was known by. To remove a machine that should be able to return, run greedw leave on it instead.
    """
    client = connect(context, state_dir, EVICT_S)
    try:
        response = client.send(calls.EvictNode(node))
    except DaemonError as error:
        if error.exit_code == Exit.WRONG_USAGE:
            raise
        if client.send(calls.GetStatus()).state is not NodeState.FROZEN:
            raise
        hint = (
            "Only if all missing machines are gone for good: greedw recover --force --yes && "
            f"greedw evict {shlex.quote(node)}"
        )
        raise DaemonError(str(error), hint=hint, exit_code=error.exit_code) from error
    if response.was_member:
        print_line(f"{node} is no longer a member; the other members continue without it.")
        print_line("If it had runs, greedw jobs RUN says how to continue each one.")
    else:
        print_line(f"{node} was not a member, and is now blocked from joining.")
    print_line(
        "Its certificate is revoked. The machine can only return as a new node, with a new "
        "invitation."
    )


def admission_lines(cluster: str, node: NodeStatus) -> tuple[str, str]:
    """Return the status line and the next step for a join that the cluster has accepted."""
    if node.state is not NodeState.JOINING:
        members = formatting.plural(len(node.members), "member")
        return f'This machine is now a member of "{cluster}" ({members}).', "Next: greedw status"
    # ``pause`` is the node's human-readable reason for the wait.
    waits_for = node.pause or "waiting to be admitted"
    return f'This machine has been accepted by "{cluster}": {waits_for}.', _PENDING_HINT


def wait_admitted(client: ControlClient) -> NodeStatus:
    """Return the node's status once it is a member, or after ``ADMISSION_WAIT_S``."""
    deadline_s = time.monotonic() + ADMISSION_WAIT_S
    with reporting_wait(lambda: "the members must admit this machine"):
        while True:
            node = member_status(client)
            if node.state is not NodeState.JOINING or time.monotonic() > deadline_s:
                return node
            time.sleep(_POLL_S)


def _parse_ttl(text: str) -> int:
    match = re.fullmatch(r"([1-9][0-9]{0,8})([smhd])", text.strip())
    if match is None:
        raise typer.BadParameter(
            f"{text!r} is not a time from 1s to 30d, like 90s, 15m or 1h", param_hint="--ttl"
        )
    seconds = int(match[1]) * _TTL_UNITS[match[2]]
    if seconds > _TTL_S_MAX:
        raise typer.BadParameter("an invitation can be valid for 1s to 30d", param_hint="--ttl")
    return seconds


def _given_token(token: str | None, token_file: str | None) -> str:
    """Return the token from the argument or the file; exactly one must be given."""
    if (token is None) == (token_file is None):
        raise typer.BadParameter("give either the token or --token-file", param_hint="TOKEN")
    if token is not None:
        return _require_nonempty(extract_token(token).strip(), "the token")
    assert token_file is not None
    return _require_nonempty(read_token(token_file), "the token file")


def _require_nonempty(token: str, subject: str) -> str:
    if not token:
        raise DaemonError(
            f"{subject} is empty",
            hint="pass the token that greedw invite printed",
            exit_code=Exit.WRONG_USAGE,
        )
    return token


def leave_unused_cluster(directory: Path, token: str, *, assume_yes: bool) -> None:
    """Offer to leave a cluster other than the token's, if it has no other member and no job.

    Raises:
        DaemonError: the token is invalid, or the user declines.
    """
    record = read_cluster(directory)
    if record is None or record.cluster == join_protocol.read_token(token).cluster:
        return
    client = WaitingClient(directory, LEAVE_S)
    node = member_status(client)
    if node.state is NodeState.MEMBER and len(node.voters) == 1 and not node.jobs:
        confirm(
            f'this machine is the only member of another cluster, "{record.name}", without jobs',
            "Leave it and join the token's cluster?",
            assume_yes=assume_yes,
        )
        client.send(calls.LeaveCluster())


def prompt_program_permission(directory: Path, programs: bool | None) -> bool | None:
    """Return whether other members' programs may run here; None leaves the setting unchanged.

    Prompt on a terminal if neither ``programs`` nor a setting gives the answer.
    """
    if programs is not None or not can_ask():
        return programs
    raw = collect_raw_settings({"state-dir": str(directory)})[SETTING]
    if raw is not None and raw.origin != DEFAULT:
        return None
    print_stderr("Members can start their own Python programs on all machines that allow it.")
    print_stderr("Such a program has all the privileges of the user that greedwd runs as.")
    return typer.confirm("Allow their programs to run on this machine?", default=False, err=True)


def set_program_permission(directory: Path, *, programs: bool, timeout_s: float) -> None:
    """Store a node's program permission and print the effective value."""
    client = WaitingClient(directory, timeout_s)
    if client.is_running():
        response = client.send(calls.UpdatePermissions(programs))
    else:
        response = prepare_program_permission(directory, programs=programs)
    source = "all members" if response.programs == ProgramPolicy.MEMBERS else "this machine only"
    print_line(f"This machine now runs programs from {source}.")
    warn_if_overridden(response, programs)


def warn_if_overridden(response: calls.Permissions, programs: bool | None) -> None:
    """Warn if a setting overrides the program permission that the user just gave."""
    effective_policy = response.programs
    if (
        programs is None
        or effective_policy is None
        or (effective_policy == ProgramPolicy.MEMBERS) == programs
    ):
        return
    print_stderr(
        f"warning: the setting programs = '{effective_policy}' takes precedence; greedw config "
        "show --origin "
        "shows where it is set"
    )


def invites(context: typer.Context, *, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List this machine's unexpired invitations and how often each was used."""
    response = connect(context, state_dir).send(calls.GetInvites())
    if as_json:
        print_json(reply_json(response))
        return
    for invite in response.invites:
        left = formatting.duration(max(0.0, invite.expires - time.time()))
        used = formatting.plural(len(invite.redeemed_by), "machine")
        uses = formatting.plural(invite.uses_left, "use")
        print_line(f"{invite.id}  {uses} left, valid for another {left}; {used} joined with it")
    if not response.invites:
        print_line("This machine has no valid invitations. Next: greedw invite")


def revoke(
    context: typer.Context,
    invitation: Annotated[
        str,
        typer.Argument(
            metavar="ID", description="The invitation's id in greedw invites; not the token."
        ),
    ],
    *,
    state_dir: StateDir = None,
) -> None:
    """Cancel an invitation of this machine. Machines that have joined with it stay members."""
    response = connect(context, state_dir).send(calls.RevokeInvite(invitation))
    print_line(f"The invitation {invitation} is revoked.")
    if response.redeemed_by:
        print_line("It has already been used. To block a machine that used it, admitted or not:")
    for node in response.redeemed_by:
        print_line(f"  greedw evict {node}")
