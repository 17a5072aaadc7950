"""The facts about a script's training that must be equal in all processes that run it."""

import math
import os
import zlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import msgspec

from greedw_p2p.compute.analysis import fingerprint
from greedw_p2p.compute.program_errors import AdmissionError, ProgramError, is_out_of_memory
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple
from greedw_p2p.compute.pytorch.devices import describe_device
from greedw_p2p.compute.pytorch.summaries import summarize
from greedw_p2p.compute.pytorch.tensors import Module, Optimizer, torch
from greedw_p2p.description.program_settings import Fingerprint, ScriptSettings, WeightSummary
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import Record, pack, unpack
from greedw_p2p.scripts.checks.failed_checks import CheckError, overridable
from greedw_p2p.scripts.checks.noise import ROUNDING, is_repeated, is_same_loss
from greedw_p2p.scripts.objects.side_effects import seeded
from greedw_p2p.scripts.recipes.checked_outcome import (
    CheckedOutcome,
    compute_outcome,
    first_outcome_difference,
)
from greedw_p2p.scripts.recipes.optimization import Optimization
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.sample_undo import dry_reading
from greedw_p2p.scripts.recipes.scheduler_state import is_standard_schedule
from greedw_p2p.scripts.recipes.step_values import OUTCOME
from greedw_p2p.scripts.recipes.used_settings import SETTING_VALUES_MAX, are_close, fingerprints_of
from greedw_p2p.scripts.recipes.weight_averages import AverageRule
from greedw_p2p.scripts.script_code.invocation import EntryPointKind, Invocation

_HYPERPARAMETERS: Final = ("lr", "momentum", "betas", "weight_decay", "eps")
_WEIGHTS_TOLERANCE: Final = 1e-3
_LOSS_TOLERANCE: Final = 3e-3
"""Relative difference of a loss in bfloat16 between processes with unequal numbers of threads."""

_DIFFERENCE_HINT: Final = (
    "the other machines run the script with the same arguments. Pass the environment variables "
    "that it reads with --env, do not seed it from the time, and sort directory listings"
)


class StepReference(Record, frozen=True):
    """The fields of a ``RecipeSummary`` that need passes. They follow a pending job's files."""

    names: int
    weights: float
    loss: float
    value_names: tuple[str, ...]
    average_rules: tuple[AverageRule, ...]
    parameters: WeightSummary | None
    outcome: CheckedOutcome | None
    dropout: float
    unread_variables: tuple[str, ...] | None = None


class ModelValues(NamedTuple):
    """A worker's values for the fields ``parameters`` and ``dropout`` of a ``RecipeSummary``."""

    parameters: WeightSummary
    dropout: float
    rerounded: CheckedOutcome | None = None
    """The outcome with other rounding errors. Without it, that is computed when it is needed."""

    @classmethod
    def of(cls, recipe: Recipe) -> Self:
        """Summarize a recipe's model."""
        return cls(summarize(recipe.module.parameters()), _dropout_of(recipe.model))


class RecipeSummary(Record, frozen=True):
    """A summary of the recipe in the user's process.

    ``names`` is a checksum of the trained parameters' names and shapes, and ``weights`` a scalar
    projection of all parameters. ``loss`` is the result of ``Recipe.probe``, and ``seed`` the
    script's PyTorch seed. ``outcome`` can also be compared on another ``device`` or with other
    dtypes. With ``ignores_checks``, a CheckError is only a warning. ``gradient`` is unused, and
    keeps its place in stored records.
    """

    settings: ScriptSettings
    optimizer: str
    hyperparameters: tuple[float, ...]
    names: int
    weights: float
    loss: float
    samples: int
    data: Fingerprint
    seed: int
    value_names: tuple[str, ...] = ()
    average_rules: tuple[AverageRule, ...] = ()
    gradient: float = math.nan
    ignores_checks: bool = False
    parameters: WeightSummary | None = None
    device: str = ""
    outcome: CheckedOutcome | None = None
    is_examined: bool = True
    """Whether it has the fields of ``StepReference``."""

    dropout: float = math.nan
    """The sum of the layers' dropout rates, which the outcome omits."""

    order: bytes = b""
    """The ``OrderRecord`` for a restart from a framework's own checkpoint; empty before 0.6."""

    unread_variables: tuple[str, ...] | None = None
    """The variables that steps must not read. In a job of 0.5, each process selects them."""

    @classmethod
    def of(cls, recipe: Recipe, *, ignores_checks: bool = False) -> Self:
        """Summarize and examine a recipe at its first step; raises ProgramError."""
        return cls.unexamined(recipe, ignores_checks=ignores_checks).examined(recipe)

    @classmethod
    def unexamined(cls, recipe: Recipe, *, ignores_checks: bool = False) -> Self:
        """Summarize a recipe without calling its loss."""
        samples = len(recipe.dataset)
        with dry_reading(recipe):
            data = fingerprint.fingerprint_of(partial(_read, recipe, []), samples)
        return cls(
            recipe.settings,
            type(recipe.optimizer).__name__,
            hyperparameters_of(recipe.optimizer),
            names=0,
            weights=math.nan,
            loss=math.nan,
            samples=samples,
            data=data,
            seed=recipe.orders.seed,
            ignores_checks=ignores_checks,
            device=describe_device(recipe.device),
            is_examined=False,
            order=recipe.orders.short_record(),
        )

    def examined(
        self,
        recipe: Recipe,
        outcome: CheckedOutcome | None = None,
        *,
        has_repeated_loss: bool = False,
    ) -> Self:
        """Return the summary with the results of passes at the recipe's first step.

        ``outcome`` and ``has_repeated_loss`` are those results that a probe has already given.

        Raises:
            ProgramError: the loss of a batch is not repeatable.
        """
        loss = recipe.first_probe.loss
        with overridable(print_warning if self.ignores_checks else None):
            if not (has_repeated_loss or _is_repeatable(recipe)):
                raise _repetition_error(recipe)
        parameters = summarize(recipe.module.parameters())
        reference = StepReference(
            _names_checksum(recipe),
            parameters.projection,
            loss,
            (
                *recipe.values.names,
                *setting_names(recipe.optimization),
                *(() if self.ignores_checks else (OUTCOME,)),
            ),
            tuple(recipe.average_rules),
            parameters,
            outcome or compute_outcome(recipe, 0),
            _dropout_of(recipe.model),
            recipe.writes.unread,
        )
        return self._with(reference)

    def reference(self) -> bytes:
        """Return the encoded ``StepReference`` of an examined summary."""
        fields = (getattr(self, name) for name in StepReference.__struct_fields__)
        return zlib.compress(pack(StepReference(*fields)))

    def with_reference(self, encoded: bytes) -> Self:
        """Return the summary with the result of ``reference``; raises ProgramError."""
        try:
            return self._with(unpack(zlib.decompress(encoded), StepReference))
        except (zlib.error, MalformedMessageError) as error:
            raise ProgramError(f"the script's reference values cannot be read: {error}") from error

    def _with(self, reference: StepReference) -> Self:
        return msgspec.structs.replace(self, is_examined=True, **msgspec.structs.asdict(reference))

    def check_structure(self, recipe: Recipe) -> None:
        """Raise ProgramError if a recipe describes another training run."""
        own, expected = recipe.settings, self.settings
        names = _names_checksum(recipe) if self.is_examined else self.names
        for subject, found, submitted in (
            ("number of samples", len(recipe.dataset), self.samples),
            ("number of batches per epoch", own.batches, expected.batches),
            ("gradient accumulation", own.accumulate, expected.accumulate),
            ("number of steps", own.steps, expected.steps),
            ("gradient clipping", own.clip_norm, expected.clip_norm),
            ("optimizer", type(recipe.optimizer).__name__, self.optimizer),
            ("checksum of the trained parameters' names", names, self.names),
        ):
            if found != submitted:
                raise _difference_error(f"its {subject} is {found} instead of {submitted}")

    def check_hyperparameters(self, recipe: Recipe) -> None:
        """Raise ProgramError if a recipe starts with other settings of the optimizer."""
        if not are_close(hyperparameters_of(recipe.optimizer), self.hyperparameters):
            raise _difference_error("its learning rate or another optimizer setting differs")

    def check_samples(self, recipe: Recipe) -> None:
        """Raise ProgramError if a recipe has other samples."""
        errors: list[Exception] = []
        with seeded(0), recipe.generators.restoring():
            read = partial(_read, recipe, errors)
            difference = fingerprint.difference(self.data, read, self.samples)
        if difference > fingerprint.ROUNDING_TOLERANCE:
            raise errors[0] if errors else _samples_error()

    def check_values(self, recipe: Recipe, outcome: CheckedOutcome, model: ModelValues) -> None:
        """Raise CheckError if a recipe has other initial weights, losses or gradients.

        ``outcome`` and ``model`` are the recipe's own.
        """
        if not recipe.first_call.is_repeatable:
            raise _repetition_error(recipe)
        own = model.parameters
        is_cast = own.is_cast_of(self.parameters)
        if not (is_cast or math.isclose(own.projection, self.weights, abs_tol=_WEIGHTS_TOLERANCE)):
            raise _difference_error("its initial weights differ", _ValueDifferenceError)
        if self.outcome is None:  # earlier releases have seeded their probes in other ways
            return
        if abs(model.dropout - self.dropout) > ROUNDING:
            raise _difference_error("its dropout rates differ", _ValueDifferenceError)
        has_outcome = math.isfinite(self.outcome.loss)
        is_alike = not is_cast and describe_device(recipe.device) == self.device
        try:
            if is_alike or not has_outcome:
                self._check_batch(recipe)
        except RuntimeError as error:  # the worker then computes smaller micro-batches
            if not (has_outcome and is_out_of_memory(error)):
                raise
        outcomes = outcome, self.outcome, model.rerounded
        if has_outcome and (text := first_outcome_difference(recipe, *outcomes)):
            raise _difference_error(text, _ValueDifferenceError)

    def _check_batch(self, recipe: Recipe) -> None:
        """Compare the loss of a whole batch, which also shows the rates of dropout."""
        loss = recipe.first_probe.loss
        if not (
            is_same_loss(loss, self.loss, _LOSS_TOLERANCE)
            or is_repeated(recipe.device, recipe.probe, self.loss, _LOSS_TOLERANCE)
        ):
            text = f"the loss of a batch is {loss:.5g} instead of {self.loss:.5g}"
            raise _difference_error(text, _ValueDifferenceError)


class _ValueDifferenceError(AdmissionError, CheckError):
    """A worker's numbers differ from the script's."""


def _is_repeatable(recipe: Recipe) -> bool:
    """Return whether the loss that an earlier check has seen is still the same."""

    def small_loss() -> float:
        with recipe.dry_run():
            return float(recipe.small_loss(0, is_mean=True).detach())

    if not recipe.first_call.is_repeatable:
        return False
    if recipe.settings.first_step:  # the script may have loaded its weights after the first checks
        return is_repeated(recipe.device, recipe.probe, recipe.first_probe.loss)
    return is_repeated(recipe.device, small_loss, recipe.writes.loss)


def _repetition_error(recipe: Recipe) -> CheckError:
    text = "the loss of the same samples differs from one call to the next, with equal seeds"
    if not recipe.generators.is_complete:
        return CheckError(
            f"{text}, and the script has too many random number generators for a job to seed",
            hint="keep one generator in an attribute",
        )
    return CheckError(
        text,
        hint="create generators before the training, draw random numbers from random, numpy or "
        "torch, and take all samples from the data set. If the loss has a state, keep it in a "
        "buffer of the model, and pass --micro-batch, which may change the result",
    )


class ScriptLaunch(Record, frozen=True):
    """The main file of a script's job. Its paths are relative to the job's directory.

    ``start_file`` is the file of ``save_start`` unless the job starts from the set-up's state.
    ``earlier_trainings`` is that of ``ScriptSession``.
    ``seed`` initializes the global generators, so that a script that sets no seed still splits its
    data and initializes its model in the same way everywhere.

    The other fields are those of ``Invocation``, with the paths of the submitting machine. A job of
    version 0.3 has none of them.
    """

    path: bytes
    working_directory: bytes
    seed: int
    recipe_summary: RecipeSummary
    start_file: bytes = b""
    kind: EntryPointKind = EntryPointKind.FILE
    target: bytes = b""
    entry_name: bytes = b""
    search_path: tuple[bytes, ...] | None = None
    python_path: bytes = b""
    earlier_trainings: tuple[bytes, ...] = ()
    order: bytes = b""
    """The script's ``OrderRecord`` at the submission. A job of version 0.5 has none."""

    discards_writes: bool = True
    """Whether the user has asked for a job. Otherwise a step fails if its loss writes a file."""

    @classmethod
    def of(
        cls,
        invocation: Invocation,
        root: Path,
        main: str,
        seed: int,
        recipe_summary: RecipeSummary,
        start_file: bytes = b"",
        earlier_trainings: Sequence[bytes] = (),
        order: bytes = b"",
        *,
        discards_writes: bool = True,
    ) -> Self:
        """Describe this process. The job's directory is a copy of ``root``, and has ``main``."""
        kind, target = invocation.portable_entry()
        return cls(
            os.fsencode(main),
            os.fsencode(invocation.working_directory.relative_to(root)),
            seed,
            recipe_summary,
            start_file,
            kind,
            os.fsencode(target),
            os.fsencode(invocation.name),
            tuple(map(os.fsencode, invocation.search_path)),
            os.fsencode(invocation.python_path),
            tuple(earlier_trainings),
            order,
            discards_writes,
        )

    @property
    def name(self) -> str:
        """The name of the script or the module, for messages."""
        return os.fsdecode(self.entry_name or os.path.basename(self.path))


def setting_names(optimization: Optimization) -> list[str]:
    """Return the values in which members report a schedule that the script cannot predict."""
    if is_standard_schedule(optimization.schedulers):
        return []
    return list(fingerprints_of(optimization.optimizer.param_groups, 0))[:SETTING_VALUES_MAX]


def hyperparameters_of(optimizer: Optimizer) -> tuple[float, ...]:
    """Return the settings of an optimizer's groups that a script or a scheduler may change."""
    groups = optimizer.param_groups
    values = (group[name] for group in groups for name in _HYPERPARAMETERS if name in group)
    parts: Any = (value if is_list_or_tuple(value) else [value] for value in values)
    return tuple(float(number) for part in parts for number in part if number is not None)


def with_kept_steps(settings: ScriptSettings, period: int) -> ScriptSettings:
    """Return settings that also keep the state after every ``period`` steps, unless that is 0."""
    periods = tuple(sorted({*settings.keep_every, period} - {0}))
    return msgspec.structs.replace(settings, keep_every=periods)


def _read(recipe: Recipe, errors: list[Exception], numbers: Sequence[int]) -> list[Any]:
    """Read samples for a fingerprint. A damaged one fails only the step that reaches it."""
    samples: list[Any] = []
    for number in numbers:
        recipe.seed(number)
        try:
            samples.append(recipe.dataset[number])
        except Exception as error:
            errors[:] = errors or [error]
            raise ProgramError(f"sample {number} cannot be read") from error
    return samples


def _dropout_of(model: Module) -> float:
    kinds = torch.nn.Dropout, torch.nn.Dropout1d, torch.nn.Dropout2d, torch.nn.Dropout3d
    layers: list[Any] = [one for one in model.modules() if isinstance(one, kinds)]
    return math.fsum(float(layer.p) for layer in layers if layer.training)


def _names_checksum(recipe: Recipe) -> int:
    trained = set(map(id, recipe.trained))
    named = recipe.module.named_parameters()
    return zlib.crc32(repr([(n, tuple(p.shape)) for n, p in named if id(p) in trained]).encode())


def _samples_error() -> ProgramError:
    error = _difference_error("its samples differ")
    error.hint += ". Also compare the data files that are not sent, for example with sha256sum"
    return error


def _difference_error(difference: str, kind: type[ProgramError] = AdmissionError) -> ProgramError:
    return kind(
        f"the script does not repeat the training that was submitted: {difference}",
        hint=_DIFFERENCE_HINT,
    )
