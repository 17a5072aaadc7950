"""Detect a node that listens on loopback although its cluster has remote members.

Such a node can dial other machines, but they cannot dial it. It appears to be a healthy member
while the peers that it dialed are alive. When they fail, the remaining members cannot reach it and
may lose the quorum.
"""

from collections.abc import Iterable
from typing import Final

from greedw_daemon.network.addresses import is_loopback, parse_listen
from greedw_p2p.cluster.invitation import Invitation
from greedw_p2p.cluster.node.status import NodeStatus
from greedw_p2p.config import Member
from greedw_p2p.errors import DaemonError, Exit

_LISTEN: Final = "greedwd --listen 0.0.0.0, or listen = '0.0.0.0' in greedw.toml"
LISTEN_HINT: Final = f"restart the daemon on an address that the other members can reach: {_LISTEN}"
LOOPBACK_ONLY: Final = "its address is reachable only from this machine"


def is_loopback_only(status: NodeStatus, contacts: Iterable[Member]) -> bool:
    """Return whether this node advertises a loopback address to remote members.

    Args:
        status: this node's status.
        contacts: the members known at startup, which are the only ones known until admission.
    """
    own = parse_listen(status.address, "address")[0]
    members = (parse_listen(member.address, "address")[0] for member in status.members)
    return _is_loopback_only(own, (*members, *(contact.address.host for contact in contacts)))


def check_dialable(host: str, invitation: Invitation, *, is_running: bool) -> None:
    """Refuse a join if the cluster could not dial this node.

    Args:
        host: the host that this node would advertise.
        invitation: the invitation, whose inviter represents the other members.
        is_running: whether a daemon already listens on ``host``; otherwise it comes from the
            settings.

    Raises:
        DaemonError: ``host`` is a loopback address and the inviter is on another machine.
    """
    if not _is_loopback_only(host, (address.host for address in invitation.addresses)):
        return
    if is_running:
        detail = f"its daemon is at {host}"
        hint = f"{LISTEN_HINT}. Then join again"
    else:
        detail = f"with the current settings, its daemon would be at {host}"
        hint = (
            "use greedw up TOKEN, which chooses an address; or set listen = '0.0.0.0' in "
            "greedw.toml (greedw paths shows its location), or first start greedwd --listen "
            "0.0.0.0, and join again"
        )
    inviter = ", ".join(map(str, invitation.addresses))
    raise DaemonError(
        f"the cluster at {inviter} could not dial this machine: {detail}, which no other machine "
        "can reach",
        hint=hint,
        exit_code=Exit.INCOMPATIBLE,
    )


def _is_loopback_only(host: str, others: Iterable[str]) -> bool:
    return is_loopback(host) and not all(map(is_loopback, others))
