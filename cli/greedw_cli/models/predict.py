"""``greedw predict``: run a trained model on new samples."""

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir
from greedw_cli.models.checkpoint_choice import load_checkpoint
from greedw_cli.models.predict_built_in import (
    PredictionInputs,
    checkpoint_source,
    export_source,
    json_header,
    predict_and_print,
)
from greedw_cli.models.predict_program import ARRAY_SUFFIX, Predictions, predict_with_program
from greedw_cli.models.trained_program import DeviceOption
from greedw_daemon.system.terminal_text import escape_json_controls
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.compute.shipping.bundle import collect
from greedw_p2p.data.paths import absolute_text, path_of, path_text
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.progress import JobState
from greedw_p2p.loading.script_detection import check_source


def predict(
    context: typer.Context,
    files: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="FILE",
            show_default=False,
            description=(
                "For text-cnn: files with one text per line, or tables of texts; - for standard "
                "input. For digits: images, directories of images, or IDX files. For your own "
                "program: any files that its read(path) accepts; without files, the job's "
                "held-out samples are used."
            ),
        ),
    ] = None,
    *,
    text: Annotated[
        list[str] | None,
        typer.Option(
            metavar="TEXT",
            show_default=False,
            description="For text-cnn: a text to classify; may be repeated.",
        ),
    ] = None,
    job: Annotated[
        str | None,
        typer.Option(
            metavar="JOB",
            show_default=False,
            description="The job's id, or a prefix of it. Default: the newest job.",
        ),
    ] = None,
    model: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            description="Use a model written by greedw export instead of a checkpoint.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            show_default=False,
            description=(
                "The texts that the model was trained on. Needed only if an older greedw trained "
                "it and the texts have moved."
            ),
        ),
    ] = None,
    labels: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            description=(
                "IDX file with the true digits. For text-cnn, instead start each line of the "
                "input file with its label and a tab."
            ),
        ),
    ] = None,
    program: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            exists=True,
            dir_okay=False,
            show_default=False,
            description=(
                "Use this version of your program, for example with a changed predict() or read()."
            ),
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output",
            "-o",
            metavar="FILE",
            show_default=False,
            description="Write your program's predictions to this file, as one numpy array (.npy).",
        ),
    ] = None,
    device: DeviceOption = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Run the model in the newest local checkpoint on new samples.

    Prints each sample's most likely class and its probability, separated by a tab, or only the
    accuracy if the true classes are given. For your own program, prints the output of its
    predict(model, batch), or else of its model. Works without a running daemon.
    """
    inputs = PredictionInputs(tuple(files or ()), tuple(text or ()), labels, data or "")
    program_options = (program, "--program"), (output, "--output"), (device, "--device")
    if model is not None:
        _reject_options(
            (job, "--job"),
            *program_options,
            reason="cannot be used with --model, which takes a built-in model",
        )
        predict_and_print(export_source(model, inputs), inputs, as_json=as_json)
        return
    if program is not None:
        check_source(collect(program))
    directory = chosen_state_dir(context, state_dir).expanduser().absolute()
    loaded = load_checkpoint(directory, job)
    state = loaded.job
    if state.spec.kind == PROGRAM:
        built_in_options = (labels, "--labels"), (text, "--text"), (data, "--data")
        _reject_options(*built_in_options, reason="does not apply to your own program")
        _check_output(output)
        predictions = predict_with_program(
            directory, loaded, files or (), program=program, output=output, device=device
        )
        _print_predictions(state, predictions, output, as_json=as_json)
        return
    _reject_options(
        *program_options,
        reason=f"does not apply to {state.spec.id}, which trained a built-in model",
    )
    source = checkpoint_source(loaded, inputs, is_default_job=job is None)
    predict_and_print(source, inputs, as_json=as_json)


def _reject_options(*given: tuple[object, str], reason: str) -> None:
    """Raise a usage error if any of these inapplicable options is given."""
    for value, option in given:
        if value is not None:
            raise typer.BadParameter(reason, param_hint=option)


def _print_predictions(
    state: JobState, predictions: Predictions, output: Path | None, *, as_json: bool
) -> None:
    """Print a program's predictions, or the file that they were written to."""
    if as_json:
        fields: dict[str, Any] = {"accuracy": None, "predictions": predictions.entries}
        if output is not None:
            fields = {"output": str(output), "shape": predictions.shape}
        print_json(json_header(state.spec.id, state.next_round) | fields)
    elif output is not None:
        shape = " x ".join(map(str, predictions.shape))
        print_line(
            f"{path_text(output)}: {shape}, by {state.spec.id} after round {state.next_round:,}."
        )
    else:
        print_stderr(f"Predictions of {state.spec.id} after round {state.next_round:,}:")
        for entry in predictions.entries:
            print_line(_line(entry))


def _line(entry: Any) -> str:  # noqa: ANN401 - any JSON value
    """Format one prediction: flat values tab-separated, nested values as JSON."""
    if isinstance(entry, float):
        return f"{entry:.6g}"
    if entry is None:
        return "nan"  # JSON encodes NaN as null
    if isinstance(entry, str) and entry.isprintable():
        return entry
    if is_list_or_tuple(entry) and not any(
        is_list_or_tuple(part) or is_mapping(part) for part in entry
    ):
        return "\t".join(map(_line, entry))
    return escape_json_controls(msgspec.json.encode(entry).decode())


def _check_output(output: Path | None) -> None:
    """Reject an invalid output path before the program runs."""
    if output is None:
        return
    if output.suffix != ARRAY_SUFFIX:
        raise typer.BadParameter(
            f"{path_text(output)} does not end with {ARRAY_SUFFIX}", param_hint="--output"
        )
    if not path_of(absolute_text(str(output))).parent.is_dir():
        raise typer.BadParameter(
            f"the directory of {path_text(output)} does not exist", param_hint="--output"
        )
