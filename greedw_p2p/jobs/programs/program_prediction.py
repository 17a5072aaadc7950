"""Inference with a trained program.

A program may define two optional functions that only inference uses:

- ``predict(model, batch)``: the output for a batch, with one entry per sample. By default, the
  model's own output is used.
- ``read(path)``: the samples in a file, in the format of ``data()``, possibly without labels.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from greedw_p2p.errors import DataSetError
from greedw_p2p.jobs.programs.examination import check_data
from greedw_p2p.jobs.programs.trained import TrainedProgram
from greedw_p2p.programs.batches import moved, stacked
from greedw_p2p.programs.faults import ProgramError
from greedw_p2p.programs.given import is_mapping, is_row
from greedw_p2p.programs.machine import HERE
from greedw_p2p.programs.outputs import entries_of
from greedw_p2p.programs.program import Batch, Program, named

_LATER: Final = "to use a modified program, run greedw predict --program FILE"


@dataclass(frozen=True, slots=True)
class _Trained:
    """A program's model, as its framework's own object, with the trained values loaded."""

    model: Any
    collate: Callable[[list[Any]], Batch]
    still: Callable[[], AbstractContextManager[object]]
    """Returns a context in which gradients are not tracked."""


@dataclass(frozen=True, slots=True)
class _Question:
    """The function to call with a model and a batch, with its name and hint for errors."""

    function: Callable[[Any, Batch], Any]
    what: str
    hint: str = ""


def predict(job: TrainedProgram, files: Sequence[str], path: str = "") -> Iterator[Sequence[Any]]:
    """Yield the program's predictions batch by batch, with one entry per sample.

    Args:
        job: the trained program.
        files: absolute paths that are passed to ``read()``. If empty, the held-out samples are
            used.
        path: a modified program file to run in place of the original.

    Raises:
        ProgramError: the program fails on the samples or lacks a required function.
        DataSetError: the program's model differs from the job's.
    """
    spec, program = job.spec, job.program(path)
    if job.data_error is not None and not files:
        raise job.data_error
    try:
        if job.data_error is not None:
            raise job.data_error
        check_data(spec, program)
    except DataSetError as error:
        cause = str(error).partition("\n")[0]
        HERE.warn(f"a vocabulary or class list made from the data may not be the job's: {cause}")
    trained = _trained(job, program)
    size = spec.grain if spec.local is None else spec.local.together
    ask = _question(program, trained.model)
    for samples, of in _samples(program, files):
        for first in range(0, len(samples), size):
            numbers = range(first, min(first + size, len(samples)))
            read = program.samples(samples, numbers, spec.seed, 0, of)
            place = f"{named(numbers)} of the {of} data"
            with program.blamed(f"collate() of {place}"):
                batch = trained.collate(read)
            with program.blamed(f"{ask.what} of {place}", ask.hint), trained.still():
                entries = entries_of(ask.function(trained.model, batch), len(numbers), ask.what)
            yield entries


def _samples(program: Program, files: Sequence[str]) -> Iterator[tuple[Sequence[Any], str]]:
    """Yield sets of samples, each with its name for error messages."""
    if not files:
        if not len(program.held_out):
            raise ProgramError(
                f"data() in {program.name} holds no samples out", hint="give files with new samples"
            )
        yield program.held_out, "held-out"
        return
    read = program.function("read")
    if read is None:
        raise ProgramError(
            f"{program.name} defines no function read(), which is needed to read samples from a "
            "file",
            hint=f"define read(path): it returns a list of samples, as data() does; {_LATER}",
        )
    for file in files:
        name = Path(file).name
        with program.blamed(f"read() of {name}"):
            samples = read(file)
        if isinstance(samples, str) or not (
            hasattr(samples, "__len__") and hasattr(samples, "__getitem__")
        ):
            raise ProgramError(
                f"read() in {program.name} returned {type(samples).__name__}, not samples",
                hint="return a list of samples, even for a single one: [sample]",
            )
        yield samples, name


def _question(program: Program, model: Any) -> _Question:  # noqa: ANN401
    own = program.function("predict")
    if own is not None:
        return _Question(own, "predict()")
    if is_mapping(model):
        raise ProgramError(
            f"{program.name} defines no function predict()",
            hint=f"define predict(model, batch): an array with an entry for each sample; {_LATER}",
        )
    hint = f"define predict(model, batch) if the model must be called differently; {_LATER}"
    return _Question(_outputs, "model(inputs)", hint)


def _outputs(model: Any, batch: Batch) -> Any:  # noqa: ANN401
    """Call a model on a batch's inputs, which are its first item if it also has labels."""
    return model(batch[0] if is_row(batch) else batch)


def _trained(job: TrainedProgram, program: Program) -> _Trained:
    if not job.file.is_torch:
        return _Trained(job.model(program), program.collate or stacked, nullcontext)
    from greedw_p2p.programs.pytorch.tensors import device_of, torch  # noqa: PLC0415

    device = device_of(HERE.device)
    collate = program.collate or torch.utils.data.default_collate
    model = job.model(program, device)
    return _Trained(model, lambda samples: moved(collate(samples), device), torch.no_grad)
