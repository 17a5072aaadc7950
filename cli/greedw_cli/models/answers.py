"""Run a built-in model on inputs and print its predictions, as text or as JSON."""

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer

from greedw_cli import figures
from greedw_cli.console import explain, print_json, print_line
from greedw_cli.models.checkpoint_choice import LoadedCheckpoint
from greedw_daemon.system.terminal_text import single_line
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.errors import ConfigError, DaemonError, DataSetError, Exit, GreedwError, JobError
from greedw_p2p.jobs.kinds import TEXT_CNN, training_kinds

if TYPE_CHECKING:
    from greedw_p2p.jobs.built_in.trained import TrainedModel
    from greedw_p2p.jobs.prediction import Answer

SCHEMA: Final = 1
STANDARD_INPUT: Final = "-"


@dataclass(frozen=True, slots=True)
class Question:
    """The inputs: file arguments, texts, a file of true labels, and the job's data path."""

    files: tuple[str, ...]
    texts: tuple[str, ...] = ()
    labels: Path | None = None
    data: str = ""


@dataclass(frozen=True, slots=True)
class Subject:
    """The model to run. ``name`` is for display; old exports lack ``job`` and ``round``.

    ``load`` imports numba. ``explained`` adds a hint to an error from loading or predicting.
    """

    name: str
    kind: str
    job: str | None
    round: int | None
    load: "Callable[[], TrainedModel]"
    explained: Callable[[GreedwError], GreedwError]


def stored_subject(loaded: LoadedCheckpoint, question: Question, *, is_newest: bool) -> Subject:
    """Return a checkpoint's model; ``is_newest`` means that the user did not select it."""
    state = loaded.job
    spec = state.spec

    def load() -> "TrainedModel":
        from greedw_p2p.jobs.built_in.trained import trained_by  # noqa: PLC0415

        return trained_by(spec, loaded.state, loaded.legend, question.data)

    def explained(error: GreedwError) -> GreedwError:
        if not is_newest:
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
    return Subject(name, spec.kind, spec.id, state.next_round, load, explained)


def exported_subject(file: Path, question: Question) -> Subject:
    """Return the model in an exported file.

    Raises:
        DataSetError: the file cannot be read or contains no model.
    """
    from greedw_daemon.checkpoints.exported import read_export  # noqa: PLC0415 - it imports numpy

    found = read_export(file)

    def load() -> "TrainedModel":
        from greedw_p2p.jobs.built_in.trained import legend_in_texts, trained_from  # noqa: PLC0415

        legend = legend_in_texts(question.data) if question.data else found.legend
        return trained_from(found.kind, found.arrays, legend)

    name = path_text(file) if found.job is None else f"{found.job} after round {found.round:,}"
    return Subject(name, found.kind, found.job, found.round, load, lambda error: error)


def answer(subject: Subject, question: Question, *, as_json: bool) -> None:
    """Run a model on the inputs and print its predictions."""
    _check(subject, question)
    # Imported lazily: it loads numba, which would slow down other commands.
    from greedw_p2p.jobs.prediction import answers_to, answers_to_texts  # noqa: PLC0415

    labels = "" if question.labels is None else str(question.labels)
    try:
        trained = subject.load()
        is_typed = question.files == (STANDARD_INPUT,) and subject.kind == TEXT_CNN
        if is_typed and not as_json and sys.stdin.isatty():
            _converse(subject, lambda text: next(answers_to_texts(trained, (text,))))
            return
        notes: Notes = []
        answers = list(answers_to(trained, question.files, labels, notes))
        for note in dict.fromkeys(notes):
            explain(note)
        if question.texts:
            answers += answers_to_texts(trained, question.texts)
    except (DataSetError, JobError) as error:
        raise subject.explained(error) from error
    _print(subject, answers, as_json=as_json)


def about(job: str | None, rounds: int | None) -> dict[str, Any]:
    """Return the common leading fields of every JSON result."""
    return {"schema": SCHEMA, "job": job, "round": rounds}


def _check(subject: Subject, question: Question) -> None:
    """Reject missing or unsuitable inputs before the model is loaded."""
    if subject.kind not in training_kinds():
        return  # not a model; loading it reports the error
    if subject.kind != TEXT_CNN:
        if question.texts:
            raise typer.BadParameter(
                f"{subject.name} classifies images, not text", param_hint="--text"
            )
        if not question.files:
            raise typer.BadParameter(
                f"{subject.name} takes images, or a directory of images", param_hint="FILE"
            )
        if question.labels is not None and len(question.files) > 1:
            raise typer.BadParameter("requires a single input file", param_hint="--labels")
        return
    if not question.files and not question.texts:
        raise typer.BadParameter(
            f'{subject.name} takes a file of texts, or --text "your text"', param_hint="FILE"
        )
    for file in question.files:
        if file != STANDARD_INPUT and not os.path.exists(file):
            raise subject.explained(
                DataSetError(
                    f"there is no file {file!r}",
                    hint='to classify a text directly: greedw predict --text "the text"',
                )
            )


def _converse(subject: Subject, ask: "Callable[[str], Answer]") -> None:
    """Classify each line interactively as it is typed."""
    explain(f"{subject.name} is ready: type a text and press Enter; Ctrl-D exits.")
    for line in sys.stdin:
        if line.strip():
            try:
                print_line(_line(ask(line)))
            except DataSetError as error:
                explain(str(error))


def _print(subject: Subject, answers: "Sequence[Answer]", *, as_json: bool) -> None:
    right = [answer.label == answer.right for answer in answers if answer.right is not None]
    accuracy = sum(right) / len(right) if right else None
    if as_json:
        told = [_entry(answer) for answer in answers]
        found = {"accuracy": accuracy, "predictions": told}
        print_json(about(subject.job, subject.round) | found)
        return
    for line in _changes(answers):
        explain(line)
    if accuracy is None:
        explain(f"Predictions of {subject.name}:")
        for answer in answers:
            print_line(_line(answer))
    else:
        print_line(
            f"{sum(right):,} of {figures.plural(len(right), 'sample')} correct: accuracy "
            f"{figures.percent(accuracy)}, by {subject.name}."
        )


def _entry(answer: "Answer") -> dict[str, Any]:
    entry: dict[str, Any] = {"label": answer.label, "probability": answer.probability}
    return entry | {"file": answer.file, "changes": answer.changes} if answer.file else entry


def _line(answer: "Answer") -> str:
    line = f"{single_line(answer.label)}\t{answer.probability:.4f}"
    return f"{line}\t{single_line(answer.file)}" if answer.file else line


def _changes(answers: "Iterable[Answer]") -> list[str]:
    """Describe the preprocessing of images, one line per distinct set of changes."""
    counts = Counter(answer.changes for answer in answers if answer.file)
    total = counts.total()
    lines: list[str] = []
    for changes, count in counts.items():
        what = ", ".join(changes) or "used unchanged"
        pictures = figures.plural(total, "image")
        lines.append(f"{pictures if count == total else f'{count:,} of {pictures}'}: {what}")
    return lines
