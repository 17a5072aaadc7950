"""Give the tie-breaking vote to a machine that stays on.

Exactly half of the members are a quorum only with that vote, so of two machines only its holder
can train alone.
"""

import shlex
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_cli.cluster.members import LEAVE_S
from greedw_cli.console import print_stderr
from greedw_cli.setup.remote_hosts import JoinedNode
from greedw_cli.setup.ssh_connection import check_hosts, host_addresses
from greedw_cli.waiting import WaitingClient
from greedw_daemon.control import calls
from greedw_daemon.network.addresses import parse_listen
from greedw_daemon.system.battery import has_battery
from greedw_p2p.cluster.node.status import NodeStatus
from greedw_p2p.errors import DaemonError

_PAIR: Final = 2


def assign_vote(
    directory: Path, status: NodeStatus, hosts: Mapping[str, JoinedNode], requested: str | None
) -> None:
    """Give the vote to the requested member, or else move it off a battery-powered machine.

    ``hosts`` are the nodes that this command has set up, by their SSH hosts.

    Raises:
        DaemonError: the requested member is unknown, or the cluster does not commit the request.
    """
    client = WaitingClient(directory, LEAVE_S)  # like a departure, it waits for the current round
    if requested is not None:
        client.send(calls.SetTieBreaker(member_for(requested, status, hosts)))
    elif has_battery() and (holder := default_holder(status, hosts)):
        try:
            client.send(calls.SetTieBreaker(holder.node))
        except DaemonError as error:
            print_stderr(f"warning: {holder.name} did not get the tie-breaking vote: {error}")
        else:
            print_stderr(
                f"{status.name} has a battery and may sleep, so {holder.name} gets the "
                "tie-breaking vote."
            )


def default_holder(status: NodeStatus, hosts: Mapping[str, JoinedNode]) -> JoinedNode | None:
    """Return the host that should get the vote if this machine has a battery; None keeps it."""
    with_battery = {status.name, *(host.name for host in hosts.values() if host.battery)}
    if status.is_tie_breaker_chosen or status.tie_breaker not in with_battery:
        return None
    members = {member.id for member in status.members}
    return next((one for one in hosts.values() if not one.battery and one.node in members), None)


def member_for(text: str, status: NodeStatus, hosts: Mapping[str, JoinedNode]) -> str:
    """Return the id of the member at an SSH host. Any other text is left for the daemon."""
    if text in hosts:
        return hosts[text].node
    if any(member.name == text or member.id.startswith(text) for member in status.members):
        return text
    with suppress(DaemonError):
        check_hosts([text])
        found = [member for member in status.members if member.name == text.rpartition("@")[2]]
        if not found:
            addresses = host_addresses([text])
            found = [m for m in status.voters if parse_listen(m.address, m.name)[0] in addresses]
        if len(found) == 1:
            return found[0].id
    return text


def vote_text(status: NodeStatus, *, was_requested: bool) -> str:
    """Say which of two machines must stay on. For other clusters, only confirm a request."""
    holder = status.tie_breaker
    others = [member.name for member in status.voters if member.name != holder]
    if len(status.voters) != _PAIR or len(others) != 1:
        return f"{holder} has the tie-breaking vote." if was_requested else ""
    return (
        f"{holder} has the tie-breaking vote and must stay on: training continues without "
        f"{others[0]}, but waits for {holder}. To change that: greedw up --tie-breaker "
        f"{shlex.quote(others[0])}"
    )
