"""The model backend for a dict of numpy arrays, whose program computes its own gradients.

The program gets read-only views of the job's state, so numpy raises an error at any line that
writes to them.
"""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.models.layout import Shapes
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import stack_samples
from greedw_p2p.compute.programs.flat_layout import ArrayLocation, TrainedArray
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.model_backend import NOT_REPEATABLE_NOTE, BatchScore, Observer
from greedw_p2p.compute.programs.model_file import ModelFile, StoredTensor
from greedw_p2p.compute.programs.named_metrics import named_metrics
from greedw_p2p.compute.programs.observations import LossCall, Observation, perturbed, subsample
from greedw_p2p.compute.programs.param_groups import check_listed, group_settings
from greedw_p2p.compute.programs.program import Batch, Program, correct_count
from greedw_p2p.compute.programs.type_guards import is_mapping
from greedw_p2p.description.program_settings import LossKind, WeightSummary
from greedw_p2p.kernels.arrays import Floats

_FINITE_DIFFERENCE_STEP: Final = 1e-4
"""Finite-difference step of the gradient check, relative to the model's largest element."""

_TOLERANCE: Final = 0.05
"""Relative tolerance of the gradient check. It is loose because a loss may have kinks."""


class NumpyBackend:
    """The numpy model backend.

    Implements :class:`greedw_p2p.compute.programs.model_backend.ModelBackend`.
    """

    def __init__(
        self,
        program: Program,
        model: Mapping[Any, Any],
        samples: list[object],
        seed: int,
        host: ProgramHost,
    ) -> None:
        """Validate the result of ``model()`` and perform a dry run on ``samples``.

        Raises:
            ProgramError: the model cannot be trained as it is.
        """
        self.host: Final = host
        self.buffers: Final[Shapes] = ()
        self.frozen: Final = WeightSummary()
        self.declared_kind: Final = LossKind.MEAN
        self.initialises: Final = False
        self.has_global_state: Final = False
        self.allows_any_size: Final = False
        """False, because numpy reports no out-of-memory error that a smaller size could avoid."""

        self.has_loss_state = False
        self._program: Final = program
        self.notes: list[str] = []
        if program.gradient is None:
            raise ProgramError(
                f"model() in {program.name} returned a dict, and there is no gradient()",
                hint="define gradient(model, batch): a dict of the same arrays, with the sum of the"
                " gradients over the batch",
            )
        self._gradient: Final = program.gradient
        self._names: Final = [str(name) for name in model]
        if self._names != list(model):
            raise ProgramError(f"model() in {program.name} has arrays whose names are not strings")
        self.initial: Final[list[Floats]] = []
        for name, array in model.items():
            values = np.asarray(array)
            if not np.issubdtype(values.dtype, np.floating):
                raise ProgramError(
                    f"{name!r} of the model has dtype {values.dtype}: only floats are trained",
                    hint="keep constants outside of the model",
                )
            self.initial.append(values.astype(np.float32))
        if not self.initial:
            raise ProgramError(f"model() in {program.name} returned an empty dict")
        self.trained: Final = trained_arrays(program, model)
        self._model: dict[str, NDArray[Any]] = {}
        self.bind_state(self.initial)
        with program.wrap_errors("collate()"):
            batch = (program.collate or self.collate)(samples)
        self._check_gradient(batch, len(samples), seed)

    def set_loss_kind(self, kind: LossKind) -> None:
        """Do nothing: the loss is a mean, and the gradient a sum."""

    def reset(self) -> None:
        """Return to the initial values."""
        self.bind_state(self.initial)

    def bind_state(self, arrays: Sequence[Floats]) -> None:
        """Give the program read-only views of the arrays."""
        self._model = {}
        for name, array in zip(self._names, arrays, strict=True):
            view = array.view()
            view.flags.writeable = False
            self._model[name] = view

    def compiled_graphs(self) -> int:
        """Return 0, because only PyTorch's compiler is known."""
        return 0

    def untouched_bytes(self, batch: int) -> int:
        """Return 0, because plain arrays do not show which of them are embeddings."""
        del batch
        return 0

    def collate(self, samples: list[object]) -> Batch:
        """Stack samples into an array, or into one array per field of a tuple or dict."""
        return stack_samples(samples)

    def dry_run(self, batch: Batch, seed: int) -> None:
        """Compute the loss of a batch as a dry run."""
        self._loss(batch, seed)

    def influential_variable(self, batch: Batch, samples: int) -> str:
        """Return no name, because only the variables of PyTorch programs are searched."""
        del batch, samples
        return ""

    def add_gradient(self, batch: Batch, seed: int, sums: Sequence[Floats]) -> float:
        """Add the sum of a batch's gradients to ``sums``, and return its mean loss."""
        loss = self._loss(batch, seed)
        for total, part in zip(sums, self._gradients(batch, seed), strict=True):
            total += part  # noqa: PLW2901 - in place
        return loss

    def score(self, batch: Batch, samples: int, seed: int) -> BatchScore:
        """Evaluate held-out samples."""
        loss, correct = self._loss(batch, seed), 0
        if self._program.correct is not None:
            with self._program.wrap_errors("correct()"):
                correct = correct_count(
                    self._program, self._program.correct(self._model, batch), samples
                )
        named = named_metrics(self._program, self._model, batch, samples)
        return BatchScore(loss * samples, correct, named=named)

    def inspect_optimizer(self, steps: int, seed: int) -> tuple[int, str]:
        """Raise ProgramError: ``optimizer()`` needs a PyTorch model."""
        del steps, seed
        raise ProgramError(
            f"{self._program.name} defines optimizer(), but its model is a dict of numpy arrays",
            hint="rename the function, and choose the update rule with --optimizer",
        )

    @contextmanager
    def observing(self) -> Generator[Observer]:
        """Yield a function that computes losses at a perturbed copy of the initial state."""

        def observe(batch: Batch, samples: int, call: LossCall) -> Observation:
            seed = call.seed
            self.bind_state(self.initial if call.is_initial else perturbed_state)
            gradient = np.concatenate([subsample(part) for part in self._gradients(batch, seed)])
            return Observation(self._loss(batch, seed), gradient / np.float32(samples))

        perturbed_state = perturbed(self.initial)
        try:
            yield observe
        finally:
            self.bind_state(self.initial)

    def model_file(self, locations: Sequence[ArrayLocation]) -> ModelFile:
        """Describe the model. ``locations`` are the locations of its arrays in the state."""
        return numpy_model_file(locations)

    def _loss(self, batch: Batch, seed: int) -> float:
        self._program.seed(seed)
        with self._program.wrap_errors("loss()", "return the mean over the batch"):
            return float(self._program.loss(self._model, batch))

    def _gradients(self, batch: Batch, seed: int) -> list[Floats]:
        """Return the gradients in the order of the arrays."""
        self._program.seed(seed)  # so that gradient() draws the same numbers as loss()
        source = f"gradient() in {self._program.name}"
        with self._program.wrap_errors("gradient()"):
            result = self._gradient(self._model, batch)
            if not is_mapping(result) or set(map(str, result)) != set(self._names):
                names = ", ".join(map(str, result)) if is_mapping(result) else type(result).__name__
                raise ProgramError(
                    f"{source} returned {names}", hint=f"return a dict of {', '.join(self._names)}"
                )
            by_name = {str(name): np.asarray(array) for name, array in result.items()}
        for array in self.trained:
            if by_name[array.name].shape != array.shape:
                raise ProgramError(
                    f"{source} returned {array.name} of shape {by_name[array.name].shape}, and the"
                    f" model's is {array.shape}"
                )
        return [by_name[name] for name in self._names]

    def _check_gradient(self, batch: Batch, samples: int, seed: int) -> None:
        """Check the gradient against a finite difference along one random direction.

        Returning the mean instead of the sum is an easy mistake, and would only look like a
        learning rate that is too small.
        """
        first_loss = self._loss(batch, seed)
        gradients = self._gradients(batch, seed)
        if not np.isclose(first_loss, self._loss(batch, seed), 1e-5, 0, equal_nan=True):
            self.has_loss_state = True
            self.notes.append(NOT_REPEATABLE_NOTE)
        rng = np.random.default_rng(seed)
        directions = [rng.standard_normal(array.shape) for array in self.initial]
        gradient_slope = sum(
            float((g * direction).sum()) for g, direction in zip(gradients, directions, strict=True)
        )
        step = (
            _FINITE_DIFFERENCE_STEP
            * max(float(np.abs(array).max(initial=0)) for array in self.initial)
            or _FINITE_DIFFERENCE_STEP
        )
        saved_model, losses = self._model, list[float]()
        for sign in (1, -1):
            moved = zip(self._names, self.initial, directions, strict=True)
            self._model = {
                name: a.astype(np.float64) + sign * step * direction for name, a, direction in moved
            }
            losses.append(self._loss(batch, seed))
        self._model = saved_model
        measured_slope = (losses[0] - losses[1]) / (2 * step) * samples
        if (
            np.isclose(gradient_slope * samples, measured_slope, _TOLERANCE)
            and samples > 1
            and measured_slope
        ):
            raise ProgramError(
                f"gradient() in {self._program.name} returned the mean over the batch",
                hint="return the sum: the mean times the number of samples",
            )
        if not np.isclose(
            gradient_slope, measured_slope, _TOLERANCE, abs(measured_slope) * _TOLERANCE
        ):
            self.notes.append(
                "gradient() is not that of loss(): in one random direction the slope of the loss "
                f"is {measured_slope:.3g}, but the gradient gives {gradient_slope:.3g}"
            )


def trained_arrays(program: Program, model: Mapping[Any, Any]) -> list[TrainedArray]:
    """Return a model's arrays with the settings that ``param_groups()`` gives them.

    Raises:
        ProgramError: the groups list an unknown array or omit one of the model's.
    """
    settings = group_settings(program, model, str)
    if settings is None:
        return [TrainedArray(name, np.shape(array)) for name, array in model.items()]
    if unknown := [str(name) for name in settings if name not in model]:
        raise ProgramError(
            f"param_groups() in {program.name} lists {unknown[0]}, which is not an array of the"
            " model",
            hint=f"list the names of the arrays: {', '.join(model)}",
        )
    for name in model:
        check_listed(program, name, is_listed=name in settings)
    return [TrainedArray(name, np.shape(array), settings[name]) for name, array in model.items()]


def numpy_model_file(locations: Sequence[ArrayLocation]) -> ModelFile:
    """Describe a numpy model whose arrays have these locations in the state."""
    tensors = tuple(
        StoredTensor(p.name, "float32", p.shape, p.start, is_trained=True) for p in locations
    )
    return ModelFile(is_torch=False, tensors=tensors, keys={p.name: p.name for p in locations})
