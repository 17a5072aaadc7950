"""The loss of a ``transformers.Trainer``.

It is the value that the trainer's own ``training_step`` passes to ``accelerator.backward``.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

from greedw_p2p.adapters.context.side_effects import assigned, preserved, seeded
from greedw_p2p.adapters.frameworks.hugging_face_restart import HuggingFaceTrainer
from greedw_p2p.adapters.frameworks.trainer_values import TrainerValues
from greedw_p2p.adapters.recipes.recipe import (
    BatchPosition,
    Loss,
    Recipe,
)
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.batches import copy_batch
from greedw_p2p.programs.program import Batch
from greedw_p2p.programs.type_guards import is_mapping
from greedw_p2p.pytorch.tensors import Tensor, torch

_STEP_ATTRIBUTES: Final = frozenset({"global_step", "epoch", "__dict__", "__reduce_ex__"})
"""The attributes of a trainer's state through which a loss can read or copy its step."""


class TrainerLoss:
    """Calls a trainer's own ``training_step``, which must not have been replaced yet."""

    def __init__(self, trainer: HuggingFaceTrainer, values: TrainerValues) -> None:
        self._trainer: Final = trainer
        self._own_step: Final = trainer.training_step
        self._values: Final = values
        self._recipe: Recipe | None = None
        self._has_read_step = False
        self._divides_by_items = self._divides_by_batches = False

    def bind(self, recipe: Recipe) -> Recipe:
        """Return the trainer's recipe, completed with the properties of its loss."""
        self._recipe = replace(
            recipe, has_read_step=lambda: self._has_read_step, find_obstacle=self._find_obstacle
        )
        return self._recipe

    def _find_obstacle(self) -> str:
        if is_mapping(getattr(self._trainer, "loss", None)):
            return "each data set has its own loss"
        return ""

    def compute(self, batch: Batch, position: BatchPosition) -> Loss:
        """Return the loss of a batch."""
        assert self._recipe is not None
        epoch = position.step / self._recipe.settings.steps_per_epoch
        with (
            assigned(self._trainer.state, global_step=position.step, epoch=epoch),
            self._watching_step(),
        ):
            items = self._count_items(batch)
            if items is None or not self._divides_by_items:
                return self._captured_loss(batch, items, 1)
            divisor = items.clamp(min=1)
            return self._captured_loss(batch, divisor, 1) * divisor, float(items)

    @contextmanager
    def _watching_step(self) -> Generator[None]:
        """Record whether the trainer's step or epoch is read."""
        state = self._trainer.state
        own_class = state.__class__

        def read(_: object, name: str) -> object:
            if name in _STEP_ATTRIBUTES:
                self._has_read_step, state.__class__ = True, own_class
            return own_class.__getattribute__(state, name)

        state.__class__ = type(own_class.__name__, (own_class,), {"__getattribute__": read})
        try:
            yield
        finally:
            state.__class__ = own_class

    def batch_factor(self, batches: int) -> float:
        """Return the factor on each batch's loss in a step of that many batches."""
        return 1 / batches if self._divides_by_batches else 1.0

    def discover(self, recipe: Recipe) -> None:
        """Find out whether the loss is divided by a step's tokens or by its number of batches.

        Both depend on the model, on the subclass and on the release. Two samples usually show them,
        at a fraction of a batch's cost.
        """
        if recipe.orders.batch_size > 2:
            with recipe.dry_run(), suppress(Exception):  # the loss may need more samples
                batch, _ = next(recipe.dry_run_batches(size=2))
                if self._measure_on(batch, recipe.writes.loss):
                    return
        with recipe.dry_run():
            recipe.seed(0)
            numbers = recipe.orders.at(0, range(recipe.orders.batch_size))
            self._measure_on(recipe.collate([recipe.dataset[number] for number in numbers]))

    def _measure_on(self, batch: Batch, observed: float = math.nan) -> bool:
        """Set the scaling from one batch, and return whether the result is unambiguous.

        ``observed`` is an earlier loss of that batch, which may save a pass.
        """
        items = self._count_items(batch)

        def loss(item_factor: int, batches: int) -> float:
            scaled = None if items is None else items.clamp(min=1) * item_factor
            with seeded(0), preserved(self._trainer.model, [self._trainer]), torch.no_grad():
                return float(self._captured_loss(batch, scaled, batches))

        accumulate = self._trainer.args.gradient_accumulation_steps
        self._divides_by_items = self._divides_by_batches = False
        if items is None and accumulate == 1:
            return True
        by_items = plain = loss(2, 1)
        if items is not None:
            plain = observed if observed in {by_items, 2 * by_items} else loss(1, 1)
            self._divides_by_items = not math.isclose(by_items, plain, rel_tol=0.05)
        by_batches = plain
        if not self._divides_by_items and accumulate > 1:
            by_batches = loss(1, 2)
            self._divides_by_batches = not math.isclose(by_batches, plain, rel_tol=0.05)
        has_loss = 0 < abs(plain) < math.inf and (items is None or bool(items > 0))
        return has_loss and {by_items, by_batches} <= {plain, plain / 2}

    def _count_items(self, batch: Batch) -> Tensor | None:
        """Return the number of tokens by which the trainer would normalize a batch, if any."""
        items = self._trainer.get_batch_samples(iter([batch]), 1, self._trainer.args.device)[1]
        return None if items is None else torch.as_tensor(items)

    def _captured_loss(self, batch: Batch, items: Tensor | None, batches: int) -> Tensor:
        """Return the loss that ``training_step`` would backpropagate in a step of ``batches``."""
        trainer, losses = self._trainer, list[Tensor]()

        def capture(loss: Tensor, **_: object) -> None:
            losses.append(loss)

        with (
            self._values.recording(),
            assigned(trainer.accelerator, backward=capture),
            assigned(trainer, current_gradient_accumulation_steps=batches),
        ):
            self._own_step(trainer.model_wrapped, copy_batch(batch), items)
        if len(losses) != 1:
            raise ProgramError(
                f"{type(trainer).__name__}.training_step calls accelerator.backward {len(losses)} "
                "times, which is not supported",
                hint="return one loss from compute_loss instead",
            )
        return losses[0]
