"""``export``: a trained model, or the ranks of a graph, as a file for other programs."""

from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli import figures
from greedw_cli.console import explain, print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint, chosen_checkpoint
from greedw_cli.models.export_program import export_program
from greedw_daemon.checkpoints.export import Format
from greedw_daemon.checkpoints.export import export as write_export
from greedw_p2p.data.graphs.edge_form import form_of_file
from greedw_p2p.data.graphs.node_names import read_names
from greedw_p2p.data.paths import absolute_text, path_of, path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.errors import DataSetError
from greedw_p2p.jobs.kinds import PROGRAM, TEXT_CNN, WEIGHTED_PAGERANK, ranks_nodes, training_kinds
from greedw_p2p.jobs.legend import Legend
from greedw_p2p.jobs.spec import JobSpec

SCHEMA: Final = 1

Names = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        show_default=False,
        help="Names of a graph's nodes: line i + 1 has that of node i. Plain or gzip.",
    ),
]


def export(
    context: typer.Context,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="JOB",
            show_default=False,
            help="The job's id, or the beginning of it. Default: the job of the newest checkpoint.",
        ),
    ] = None,
    *,
    output: Annotated[
        Path,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            help="File to write. Its ending decides the format: .safetensors, .npz for "
            "numpy; .pt for a PyTorch program; for ranks also "
            ".tsv, a table with exact names, or .csv for spreadsheets.",
        ),
    ],
    names: Names = None,
    whole: Annotated[
        bool, typer.Option("--optimizer-state", help="Also write what the optimizer remembers.")
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Write a model's parameters, or a graph's ranks, from the newest checkpoint here to a file.

    No daemon has to run.
    """
    check_output(output)
    directory = chosen_state_dir(context, state_dir).expanduser().absolute()
    loaded = chosen_checkpoint(directory, job)
    state = loaded.job
    named = names_of(state.spec, names)
    if state.spec.kind == PROGRAM:
        arrays = export_program(directory, loaded, output, whole=whole)
    else:
        notes: Notes = []
        arrays = write_export(
            loaded.stored,
            loaded.state,
            output,
            whole=whole,
            names=named,
            legend=_legend_of(loaded),
            notes=notes,
        )
        for note in notes:
            explain(f"warning: {note}")
    if as_json:
        print_json(
            {
                "schema": SCHEMA,
                "job": state.spec.id,
                "round": state.next_round,
                "accuracy": state.accuracy,
                "output": str(output),
                "arrays": list(arrays),
            }
        )
        return
    what = "ranks" if ranks_nodes(state.spec.kind) else figures.plural(len(arrays), "array")
    print_line(
        f"{path_text(output)}: {what} of {state.spec.id} "
        f"after round {state.next_round:,} of {state.spec.rounds:,}."
    )


def _legend_of(loaded: LoadedCheckpoint) -> Legend | None:
    """Return what a model's numbers stand for; None where that is not known any more."""
    legend, spec = loaded.legend, loaded.job.spec
    if legend is not None or spec.kind not in training_kinds():
        return legend
    # Not at the top: it brings numba, for which no other export should wait.
    from greedw_p2p.jobs.built_in.trained import DIGITS, legend_of_texts  # noqa: PLC0415

    if spec.kind != TEXT_CNN:
        return DIGITS
    try:
        return legend_of_texts(spec)
    except DataSetError as error:
        explain(f"warning: the file has neither labels nor words: {error}")
        return None


def check_output(output: Path) -> None:
    """Refuse a file that could not be written in the end, before any work is done for it."""
    if output.suffix not in list(Format):
        known = ", ".join(Format)
        raise typer.BadParameter(
            f"{path_text(output)} ends with none of {known}", param_hint="--output"
        )
    if not path_of(absolute_text(str(output))).parent.is_dir():
        raise typer.BadParameter(
            f"there is no folder for {path_text(output)}", param_hint="--output"
        )


def names_of(spec: JobSpec, given: Path | None) -> tuple[str, ...]:
    """Return the names of the nodes that a job ranks: its own data may have them.

    Raises:
        DataSetError: the file of names cannot be read.
    """
    if given is not None and not ranks_nodes(spec.kind):
        raise typer.BadParameter(f"{spec.id} has a model, not nodes", param_hint="--names")
    if given is not None:
        return read_names(str(given))
    return names_in_data(spec) if ranks_nodes(spec.kind) else ()


def names_in_data(spec: JobSpec) -> tuple[str, ...]:
    """Return the names by the nodes' numbers in the job's state.

    There are none where the file has numbers for nodes, or is not here any more as the job has read
    it: its ranks can be told without names.
    """
    if not spec.data_dir:
        return read_names("")
    try:
        if not form_of_file(path_of(spec.data_dir)).has_names:
            return ()
        # Not above: this compiles, for which nobody should wait whose nodes have numbers.
        from greedw_p2p.data.graphs.graph import load_graph  # noqa: PLC0415

        weighted = spec.kind == WEIGHTED_PAGERANK
        graph = load_graph(spec.data_dir, weighted=weighted, undirected=spec.undirected)
    except DataSetError:
        return ()
    return graph.names if graph.digest == spec.data_digest else ()
