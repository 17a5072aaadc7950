"""``greedw export``: write a trained model or a graph's ranks to a file or a directory."""

import os
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint, load_checkpoint
from greedw_cli.models.export_directory import export_directory
from greedw_cli.models.export_program import export_program
from greedw_cli.models.trained_program import DeviceOption
from greedw_daemon.checkpoints.export import Format
from greedw_daemon.checkpoints.export import export as write_export
from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.data.graphs.edge_format import detect_file_format
from greedw_p2p.data.graphs.node_names import read_names
from greedw_p2p.data.paths import absolute_text, path_of, path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.description.kinds import (
    PROGRAM,
    TEXT_CNN,
    WEIGHTED_PAGERANK,
    is_pagerank,
    training_kinds,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DataSetError

SCHEMA: Final = 1

Names = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        show_default=False,
        description="File of node names for a graph: line i + 1 names node i. Plain text or gzip.",
    ),
]


def export(
    context: typer.Context,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="JOB",
            show_default=False,
            description="The job's id, or a prefix of it. Default: the newest job.",
        ),
    ] = None,
    *,
    given_output: Annotated[
        str,  # a Path would lose the trailing slash
        typer.Option(
            "--output",
            "-o",
            metavar="PATH",
            description=(
                "File to write. The extension selects the format: .safetensors, or .npz for "
                "numpy; .pt for a PyTorch program; for ranks also .tsv (unescaped names) or .csv "
                "(for spreadsheets). DIR/ writes a transformers or PEFT model for from_pretrained."
            ),
        ),
    ],
    names: Names = None,
    whole: Annotated[
        bool, typer.Option("--optimizer-state", description="Also write the optimizer state.")
    ] = False,
    device: DeviceOption = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Export a model's parameters or a graph's ranks from the newest local checkpoint.

    Works without a running daemon.
    """
    output = Path(given_output)
    is_directory = output.suffix not in list(Format) and (
        given_output.endswith(os.sep) or os.path.isdir(given_output)
    )
    if is_directory:
        _check_directory(output, with_optimizer_state=whole)
    else:
        check_output(output, ", or with / for a directory")
    directory = chosen_state_dir(context, state_dir).expanduser().absolute()
    loaded = load_checkpoint(directory, job)
    state = loaded.job
    node_names = names_of(state.spec, names)
    if is_directory:
        arrays = export_directory(directory, loaded, output, device)
    elif state.spec.kind == PROGRAM:
        arrays = export_program(
            directory, loaded, output, with_optimizer_state=whole, device=device
        )
    elif device is not None:
        raise typer.BadParameter(f"{state.spec.id} does not train a program", param_hint="--device")
    else:
        assert loaded.stored is not None, "only a script has its own weights"
        notes: Notes = []
        arrays = write_export(
            loaded.stored,
            loaded.state,
            output,
            full_state=whole,
            names=node_names,
            model_labels=_model_labels_of(loaded),
            notes=notes,
        )
        for note in notes:
            print_stderr(f"warning: {note}")
    if as_json:
        print_json(
            {
                "schema": SCHEMA,
                "job": state.spec.id,
                "round": state.next_round,
                "accuracy": state.accuracy,
                "metrics": state.metrics,
                "output": str(output),
                "arrays": list(arrays),
            }
        )
        return
    contents = "ranks" if is_pagerank(state.spec.kind) else formatting.plural(len(arrays), "array")
    print_line(
        f"{path_text(output)}: {contents} of {state.spec.id} "
        f"after round {state.next_round:,} of {state.spec.rounds:,}."
    )


def _model_labels_of(loaded: LoadedCheckpoint) -> ModelLabels | None:
    """Return a built-in model's labels and vocabulary; None if they are unavailable."""
    model_labels, spec = loaded.model_labels, loaded.job.spec
    if model_labels is not None or spec.kind not in training_kinds():
        return model_labels
    # Imported lazily: it loads numba, which would slow down other exports.
    from greedw_p2p.compute.jobs.built_in.trained import DIGIT_LABELS, read_job_labels  # noqa: PLC0415

    if spec.kind != TEXT_CNN:
        return DIGIT_LABELS
    try:
        return read_job_labels(spec)
    except DataSetError as error:
        print_stderr(f"warning: exporting without labels and vocabulary: {error}")
        return None


def check_output(output: Path, alternative: str = "") -> None:
    """Reject an output path with an unknown extension or no directory, before any work."""
    if output.suffix not in list(Format):
        known = ", ".join(Format)
        raise typer.BadParameter(
            f"{path_text(output)} must end with one of {known}{alternative}", param_hint="--output"
        )
    _check_parent(output)


def _check_directory(output: Path, *, with_optimizer_state: bool) -> None:
    """Reject an output directory that is neither new nor empty, before any work."""
    if with_optimizer_state:
        raise typer.BadParameter(
            "a directory holds no optimizer state; export a .safetensors file for it",
            param_hint="--optimizer-state",
        )
    _check_parent(output)
    try:
        entries = os.listdir(output) if os.path.lexists(output) else []
    except OSError as error:
        reason = f"{path_text(output)} cannot be used as a directory: {error.strerror}"
        raise typer.BadParameter(reason, param_hint="--output") from error
    if entries:
        raise typer.BadParameter(
            f"{path_text(output)} already contains {min(entries)!r}; give a new or empty directory",
            param_hint="--output",
        )


def _check_parent(output: Path) -> None:
    if not path_of(absolute_text(str(output))).parent.is_dir():
        raise typer.BadParameter(
            f"the directory of {path_text(output)} does not exist", param_hint="--output"
        )


def names_of(spec: JobSpec, given: Path | None) -> tuple[str, ...]:
    """Return a PageRank job's node names, from ``given`` or else from the graph file.

    Raises:
        DataSetError: the file of names cannot be read.
    """
    if given is not None and not is_pagerank(spec.kind):
        raise typer.BadParameter(f"{spec.id} is not a PageRank job", param_hint="--names")
    if given is not None:
        return read_names(str(given))
    return names_in_data(spec) if is_pagerank(spec.kind) else ()


def names_in_data(spec: JobSpec) -> tuple[str, ...]:
    """Return the node names in a job's graph file, indexed by node number in the state.

    The result is empty if the file has numeric nodes, is missing, or has changed since the job read
    it. The ranks are then reported without names.
    """
    if not spec.data_dir:
        return read_names("")
    try:
        if not detect_file_format(path_of(spec.data_dir)).has_names:
            return ()
        # Imported lazily: it compiles kernels, which graphs with numeric nodes do not need.
        from greedw_p2p.data.graphs.graph import load_graph  # noqa: PLC0415

        weighted = spec.kind == WEIGHTED_PAGERANK
        graph = load_graph(spec.data_dir, weighted=weighted, undirected=spec.graph.undirected)
    except DataSetError:
        return ()
    return graph.names if graph.digest == spec.data_digest else ()
