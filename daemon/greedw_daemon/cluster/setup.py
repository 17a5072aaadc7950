"""Founding and joining a cluster by writing the state directory, with or without a daemon."""

import os

from greedw_daemon.cluster.join import read_token, redeem
from greedw_daemon.cluster.state_dir import (
    SCHEMA,
    ClusterRecord,
    StateDir,
    clean_name,
    secondary_directory,
)
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.reachability import check_dialable
from greedw_p2p.config import Address, Member, secondary_name
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import ClusterId, LineageId, MemberId
from greedw_p2p.wire.messages import Credentials, JoinAccepted


def found_cluster(directory: StateDir, cluster_name: str) -> ClusterRecord:
    """Create a cluster with this node as its first member.

    Raises:
        DaemonError: the name is invalid, or the node is already in a cluster.
    """
    name = _checked_name(cluster_name)
    _check_not_in_cluster(directory, "init")
    from greedw_daemon.security import certificates  # noqa: PLC0415 - slow import

    authority_key = certificates.make_key()
    own_key = certificates.public_key_of(directory.node_key())
    credentials = Credentials(
        certificates.certify(own_key, authority_key),
        certificates.make_authority(authority_key),
        authority_key,
    )
    record = ClusterRecord(
        schema=SCHEMA,
        cluster=ClusterId(certificates.id_of_key(certificates.public_key_of(authority_key))),
        name=name,
        lineage=LineageId(os.urandom(16).hex()),
        founder=True,
        contacts=(),
    )
    directory.write_cluster(record, credentials)
    return record


async def join_cluster(
    directory: StateDir,
    token: str,
    address: Address,
    authenticator: TlsAuthenticator,
    *,
    planned_host: str | None = None,
) -> ClusterRecord:
    """Redeem an invitation and store the cluster record.

    Args:
        directory: the state directory of a node that is not in a cluster.
        token: the token printed by the inviter.
        address: the listen address of this node's daemon.
        authenticator: see ``redeem``.
        planned_host: the host that the daemon will listen on, if it is not running yet.

    Raises:
        DaemonError: the node is already in a cluster; see also ``read_token``, ``check_dialable``
            and ``redeem``.
    """
    invitation = read_token(token)
    record = directory.cluster()
    if record is not None and record.cluster == invitation.cluster:
        raise DaemonError(
            f"{directory.path} already belongs to that cluster, {record.name}",
            hint="nothing to do; see greedw status",
            exit_code=Exit.INCOMPATIBLE,
        )
    _check_not_in_cluster(directory, "join")
    check_dialable(planned_host or address.host, invitation, is_running=planned_host is None)
    # The join sends messages, so it needs its own incarnation: an incarnation number is never
    # reused.
    me = Member(
        directory.identity.node, directory.next_incarnation(), directory.identity.name, address
    )
    from greedw_daemon.security.certificates import public_key_of  # noqa: PLC0415 - slow import

    accepted = await redeem(invitation, me, public_key_of(directory.node_key()), authenticator)
    record = _record_of(accepted, me.id)
    _check_not_in_cluster(directory, "join")
    directory.write_cluster(record, accepted.credentials)
    return record


def enroll_secondary(primary: StateDir, number: int, record: ClusterRecord) -> None:
    """Put a stopped secondary node into its primary node's cluster, or update its contacts.

    The record's first contact must be the primary node.

    Raises:
        StateDirError: the secondary node's directory is unusable or in use.
    """
    from greedw_daemon.security.certificates import certify, public_key_of  # noqa: PLC0415 - slow import

    name = secondary_name(primary.identity.name, number)
    with StateDir.open(secondary_directory(primary.path, number), name=name) as directory:
        if (known := directory.cluster()) is not None and known.cluster == record.cluster:
            directory.update_cluster(record)
            return
        credentials = None
        if (authority := primary.authority()) is not None:
            certificate = certify(public_key_of(directory.node_key()), authority[1])
            credentials = Credentials(certificate, *authority)
        directory.write_cluster(record, credentials)


def _checked_name(name: str) -> str:
    """Return the name unchanged if it is safe to print in any log line or table column."""
    cleaned = clean_name(name)
    if cleaned != name or not name:
        hint = "use 1 to 64 letters, digits, and . _ + -"
        raise DaemonError(
            f"{name!r} is not a valid cluster name",
            hint=f"{hint}; for instance {cleaned}" if cleaned else hint,
            exit_code=Exit.WRONG_USAGE,
        )
    return name


def _record_of(accepted: JoinAccepted, me: MemberId) -> ClusterRecord:
    return ClusterRecord(
        schema=SCHEMA,
        cluster=accepted.cluster,
        name=accepted.cluster_name,
        lineage=accepted.lineage,
        founder=False,
        contacts=tuple(m for m in accepted.members if m.node != me.node),
    )


def _check_not_in_cluster(directory: StateDir, command: str) -> None:
    record = directory.cluster()
    if record is not None:
        raise DaemonError(
            f"the node in {directory.path} already belongs to the cluster {record.name}, so it "
            f"cannot {command}",
            hint="run greedw leave first, or use another directory: --state-dir DIR",
            exit_code=Exit.INCOMPATIBLE,
        )
