"""``pagerank``: rank the nodes of a graph on all members together."""

import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from greedw_cli.console import explain
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect
from greedw_cli.jobs.jobs import PREPARE_S, Detach, Submission
from greedw_cli.models.export import Names, check_output, names_of
from greedw_cli.seen import JobSeen
from greedw_cli.waiting import telling
from greedw_daemon.checkpoints.export import export
from greedw_daemon.checkpoints.ranks import ranking_of
from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.system.terminal_text import single_line
from greedw_p2p.data.graphs.node_names import read_names
from greedw_p2p.data.paths import absolute_text, path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.errors import CheckpointError, DaemonError

WRITTEN_S: Final = 60.0
"""Limit for the last checkpoint, which the daemon begins to write when the job ends."""

_LOOK_S: Final = 0.05


def pagerank(
    context: typer.Context,
    file: Annotated[
        str | None,
        typer.Argument(
            metavar="FILE",
            show_default=False,
            help="Edge list as SNAP, KONECT, Matrix Market, Gephi or pandas write it, at the same "
            "path on every node. Default: the imports among the modules of Python's standard "
            "library.",
        ),
    ] = None,
    *,
    damping: Annotated[
        float,
        typer.Option(min=0, max=0.999999, help="Part of a rank that is passed on along the edges."),
    ] = 0.85,
    tolerance: Annotated[
        float,
        typer.Option(
            min=0,
            max=1,
            help="End when a round changes the ranks, which add up to 1, by at most this (L1).",
        ),
    ] = 1e-9,
    rounds: Annotated[
        int, typer.Option(min=1, max=1_000_000, help="End after this many rounds at the latest.")
    ] = 200,
    weighted: Annotated[
        bool, typer.Option("--weighted", help="Use the weight that each edge has in the file.")
    ] = False,
    undirected: Annotated[
        bool,
        typer.Option(
            "--undirected",
            help="Count each edge both ways. Files that say so at their head need no option.",
        ),
    ] = False,
    stealing: Annotated[
        bool,
        typer.Option(help="Let fast nodes take over edges of one that falls behind in a round."),
    ] = False,
    together: Annotated[
        bool,
        typer.Option(
            "--together",
            help="Share every round among all machines, also where one alone would be done sooner.",
        ),
    ] = False,
    top: Annotated[
        int, typer.Option(min=0, help="Number of nodes to print, the highest ranks first.")
    ] = 10,
    names: Names = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            show_default=False,
            help="Write all ranks: a table with exact names (.tsv), a table for spreadsheets "
            "(.csv), or arrays (.npz, .safetensors).",
        ),
    ] = None,
    detach: Detach = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Rank the nodes of a graph on all members together, and follow it to the end.

    The ranks are the same to the last bit on any number of machines. greedw export can write them
    to a file later.
    """
    if weighted and file is None:
        raise typer.BadParameter("the edges that greedw brings have none", param_hint="--weighted")
    if output is not None:
        check_output(output)
        if detach:
            raise typer.BadParameter(
                "nobody waits for the ranks; greedw export JOB --output writes them when they are "
                "there",
                param_hint="--detach",
            )
    if names is not None:
        # What is wrong with it should be known before the work is done.
        notes: Notes = []
        read_names(str(names), notes)
        for note in notes:
            explain(note)
    order = {
        "data_dir": "" if file is None else absolute_text(file),
        "damping": damping,
        "tolerance": tolerance,
        "rounds": rounds,
        "weighted": weighted,
        "undirected": undirected,
        "stealing": stealing,
        "together": together,
    }
    store = CheckpointStore(chosen_state_dir(context, state_dir).expanduser())

    def after(job: JobSeen) -> tuple[dict[str, Any], list[str]]:
        return _results(store, job, top, names, output)

    submission = Submission(connect(context, state_dir, PREPARE_S), "pagerank", order)
    submission.carry_out(detach=detach, as_json=as_json, embedded=False, after=after)


def _results(
    store: CheckpointStore, job: JobSeen, top: int, names: Path | None, output: Path | None
) -> tuple[dict[str, Any], list[str]]:
    """Return the highest ranks, as fields and as lines, and write all where that is wanted."""
    stored, state = _last_checkpoint(store, job)
    entry_job = stored.checkpoint.entry.job
    assert entry_job is not None, "it was found by its job"
    named = names_of(entry_job.spec, names)
    rows = list(ranking_of(entry_job.spec, state).rows(named, top))
    fields: dict[str, Any] = {
        "top": [
            {"node": node, "rank": rank} | ({"name": name} if named else {})
            for node, rank, name in rows
        ]
    }
    width = max((len(str(node)) for node, _, _ in rows), default=0)
    lines = [
        f"{rank:.9f}  {node:>{width}}  {single_line(name)}".rstrip() for node, rank, name in rows
    ]
    if output is not None:
        notes: Notes = []
        export(stored, state, output, whole=False, names=named, notes=notes)
        for note in notes:
            explain(f"warning: {note}")
        fields["output"] = str(output)
        lines.append(f"All ranks are in {path_text(output)}.")
    return fields, lines


def _last_checkpoint(store: CheckpointStore, job: JobSeen) -> tuple[StoredCheckpoint, bytearray]:
    """Wait until the daemon has written the last state of a job, and read it.

    Raises:
        DaemonError: it does not come; the daemon's log and ``greedw status`` say why.
    """
    until_s = time.monotonic() + WRITTEN_S
    with telling(lambda: "the daemon writes the ranks to its disk"):
        while time.monotonic() < until_s:
            for stored in store.listed(job.id):
                state = stored.checkpoint.entry.job
                if state is not None and state.next_round == job.round:
                    try:
                        return stored, store.load(stored)
                    except CheckpointError:
                        if not stored.is_removed:  # the agreed state replaces an early result
                            raise
            time.sleep(_LOOK_S)
    raise DaemonError(
        f"the ranks are not in {store.root / job.id} after {WRITTEN_S:.0f} s",
        hint=f"greedw status says why; greedw export {job.id} writes them when they are there, "
        "here or on another member",
    )
