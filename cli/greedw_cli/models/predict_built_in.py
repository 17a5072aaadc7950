"""Run a built-in model on inputs and print its predictions, as text or as JSON."""

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint
from greedw_daemon.system.terminal_text import single_line
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.description.kinds import TEXT_CNN, training_kinds
from greedw_p2p.errors import ConfigError, DaemonError, DataSetError, Exit, GreedwError, JobError

if TYPE_CHECKING:
    from greedw_p2p.compute.jobs.built_in.trained import TrainedModel
    from greedw_p2p.loading.inference.prediction import SamplePrediction

SCHEMA: Final = 1
STANDARD_INPUT: Final = "-"


@dataclass(frozen=True, slots=True)
class PredictionInputs:
    """The inputs: file arguments, texts, a file of true labels, and the job's data path."""

    files: tuple[str, ...]
    texts: tuple[str, ...] = ()
    labels: Path | None = None
    data: str = ""


@dataclass(frozen=True, slots=True)
class ModelSource:
    """The model to run. ``name`` is for display; old exports lack ``job`` and ``round``.

    ``load`` is a function so that numba is imported only when the model is needed. ``with_hint``
    adds a hint to an error from loading or predicting.
    """

    name: str
    kind: str
    job: str | None
    round: int | None
    load: "Callable[[], TrainedModel]"
    with_hint: Callable[[GreedwError], GreedwError]


def checkpoint_source(
    loaded: LoadedCheckpoint, inputs: PredictionInputs, *, is_default_job: bool
) -> ModelSource:
    """Return a checkpoint's model.

    ``is_default_job`` is true if the user named no job. Errors then name the job that was used.
    """
    state = loaded.job
    spec = state.spec

    def load() -> "TrainedModel":
        from greedw_p2p.compute.jobs.built_in.trained import model_from_state  # noqa: PLC0415

        return model_from_state(spec, loaded.state, loaded.model_labels, inputs.data)

    def with_hint(error: GreedwError) -> GreedwError:
        if not is_default_job:
            return error
        hint = "select another job with --job JOB (greedw jobs lists them), or fix the file"
        if isinstance(error, ConfigError) and error.hint:
            hint = f"{error.hint}; or {hint}"
        return DaemonError(
            f"cannot predict with {spec.id}, the newest job with a checkpoint here: {error}",
            hint=hint,
            exit_code=Exit.INCOMPATIBLE if isinstance(error, DataSetError) else Exit.FAILED,
        )

    name = f"{spec.id} after round {state.next_round:,}"
    return ModelSource(name, spec.kind, spec.id, state.next_round, load, with_hint)


def export_source(file: Path, inputs: PredictionInputs) -> ModelSource:
    """Return the model in an exported file.

    Raises:
        DataSetError: the file cannot be read or contains no model.
    """
    from greedw_daemon.checkpoints.exported import read_export  # noqa: PLC0415 - it imports numpy

    exported = read_export(file)

    def load() -> "TrainedModel":
        from greedw_p2p.compute.jobs.built_in.trained import model_from_arrays, read_text_labels  # noqa: PLC0415

        model_labels = exported.model_labels
        if model_labels is None and inputs.data:
            model_labels = read_text_labels(inputs.data)
        return model_from_arrays(exported.kind, exported.arrays, model_labels)

    name = (
        path_text(file)
        if exported.job is None
        else f"{exported.job} after round {exported.round:,}"
    )
    return ModelSource(name, exported.kind, exported.job, exported.round, load, lambda error: error)


def predict_and_print(source: ModelSource, inputs: PredictionInputs, *, as_json: bool) -> None:
    """Run a model on the inputs and print its predictions."""
    _check(source, inputs)
    # Imported lazily: it loads numba, which would slow down other commands.
    from greedw_p2p.loading.inference.prediction import predict_files, predict_texts  # noqa: PLC0415

    labels = "" if inputs.labels is None else str(inputs.labels)
    try:
        trained = source.load()
        reads_stdin_texts = inputs.files == (STANDARD_INPUT,) and source.kind == TEXT_CNN
        if reads_stdin_texts and not as_json and sys.stdin.isatty():
            _predict_interactively(source, lambda text: next(predict_texts(trained, (text,))))
            return
        notes: Notes = []
        predictions = list(predict_files(trained, inputs.files, labels, notes))
        for note in dict.fromkeys(notes):
            print_stderr(note)
        if inputs.texts:
            predictions += predict_texts(trained, inputs.texts)
    except (DataSetError, JobError) as error:
        raise source.with_hint(error) from error
    _print(source, predictions, as_json=as_json)


def json_header(job: str | None, rounds: int | None) -> dict[str, Any]:
    """Return the common leading fields of every JSON result."""
    return {"schema": SCHEMA, "job": job, "round": rounds}


def _check(source: ModelSource, inputs: PredictionInputs) -> None:
    """Reject missing or unsuitable inputs before the model is loaded."""
    if source.kind not in training_kinds():
        return  # not a model; loading it reports the error
    if source.kind != TEXT_CNN:
        if inputs.texts:
            raise typer.BadParameter(
                f"{source.name} classifies images, not text", param_hint="--text"
            )
        if not inputs.files:
            raise typer.BadParameter(
                f"{source.name} takes images, or a directory of images", param_hint="FILE"
            )
        if inputs.labels is not None and len(inputs.files) > 1:
            raise typer.BadParameter("requires a single input file", param_hint="--labels")
        return
    if not inputs.files and not inputs.texts:
        raise typer.BadParameter(
            f'{source.name} takes a file of texts, or --text "your text"', param_hint="FILE"
        )
    for file in inputs.files:
        if file != STANDARD_INPUT and not os.path.exists(file):
            raise source.with_hint(
                DataSetError(
                    f"there is no file {file!r}",
                    hint='to classify a text directly: greedw predict --text "the text"',
                )
            )


def _predict_interactively(
    source: ModelSource, predict: "Callable[[str], SamplePrediction]"
) -> None:
    """Classify each line interactively as it is typed."""
    print_stderr(f"{source.name} is ready: type a text and press Enter; Ctrl-D exits.")
    for line in sys.stdin:
        if line.strip():
            try:
                print_line(_line(predict(line)))
            except DataSetError as error:
                print_stderr(str(error))


def _print(
    source: ModelSource, predictions: "Sequence[SamplePrediction]", *, as_json: bool
) -> None:
    correct = [
        prediction.label == prediction.true_label
        for prediction in predictions
        if prediction.true_label is not None
    ]
    accuracy = sum(correct) / len(correct) if correct else None
    if as_json:
        entries = [_entry(prediction) for prediction in predictions]
        fields = {"accuracy": accuracy, "predictions": entries}
        print_json(json_header(source.job, source.round) | fields)
        return
    for line in _preprocessing_lines(predictions):
        print_stderr(line)
    if accuracy is None:
        print_stderr(f"Predictions of {source.name}:")
        for prediction in predictions:
            print_line(_line(prediction))
    else:
        print_line(
            f"{sum(correct):,} of {formatting.plural(len(correct), 'sample')} correct: accuracy "
            f"{formatting.percent(accuracy)}, by {source.name}."
        )


def _entry(prediction: "SamplePrediction") -> dict[str, Any]:
    entry: dict[str, Any] = {"label": prediction.label, "probability": prediction.probability}
    return (
        entry | {"file": prediction.file, "changes": prediction.changes}
        if prediction.file
        else entry
    )


def _line(prediction: "SamplePrediction") -> str:
    line = f"{single_line(prediction.label)}\t{prediction.probability:.4f}"
    return f"{line}\t{single_line(prediction.file)}" if prediction.file else line


def _preprocessing_lines(predictions: "Iterable[SamplePrediction]") -> list[str]:
    """Describe the preprocessing of images, one line per distinct sequence of steps."""
    counts = Counter(prediction.changes for prediction in predictions if prediction.file)
    total = counts.total()
    lines: list[str] = []
    for changes, count in counts.items():
        preprocessing = ", ".join(changes) or "used unchanged"
        images = formatting.plural(total, "image")
        lines.append(f"{images if count == total else f'{count:,} of {images}'}: {preprocessing}")
    return lines
