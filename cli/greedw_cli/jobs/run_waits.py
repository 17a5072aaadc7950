"""Waits for the end of several runs, for ``greedw jobs --follow`` and ``greedw resume``."""

import time
from collections.abc import Collection, Sequence
from typing import Final

import typer

from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.jobs.job_choice import current_runs
from greedw_cli.jobs.run_rows import count_text, current_sweeps, print_table, run_rows
from greedw_cli.status_details import NodeDetails
from greedw_cli.waiting import WaitLine
from greedw_daemon.control.call import SCHEMA
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.errors import DaemonError, Exit

_POLL_S: Final = 0.5
_OUTAGE_S_MAX: Final = 60.0
"""Time for which the wait outlasts a missing daemon, as during an upgrade."""


def awaited_by_default(node: NodeDetails) -> list[RunStatus]:
    """Return this machine's open runs, and the whole runs of their sweep that have ended.

    The exit code then does not depend on whether a run fails before or after the command's start.
    Runs from before an edit do not count, and neither do lost ones that were submitted again.
    Stopped runs count only if the sweep has no others.
    """
    own = [run for run in node.runs if run.is_local]
    own = [run for run in own if not _is_replaced(run, own)]
    newest = [run for run in own if not _is_over(run)] or own[-1:]
    sources = {run.whole.source for run in newest if run.whole is not None}
    sweep = [
        run
        for run in current_sweeps(own)
        if not _is_over(run) or (run.whole and run.whole.source in sources)
    ]
    return [run for run in sweep if run.state is not RunState.STOPPED] or sweep


def _is_replaced(run: RunStatus, runs: Sequence[RunStatus]) -> bool:
    if run.whole is None or not run.whole.is_lost:
        return False
    return any(one.command == run.command and one.started > run.started for one in runs)


def await_runs(client: ControlClient, names: Collection[str], *, as_json: bool) -> None:
    """Print the runs once all have ended; raises DaemonError unless all have finished."""
    try:
        node, runs = _wait(client, names)
    except KeyboardInterrupt:
        print_stderr("\nThe runs continue. greedw jobs lists them, and greedw stop ends them.")
        raise typer.Exit(Exit.INTERRUPTED) from None
    if as_json:
        print_json({"schema": SCHEMA, "job": None, "runs": runs})
    elif runs:
        print_table(run_rows(node, runs))
        print_line(count_text(runs))
    if unknown := sorted(set(names) - {run.id for run in runs}):
        raise DaemonError(
            f"this machine no longer knows {format_names(unknown)}",
            hint="the machine that has submitted a run knows its end: run greedw jobs there",
        )
    if unfinished := [f"{r.id} ({r.state})" for r in runs if r.state is not RunState.FINISHED]:
        raise DaemonError(
            f"not finished: {format_names(unfinished)}", hint="greedw jobs RUN has the details"
        )


def _wait(client: ControlClient, names: Collection[str]) -> tuple[NodeDetails, list[RunStatus]]:
    line = WaitLine()
    failures = 0
    try:
        while True:
            try:
                node = current_runs(client)
            except DaemonError:
                failures += 1
                if failures * _POLL_S > _OUTAGE_S_MAX:
                    raise
                line.show("Waiting for greedwd on this machine ...")
            else:
                failures = 0
                runs = [run for run in node.runs if run.id in names]
                if all(map(_is_over, runs)):
                    return node, runs
                line.show(f"Waiting: {_wait_text(runs)} ...")
            time.sleep(_POLL_S)
    finally:
        line.close()


def _wait_text(runs: list[RunStatus]) -> str:
    waiting = [run for run in runs if not _is_over(run)]
    if all(run.waits_for for run in waiting):
        return f"{count_text(runs)}; {waiting[0].id} waits for {waiting[0].waits_for}"
    return count_text(runs)


def _is_over(run: RunStatus) -> bool:
    """An interrupted run continues only at its user's request."""
    return run.has_ended or run.state is RunState.INTERRUPTED
