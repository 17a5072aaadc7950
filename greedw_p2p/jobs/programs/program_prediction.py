"""What a program that was trained says of samples.

Two more functions of it are optional, and only needed here:

- ``predict(model, batch)``: what is wanted of a batch, with one entry for each sample. Without it,
  what the model itself returns;
- ``read(path)``: the samples in a file, as ``data()`` has them, if perhaps without labels.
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

_LATER: Final = "a changed program can be named: greedw predict --program FILE"


@dataclass(frozen=True, slots=True)
class _Trained:
    """A program's model with the numbers that it was trained to, as its framework has it."""

    model: Any
    collate: Callable[[list[Any]], Batch]
    still: Callable[[], AbstractContextManager[object]]
    """In it nothing is kept for gradients."""


@dataclass(frozen=True, slots=True)
class _Question:
    """What a model and a batch are given to, what an error calls it, and what to do then."""

    function: Callable[[Any, Batch], Any]
    what: str
    hint: str = ""


def predict(job: TrainedProgram, files: Sequence[str], path: str = "") -> Iterator[Sequence[Any]]:
    """Yield what the program says, for some samples at a time: an entry for each.

    Args:
        job: what was trained.
        files: absolute paths, which ``read()`` gets; without any, the held-out samples are taken.
        path: a changed file of the program, which runs in its place.

    Raises:
        ProgramError: the program fails on them, or lacks a function.
        DataSetError: its model is another one than the job's.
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
    """Yield sets of samples, each with what an error calls it."""
    if not files:
        if not len(program.held_out):
            raise ProgramError(
                f"data() in {program.name} holds no samples out", hint="name files of new ones"
            )
        yield program.held_out, "held-out"
        return
    read = program.function("read")
    if read is None:
        raise ProgramError(
            f"{program.name} defines no function read(), which would make samples of a file",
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
                hint="return a list of them, also if it is one: [sample]",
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
    hint = f"define predict(model, batch), if the model is to be asked otherwise; {_LATER}"
    return _Question(_outputs, "model(inputs)", hint)


def _outputs(model: Any, batch: Batch) -> Any:  # noqa: ANN401
    """Call a model with its inputs: they come first where a batch has labels as well."""
    return model(batch[0] if is_row(batch) else batch)


def _trained(job: TrainedProgram, program: Program) -> _Trained:
    if not job.file.is_torch:
        return _Trained(job.model(program), program.collate or stacked, nullcontext)
    from greedw_p2p.programs.pytorch.tensors import device_of, torch  # noqa: PLC0415

    device = device_of(HERE.device)
    collate = program.collate or torch.utils.data.default_collate
    model = job.model(program, device)
    return _Trained(model, lambda samples: moved(collate(samples), device), torch.no_grad)
