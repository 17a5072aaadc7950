"""A script as a program: it runs up to its first training step, and stays there.

No loop runs on a member, so any step can be repeated, and nothing after the training call is
executed.
"""

import copy
import os
import sys
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_p2p.adapters.first_step import check_first_step
from greedw_p2p.adapters.recipe import (
    BatchPosition,
    Loss,
    Recipe,
    step_schedulers,
)
from greedw_p2p.adapters.recipe_summary import (
    ScriptLaunch,
    load_start,
    optimizer_state_of,
    set_optimizer_state,
)
from greedw_p2p.adapters.script_thread import ScriptThread
from greedw_p2p.description.program_settings import (
    ZERO_LOSS,
    BatchSlicing,
    LossKind,
    ProgramFindings,
    ScriptSettings,
)
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.program_errors import ProgramError, format_names
from greedw_p2p.programs.batches import BatchSlice, SlicingError, rows_of
from greedw_p2p.programs.observations import Inspection
from greedw_p2p.programs.program import Batch, Functions, Program, SampleOrders
from greedw_p2p.programs.type_guards import is_pair
from greedw_p2p.pytorch.model import label_means
from greedw_p2p.pytorch.model.adapter_training import adapter_obstacle
from greedw_p2p.pytorch.tensors import Module, Tensor, torch
from greedw_p2p.record import unpack

_CHECKED_EPOCHS: Final = 3
"""Epochs after the first whose batch sizes are checked before the job starts."""


class ScriptProgram(Program):
    """The program whose functions come from a script's recipe."""

    creates_models = may_skip_steps = False
    sets_module_modes = declares_weight = True
    zero_loss = ZERO_LOSS

    def _load(self, path: Path) -> Functions:
        try:
            launch = unpack(path.read_bytes(), ScriptLaunch)
        except (OSError, MalformedMessageError) as error:
            raise ProgramError(f"the script's description cannot be read: {error}") from error
        self.name, self._recipe_summary = launch.name, launch.recipe_summary
        self._start_file = self.directory / os.fsdecode(launch.start_file)
        working_directory = self.directory / os.fsdecode(launch.working_directory)
        working_directory.mkdir(parents=True, exist_ok=True)
        os.chdir(working_directory)
        self._preloaded_modules = set(sys.modules) - {"__main__"}
        self._thread = ScriptThread(launch, self.directory)
        self._initial_state: dict[str, Any] | None = None
        """The state of the optimizer and the schedulers, unless it is in the start file."""

        with self.wrap_errors("the set-up"):
            recipe = self._recipe = self._thread.start()
            if launch.start_file:
                load_start(recipe, self._start_file, with_model=True)
            else:
                self._initial_state = copy.deepcopy(optimizer_state_of(recipe))
            self._recipe_summary.check_structure(recipe)  # the start file can freeze parameters
            self._recipe_summary.check_hyperparameters(recipe)
            self.batch_size = recipe.orders.batch_size
        settings = self._recipe_summary.settings
        self.first_step = settings.first_step
        self._is_verified = False
        self._position, self._scale, self._is_whole_batch = BatchPosition(0, 0), 1.0, True
        self._is_dry_run = True
        """Whether the model is being examined, which needs a loss even for a skipped batch."""

        return Functions(
            model=self._model,
            data=lambda: (recipe.dataset, list[object]()),
            collate=recipe.collate,
            loss=self._loss,
            optimizer=self._optimizer,
        )

    @property
    def epoch_samples(self) -> int:
        """The number of samples that the script's sampler draws per epoch."""
        return self._recipe.orders.samples

    @property
    def late_step(self) -> int:
        """The last step, if the loss has read the trainer's step or epoch."""
        return self._recipe_summary.settings.steps - 1 if self._recipe.has_read_step() else 0

    def orders(self, seed: int) -> SampleOrders:
        """Return the orders of the script's sampler."""
        del seed
        return self._recipe.orders

    @cached_property
    def checksum(self) -> int:
        """CRC-32 of a few samples and of the first epoch's order."""
        return zlib.crc32(self._recipe.orders.checksum.to_bytes(4), super().checksum)

    def locate(self, step: int, positions: range, part: range, kind: LossKind) -> None:
        """Set the position of the next micro-batch, and its weight within its step.

        The framework gives each batch of a step the same factor, also a short one at the end of an
        epoch, whereas the job averages over the step's samples.
        """
        size = self._recipe.orders.batch_size
        self._position = BatchPosition(step, part.start // size)
        samples = min(size, positions.stop - part.start // size * size)
        self._is_dry_run, self._is_whole_batch = False, len(part) == samples
        self._scale = self._recipe.batch_factor(-(-len(positions) // size))
        if kind is LossKind.MEAN:
            self._scale *= len(positions) / samples

    def reset(self) -> None:
        """Return to the position before the first step."""
        super().reset()
        self._position, self._scale, self._is_whole_batch = BatchPosition(0, 0), 1.0, True
        self._is_dry_run = True

    def verify(self) -> None:
        """Compare this process with the user's, and the recipe's gradient with the framework's."""
        if self._is_verified:
            return
        with self.wrap_errors("the first step"):
            self._recipe_summary.check_values(self._recipe)
            settings = self._recipe_summary.settings
            self._recipe.orders.of(
                min((settings.steps - 1) // settings.steps_per_epoch, _CHECKED_EPOCHS)
            )
            self.slicings = None, BatchSlicing()
            check_first_step(self._recipe, self._thread.compute_first_step, self._find_labels)
            self.obstacle = self._recipe.splitting_obstacle()
        self._is_verified = True

    def _find_labels(self, batch: Batch, loss: Tensor) -> None:
        """Prefer slices only if labels need them, because each machine then reads whole batches."""
        with suppress(RuntimeError):  # the graph is already freed, or a tensor has an unusual type
            if self.slicings[0] is None and (field := label_means.find_labels(batch, loss)):
                slicing, is_uneven = BatchSlicing(field), label_means.is_uneven(batch, field)
                self.slicings = (slicing, None) if is_uneven else (None, slicing)

    def check_unreplicated(self, names: Sequence[str]) -> None:
        """Raise ProgramError, because the script's own process would miss the changes."""
        raise ProgramError(
            f"the loss changes {format_names(names)}, but each machine "
            "would have its own copy, and the script's process none",
            hint="keep such state in a buffer of the model: register_buffer(). Compute "
            "statistics of the training from the losses that the script gets",
        )

    def complete_findings(self, findings: ProgramFindings) -> ProgramFindings:
        """Add the script's settings."""
        settings, batch_factor = self._recipe_summary.settings, self._recipe.batch_factor
        last_batches = settings.batches_in(settings.steps_per_epoch - 1)
        factor = batch_factor(last_batches) / batch_factor(settings.accumulate)
        script = msgspec.structs.replace(
            settings, batch_size=self.batch_size, last_step_factor=factor
        )
        # The inspection sees the optimizer only as ``_optimizer`` wraps it.
        recipe = self._recipe
        unknown = recipe.local_sgd_obstacle()
        obstacle = adapter_obstacle(recipe.module, recipe.trained, recipe.optimizer) or unknown
        return msgspec.structs.replace(
            findings,
            script=script,
            averaging_obstacle=obstacle[:200],
            compressed_bytes=() if unknown else findings.compressed_bytes,
        )

    def notes(self, inspection: Inspection) -> Iterator[str]:
        """Yield a note on a script whose result depends on the size of its forward passes."""
        if inspection.has_flexible_micro_batch:
            return
        splitting, options = inspection.splitting, inspection.options
        accumulate = self._recipe_summary.settings.accumulate
        cause = splitting.obstacle or splitting.uncertainty
        cause = cause or ("the model has batch normalization" if splitting.has_batch_norm else "")
        if options.micro_batch is None:
            option = "--fastest" if inspection.can_normalize_parts else "--micro-batch N"
            yield (
                f"{cause or 'the loss changes buffers or variables'}, so batches stay whole, and "
                f"at most {accumulate} of the machines can compute a step. {option} "
                "splits them anyway, which changes the result"
            )
        elif cause and options.micro_batch < self.batch_size:
            yield (
                f"{cause}, so parts of {options.micro_batch} samples train differently from the "
                f"script's batches of {self.batch_size}"
            )

    def variables(self) -> Iterator[tuple[object, str, Any]]:
        """Yield the functions, which reach the training call's objects, and then the globals."""
        functions = self._functions._asdict().items()
        yield from ((self._functions, name, one) for name, one in functions if one is not None)
        yield from self._module_variables()

    def _own_prefix(self, name: str) -> str:
        del name
        return f"{self.directory}{os.sep}"

    def _model(self) -> Module:
        trained = set(map(id, self._recipe.trained))
        for parameter in self._recipe.module.parameters():
            parameter.requires_grad = id(parameter) in trained
        return self._recipe.module

    def _loss(self, _model: Module, batch: Batch) -> Loss:
        try:
            return (
                self._slice_loss(batch)
                if isinstance(batch, BatchSlice)
                else self._scaled_loss(batch)
            )
        except SlicingError as error:
            error.hint = f"to keep batches whole, use --micro-batch {self.batch_size}"
            raise

    def _slice_loss(self, part: BatchSlice) -> Loss:
        field = part.slicing.labels
        if len(part.rows) == part.samples:
            loss = self._scaled_loss(part.batch)
            return loss if field is None else label_means.without_empty_mean(loss)
        batch = rows_of(part.batch, part.samples, part.rows)
        if field is None:
            return self._scaled_loss(batch)
        labels = label_means.labels_in(part.batch, field)
        return label_means.weighted_loss(self._scaled_loss(batch), labels, field, part.rows)

    def _scaled_loss(self, batch: Batch) -> Loss:
        found: Any = self._recipe.loss(self._recipe.prepare(batch, self._position), self._position)
        if found is None:
            return self._recipe.substitute_loss() if self._is_dry_run else self._skipped_loss()
        return found if is_pair(found) or self._scale == 1 else found * self._scale

    def _skipped_loss(self) -> Loss:
        """Return a loss without a gradient. The optimizer and the schedulers still take a step."""
        if not self._is_whole_batch:
            raise ProgramError(
                "training_step has returned None for a part of a batch. To keep batches whole, "
                f"use --micro-batch {self._recipe.orders.batch_size}"
            )
        return torch.zeros((), device=self._recipe.trained[0].device)

    def _optimizer(self, _model: Module, steps: int) -> tuple[object, ...]:
        del steps
        if self._initial_state is None:
            load_start(self._recipe, self._start_file, with_model=False)
        else:
            set_optimizer_state(self._recipe, copy.deepcopy(self._initial_state))
        schedule = _Schedule(self._recipe, self._recipe_summary.settings)
        return _Clipping(self._recipe), self._recipe.optimizer, schedule, *self._recipe.averages


class _Clipping:
    """Clips a step's gradient as the script would, as a part of ``optimizer()``."""

    def __init__(self, recipe: Recipe) -> None:
        self.step = recipe.clip

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        del state


class _Schedule(torch.optim.lr_scheduler.LRScheduler):  # type: ignore[misc]
    """Steps a script's schedulers at their intervals, as a part of ``optimizer()``.

    The base class only marks it as a scheduler, which local SGD advances by all machines' steps.
    """

    def __init__(self, recipe: Recipe, settings: ScriptSettings) -> None:
        self.optimizer = recipe.optimizer
        self._schedulers, self._steps_done = recipe.schedulers, settings.first_step

    def step(self) -> None:
        self._steps_done += 1
        step_schedulers(self._schedulers, self._steps_done)

    def state_dict(self) -> dict[str, Any]:
        states = [scheduler.state_dict() for scheduler, _ in self._schedulers]
        return {"steps_done": self._steps_done, "schedulers": states}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps_done = state["steps_done"]
        for (scheduler, _), stored in zip(self._schedulers, state["schedulers"], strict=True):
            scheduler.load_state_dict(stored)
