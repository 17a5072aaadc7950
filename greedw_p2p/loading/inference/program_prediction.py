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

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import stack_samples, to_device
from greedw_p2p.compute.programs.program import Batch, Program, format_samples
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.description.kinds import MICRO_BATCH
from greedw_p2p.loading.inference.outputs import split_by_sample
from greedw_p2p.loading.inference.trained import TrainedProgram

_PROGRAM_OPTION_HINT: Final = "to use a modified program, run greedw predict --program FILE"


@dataclass(frozen=True, slots=True)
class _LoadedModel:
    """A program's model, as a PyTorch module or a dict of arrays, with the trained values."""

    model: Any
    collate: Callable[[list[Any]], Batch]
    no_grad: Callable[[], AbstractContextManager[object]]
    """Returns a context in which gradients are not tracked."""


@dataclass(frozen=True, slots=True)
class _Predictor:
    """The function to call with a model and a batch, with its name and hint for errors."""

    function: Callable[[Any, Batch], Any]
    name: str
    hint: str = ""


def predict(job: TrainedProgram, files: Sequence[str], path: str = "") -> Iterator[Sequence[Any]]:
    """Yield the program's predictions batch by batch, with one entry per sample.

    Args:
        job: the trained program.
        files: absolute paths that are passed to ``batch_samples()``. If empty, the held-out samples
            are used.
        path: a modified program file to run in place of the original.

    Raises:
        ProgramError: the program fails on the samples or lacks a required function.
        DataSetError: the program's model or data differs from the job's.
    """
    spec, program = job.spec, job.program(path)
    if job.data_error is not None and not files:
        raise job.data_error
    job.check_vocabulary(program)
    trained = _load_model(job, program)
    size = spec.mode.micro_batch_size
    size = MICRO_BATCH if spec.has_flexible_micro_batch else size
    predictor = _choose_predictor(program, trained.model)
    for samples, split in _samples(program, files):
        for first in range(0, len(samples), size):
            numbers = range(first, min(first + size, len(samples)))
            batch_samples = program.samples(samples, numbers, spec.seed, 0, split)
            context = f"{format_samples(numbers)} of the {split} data"
            with program.wrap_errors(f"collate() of {context}"):
                batch = trained.collate(batch_samples)
            with (
                program.wrap_errors(f"{predictor.name} of {context}", predictor.hint),
                trained.no_grad(),
            ):
                entries = split_by_sample(
                    predictor.function(trained.model, batch), len(numbers), predictor.name
                )
            yield entries


def _samples(program: Program, files: Sequence[str]) -> Iterator[tuple[Sequence[Any], str]]:
    """Yield each file's samples, or the held-out samples, with a name for error messages."""
    if not files:
        if not len(program.held_out):
            raise ProgramError(
                f"data() in {program.name} holds no samples out", hint="give files with new samples"
            )
        yield program.held_out, "held-out"
        return
    read = program.read
    if read is None:
        raise ProgramError(
            f"{program.name} defines no function read(), which is needed to read samples from a "
            "file",
            hint=(
                "define read(path): it returns a list of samples, as data() does; "
                f"{_PROGRAM_OPTION_HINT}"
            ),
        )
    for file in files:
        name = Path(file).name
        with program.wrap_errors(f"read() of {name}"):
            samples = read(file)
        if isinstance(samples, str) or not (
            hasattr(samples, "__len__") and hasattr(samples, "__getitem__")
        ):
            raise ProgramError(
                f"read() in {program.name} returned {type(samples).__name__}, not samples",
                hint="return a list of samples, even for a single one: [sample]",
            )
        yield samples, name


def _choose_predictor(program: Program, model: Any) -> _Predictor:  # noqa: ANN401
    user_predict = program.predict
    if user_predict is not None:
        return _Predictor(user_predict, "predict()")
    if is_mapping(model):
        raise ProgramError(
            f"{program.name} defines no function predict()",
            hint=(
                "define predict(model, batch): an array with an entry for each sample; "
                f"{_PROGRAM_OPTION_HINT}"
            ),
        )
    hint = (
        "define predict(model, batch) if the model must be called differently; "
        f"{_PROGRAM_OPTION_HINT}"
    )
    return _Predictor(_call_model, "model(inputs)", hint)


def _call_model(model: Any, batch: Batch) -> Any:  # noqa: ANN401
    """Call a model on a batch's inputs, which are its first item if it also has labels."""
    return model(batch[0] if is_list_or_tuple(batch) else batch)


def _load_model(job: TrainedProgram, program: Program) -> _LoadedModel:
    if not job.file.is_torch:
        return _LoadedModel(job.model(program), program.collate or stack_samples, nullcontext)
    from greedw_p2p.compute.pytorch.devices import select_device  # noqa: PLC0415
    from greedw_p2p.compute.pytorch.tensors import default_collate, torch  # noqa: PLC0415

    device = select_device(job.host)
    collate = program.collate or default_collate
    model = job.model(program, device)
    return _LoadedModel(model, lambda samples: to_device(collate(samples), device), torch.no_grad)
