"""Run a command against temporary local daemons, with cleanup on every exit path."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

import typer

from greedw_cli.console import print_stderr
from greedw_cli.experiments.interruptions import Interrupted, InterruptHandler
from greedw_cli.status_details import NodeDetails
from greedw_daemon.configuration.program_permission import SETTING, ProgramPolicy
from greedw_daemon.configuration.sources import variable_of
from greedw_daemon.control import calls
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.network import DaemonNetwork
from greedw_daemon.harness.process import DaemonExitedError, DaemonProcess
from greedw_p2p.errors import DaemonError, Exit

ResultT = TypeVar("ResultT")

_ALLOW_MEMBER_PROGRAMS: Final = {variable_of(SETTING): ProgramPolicy.MEMBERS.value}
"""Every member may run programs, because all daemons belong to one user on one machine."""


def with_local_cluster(
    names: Sequence[str],
    work: Callable[[LocalCluster], ResultT],
    *,
    directory: Path | None = None,
    logs_hint: str = "",
    network: DaemonNetwork | None = None,
) -> ResultT:
    """Call ``work`` with a cluster of unstarted daemons, and clean up however it ends.

    Args:
        names: the daemons' names.
        work: starts the daemons and returns the result.
        directory: directory for state and logs, which is kept. If None, a temporary one is used.
        logs_hint: text added to an error's hint that says where the logs are.
        network: network that connects the daemons, closed at the end. If None, they use loopback.

    Raises:
        DaemonError: ``work`` or the cleanup failed.
        typer.Exit: a signal arrived. Raised after the cleanup.
    """
    interrupts = InterruptHandler(on_repeat=lambda: setattr(cluster, "skip_waits", True))
    cluster = LocalCluster(
        names,
        directory=directory,
        environment=_ALLOW_MEMBER_PROGRAMS,
        shield=interrupts.deferred,
        network=network,
    )
    results: list[ResultT] = []
    with interrupts:
        try:
            try:
                results.append(work(cluster))
            except DaemonError as error:
                raise _with_log_hint(error, cluster, logs_hint) from error
            finally:
                interrupts.stop_raising()
                cluster.close()
        except Interrupted:
            # Close again, in case the signal arrived just before ``stop_raising``.
            cluster.close()
        leftovers = cluster.leftovers()
        if interrupts.exit_code is not None:
            print_stderr("Interrupted. " + _cleanup_summary(leftovers))
            raise typer.Exit(interrupts.exit_code)
    if leftovers:
        raise DaemonError("could not clean up: " + _cleanup_summary(leftovers))
    return results[0]


def node_status(daemon: DaemonProcess) -> NodeDetails:
    """Return the status that a daemon reports."""
    return NodeDetails.of(daemon.send(calls.GetStatus()))


def _with_log_hint(error: DaemonError, cluster: LocalCluster, logs_hint: str) -> DaemonError:
    """Return the error with a log tail as its hint.

    The daemon's own hint (read the log, run ``greedw status``) is useless, because the daemons stop
    when the command exits.
    """
    if error.exit_code == Exit.WRONG_USAGE:
        return error
    log_source = error.daemon if isinstance(error, DaemonExitedError) else cluster.first
    exit_code = Exit.FAILED if error.exit_code == Exit.NOT_RUNNING else error.exit_code
    hint = "\n---\n".join(filter(None, (log_source.log_tail(), logs_hint)))
    return DaemonError(str(error), hint=hint, exit_code=exit_code)


def _cleanup_summary(leftovers: Sequence[str]) -> str:
    return (
        f"Not removed: {', '.join(leftovers)}"
        if leftovers
        else "All temporary processes and files were removed."
    )
