"""The operations that also work without a daemon, by writing the state directory."""

import asyncio
import contextlib
from collections.abc import Generator
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.join import UNKNOWN_ADDRESS
from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.program_permission import ProgramPolicy, write_program_permission
from greedw_daemon.configuration.settings import (
    collect_raw_settings,
    host_to_advertise,
    read_settings,
)
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.client import STARTING_S, ControlClient
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_p2p.errors import DaemonError, Exit, StateDirError, StateDirInUseError

DELEGATE_TIMEOUT_S: Final = 60.0
"""Response timeout of a call that is forwarded to a daemon that took the directory's lock first."""


def prepare_init(
    state_dir: Path, cluster_name: str, *, name: str | None = None, programs: bool | None = None
) -> None:
    """Found a cluster without a daemon, or delegate to a daemon that has just started.

    ``programs`` sets whether other members' programs may run here; None leaves it unchanged.

    Raises:
        DaemonError: the directory is unusable or already belongs to a cluster.
    """
    try:
        with _open_state_dir(state_dir, name) as directory:
            found_cluster(directory, cluster_name)
            _store_program_permission(directory, programs)
    except StateDirInUseError as error:
        _delegate_to_daemon(state_dir, error, calls.FoundCluster(cluster_name, programs))


def prepare_join(
    state_dir: Path, token: str, *, name: str | None = None, programs: bool | None = None
) -> None:
    """Join a cluster without a daemon, or delegate to a daemon that has just started.

    ``programs`` sets whether other members' programs may run here; None leaves it unchanged.

    Raises:
        DaemonError: the directory is unusable or already belongs to a cluster; the invitation is
            mistyped, refused or cannot be redeemed; or peers could not connect to a daemon with
            these settings.
    """
    try:
        with _open_state_dir(state_dir, name) as directory:
            settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
            # Use the same transport security as the daemon would.
            authenticator = TlsAuthenticator(insecure=settings.insecure)
            host = host_to_advertise(settings)
            joining = join_cluster(
                directory, token, UNKNOWN_ADDRESS, authenticator, planned_host=host
            )
            asyncio.run(joining)
            _store_program_permission(directory, programs)
    except StateDirInUseError as error:
        _delegate_to_daemon(state_dir, error, calls.JoinCluster(token, programs))


def prepare_program_permission(state_dir: Path, *, programs: bool) -> calls.Permissions:
    """Store the permission for other members' programs while no daemon is running.

    Raises:
        DaemonError: the directory is unusable.
    """
    try:
        with _open_state_dir(state_dir, None) as directory:
            _store_program_permission(directory, programs)
        settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
        return calls.Permissions(programs=ProgramPolicy(settings.programs))
    except StateDirInUseError as error:
        return _delegate_to_daemon(state_dir, error, calls.UpdatePermissions(programs))


def _store_program_permission(directory: StateDir, programs: bool | None) -> None:  # noqa: FBT001 - an option
    if programs is not None:
        write_program_permission(directory.path, allowed=programs)


def _delegate_to_daemon(state_dir: Path, error: StateDirInUseError, call: Call[ReplyT]) -> ReplyT:
    """Forward the call to the daemon that holds the lock; fail if another process holds it."""
    try:
        client = ControlClient(state_dir, DELEGATE_TIMEOUT_S, starting_s=STARTING_S)
        return client.send(call)
    except DaemonError as failure:
        if failure.exit_code != Exit.NOT_RUNNING:
            raise
        raise DaemonError(str(error), hint=error.hint) from error


@contextlib.contextmanager
def _open_state_dir(state_dir: Path, name: str | None) -> Generator[StateDir]:
    try:
        with StateDir.open(state_dir, name=name) as directory:
            yield directory
    except StateDirInUseError:
        raise
    except StateDirError as error:
        raise DaemonError(str(error), hint=error.hint) from error
