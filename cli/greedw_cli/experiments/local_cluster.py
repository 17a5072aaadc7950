"""Run a command against temporary local daemons, with cleanup on every exit path."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

import typer

from greedw_cli.console import explain
from greedw_cli.daemon import convert
from greedw_cli.experiments.interruptions import Interrupted, Interruptions
from greedw_cli.seen import NodeSeen, with_losses
from greedw_daemon.configuration.consent import SETTING, WhosePrograms
from greedw_daemon.configuration.sources import variable_of
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.network import DaemonNetwork
from greedw_daemon.harness.process import DaemonEndedError, DaemonProcess
from greedw_p2p.errors import DaemonError, Exit

ResultT = TypeVar("ResultT")

_OF_ONE_USER: Final = {variable_of(SETTING): WhosePrograms.MEMBERS.value}
"""Every member may run programs, because all daemons belong to one user on one machine."""


def with_local_cluster(
    names: Sequence[str],
    work: Callable[[LocalCluster], ResultT],
    *,
    directory: Path | None = None,
    about_logs: str = "",
    network: DaemonNetwork | None = None,
) -> ResultT:
    """Call ``work`` with a cluster of unstarted daemons, and clean up however it ends.

    Args:
        names: the daemons' names.
        work: starts the daemons and returns the result.
        directory: directory for state and logs, which is kept. If None, a temporary one is used.
        about_logs: text added to an error's hint that says where the logs are.
        network: network that connects the daemons, closed at the end. If None, they use loopback.

    Raises:
        DaemonError: ``work`` or the cleanup failed.
        typer.Exit: a signal arrived. Raised after the cleanup.
    """
    interruptions = Interruptions(hurry=lambda: setattr(cluster, "hurry", True))
    cluster = LocalCluster(
        names,
        directory=directory,
        environment=_OF_ONE_USER,
        shield=interruptions.held,
        network=network,
    )
    results: list[ResultT] = []
    with interruptions:
        try:
            try:
                results.append(work(cluster))
            except DaemonError as error:
                raise _explained(error, cluster, about_logs) from error
            finally:
                interruptions.stop_raising()
                cluster.close()
        except Interrupted:
            # Close again, in case the signal arrived just before ``stop_raising``.
            cluster.close()
        left_behind = cluster.left_behind()
        if interruptions.exit_code is not None:
            explain("Interrupted. " + _tidiness(left_behind))
            raise typer.Exit(interruptions.exit_code)
    if left_behind:
        raise DaemonError("could not clean up: " + _tidiness(left_behind))
    return results[0]


def node_of(daemon: DaemonProcess) -> NodeSeen:
    """Return the status that a daemon reports."""
    return convert(with_losses(daemon.status()), NodeSeen)


def _explained(error: DaemonError, cluster: LocalCluster, about_logs: str) -> DaemonError:
    """Return the error with a log tail as its hint.

    The daemon's own hint (read the log, run ``greedw status``) is useless, because the daemons stop
    when the command exits.
    """
    if error.exit_code == Exit.WRONG_USAGE:
        return error
    concerned = error.daemon if isinstance(error, DaemonEndedError) else cluster.first
    exit_code = Exit.FAILED if error.exit_code == Exit.NOT_RUNNING else error.exit_code
    hint = "\n---\n".join(filter(None, (concerned.log_tail(), about_logs)))
    return DaemonError(str(error), hint=hint, exit_code=exit_code)


def _tidiness(left_behind: Sequence[str]) -> str:
    return (
        f"Not removed: {', '.join(left_behind)}"
        if left_behind
        else "All temporary processes and files were removed."
    )
