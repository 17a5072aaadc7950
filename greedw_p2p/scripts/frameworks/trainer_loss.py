"""The loss of a ``transformers.Trainer``.

It is the value that the trainer's own ``training_step`` passes to ``accelerator.backward``. That
value may depend on the step's number of batches, which each call gets, and on its number of
*items*, usually tokens (``num_items_in_batch``).

To count the items, a machine must read all batches of the step. That is needless if the loss
ignores the count, or if the count divides all of it: the job then divides the sum of the batches.
Any other loss gets the true count, and its batches stay whole.
"""

import math
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from greedw_p2p.compute import patches
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import copy_batch
from greedw_p2p.compute.programs.program import DRY_RUN_SAMPLES, Batch
from greedw_p2p.compute.programs.type_guards import is_mapping
from greedw_p2p.compute.pytorch.model.label_means import TermCounts, count_terms, is_divided_by
from greedw_p2p.compute.pytorch.tensors import Tensor, torch
from greedw_p2p.scripts.checks.failed_checks import Unknown, attempt
from greedw_p2p.scripts.checks.noise import is_repeated
from greedw_p2p.scripts.frameworks.hugging_face_restart import HuggingFaceTrainer
from greedw_p2p.scripts.frameworks.trainer_values import TrainerValues
from greedw_p2p.scripts.inputs.framework_counters import CounterWatch
from greedw_p2p.scripts.objects.side_effects import assigned
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe

_STEP_ATTRIBUTES: Final = frozenset({"global_step", "epoch", "__dict__", "__reduce_ex__"})
"""The attributes of a trainer's state through which a loss can read or copy its step."""

_BATCH_ATTRIBUTES: Final = frozenset({"sync_gradients", "end_of_dataloader"})

_ITEM_FACTOR: Final = 2**24
"""A test multiplies the items by this power of two. That changes no rounding error, and enlarges
each term that they do not divide by as much, relative to the others."""

_ROUNDING: Final = 1e-6
_DIVIDED_FRACTION_MIN: Final = 0.1
"""A loss is weighted if the items divide this much of it. Stored jobs depend on the value."""

_SEARCHED_BATCHES: Final = 32
"""The batches among which a test looks for one with items."""

_MIXED: Final = "only a part of the loss is divided by num_items_in_batch"
_UNKNOWN: Final = "the first samples do not show how the loss uses num_items_in_batch"


class _Normalization(NamedTuple):
    """How a loss depends on its step's items. With an ``obstacle``, it needs their true count."""

    is_weighted: bool = False
    obstacle: str = ""
    terms: TermCounts = TermCounts()


class TrainerLoss:
    """Calls a trainer's own ``training_step``, which must not have been replaced yet."""

    def __init__(self, trainer: HuggingFaceTrainer, values: TrainerValues) -> None:
        self._trainer: Final = trainer
        self._own_step: Final = trainer.training_step
        self._values: Final = values
        self._recipe: Recipe | None = None
        self._read_counters: Final = set[str]()
        self._normalization = _Normalization()

    def bind(self, recipe: Recipe) -> Recipe:
        """Return the trainer's recipe, completed with the properties of its loss."""
        self._recipe = replace(
            recipe,
            has_read_step=lambda: bool(self._read_counters),
            counters=[
                CounterWatch(self._trainer.state, _STEP_ATTRIBUTES),
                CounterWatch(self._trainer.accelerator.gradient_state, _BATCH_ATTRIBUTES),
            ],
            find_obstacle=self._find_obstacle,
            needs_step_items=lambda: bool(self._normalization.obstacle),
            count_items=self._count_items,
        )
        return self._recipe

    def _find_obstacle(self) -> str:
        if is_mapping(getattr(self._trainer, "loss", None)):
            return "each data set has its own loss"
        return self._normalization.obstacle

    def batch_factor(self, batches: int) -> float:
        """Return the factor on each batch's loss in a step of that many batches."""
        return 1.0 if self._normalization.is_weighted else 1 / batches

    def compute(self, batch: Batch, position: BatchPosition) -> Loss:
        """Return the loss of a batch; raises ProgramError."""
        items = self._count_items([batch])
        batches = position.batches or 1
        if items is None:
            return self._captured_loss(batch, position, None) * batches
        if position.step_items is not None:
            return self._counted_loss(batch, position, items, position.step_items)
        is_weighted = self._normalization.is_weighted
        divisor = items.clamp(min=1) if is_weighted else items
        loss = self._captured_loss(batch, position, divisor)
        if position.batches and not self._normalization.obstacle:
            self._check_terms(loss, divisor)
        return (loss * divisor, float(items)) if is_weighted else loss * batches

    def _counted_loss(
        self, batch: Batch, position: BatchPosition, items: Tensor, step_items: Tensor
    ) -> Loss:
        """Return the loss for the true count, scaled so that the job adds up the batches."""
        # With --micro-batch, a part stands for its batch, so it gets its fraction of the count.
        count = step_items.clone() if position.fraction == 1 else step_items * position.fraction
        loss = self._captured_loss(batch, position, count)
        if not self._normalization.is_weighted:
            return loss * position.batches
        total = float(step_items)
        weight = float(items) if total else position.fraction / position.batches
        precise = loss.to(torch.promote_types(loss.dtype, torch.float32))
        return precise * (position.fraction * (total or 1)), weight

    def _check_terms(self, loss: Tensor, items: Tensor) -> None:
        """Raise ProgramError if a branch that no test has taken needs the step's true count."""
        if self._normalization.is_weighted:
            found = count_terms(loss, float(items))
            tested = self._normalization.terms
            is_new = found.undivided > tested.undivided or found.total > tested.total == 1
        else:
            is_new = is_divided_by(loss, items)
        if is_new and loss != 0:  # samples without labels may take a shortcut
            raise ProgramError(  # the report of a failed step has no hint
                "the loss has a new term, whose use of num_items_in_batch was not checked. "
                "Compute it in every step, with a coefficient of 0 where needed, and normalize it "
                "like the other terms"
            )

    def discover(self, recipe: Recipe) -> None:
        """Find the normalization, which depends on the model, the subclass and the release."""
        found = self._normalization_at(recipe, 0)
        if self._read_counters and not found.obstacle:
            late = self._normalization_at(recipe, recipe.settings.steps - 1)
            change = "" if late.is_weighted == found.is_weighted else _MIXED
            terms = max(found.terms, late.terms)
            found = found._replace(obstacle=late.obstacle or change, terms=terms)
        self._normalization = found

    def _normalization_at(self, recipe: Recipe, step: int) -> _Normalization:
        """Test two samples, and a whole batch if their result is unknown."""
        size = recipe.orders.batch_size
        if size <= DRY_RUN_SAMPLES:
            return self._test(recipe, step, size)
        found = attempt(self._test, recipe, step, DRY_RUN_SAMPLES)
        if isinstance(found, Unknown) or found.obstacle == _UNKNOWN:
            return self._test(recipe, step, size)
        return found

    def _test(self, recipe: Recipe, step: int, size: int) -> _Normalization:
        """Compare the losses of some samples for their own count and for a much larger one."""
        with recipe.dry_run(), torch.enable_grad():
            batch, items = self._batch_with_items(recipe, size)
            if items is None:
                return _Normalization()
            loss = self._captured_loss(batch, BatchPosition(step, 0), items * _ITEM_FACTOR)
            terms = count_terms(loss, float(items) * _ITEM_FACTOR)
            remainder = float(loss.detach())
            del loss  # frees its graph before the next pass
        plain_loss = partial(self._plain_loss, recipe, step, size)
        plain = recipe.writes.loss  # the observed step usually had these samples
        if step or plain not in {remainder, remainder * _ITEM_FACTOR}:
            plain = plain_loss()
        if not 0 < abs(plain) < math.inf:
            return _Normalization(obstacle=_UNKNOWN)
        is_weighted = abs(plain - remainder) > _DIVIDED_FRACTION_MIN * abs(plain)
        expected = remainder * _ITEM_FACTOR if is_weighted else remainder
        # Only the graph shows a term whose value is still 0.
        if is_weighted:
            is_uniform = terms.total == 1 or not terms.undivided
        else:
            is_uniform = terms.undivided == terms.total
        if is_uniform and plain != expected:
            is_uniform = is_repeated(recipe.device, plain_loss, expected, _ROUNDING)
        return _Normalization(is_weighted, "" if is_uniform else _MIXED, terms)

    def _plain_loss(self, recipe: Recipe, step: int, size: int) -> float:
        with recipe.dry_run(), torch.enable_grad():
            batch, items = self._batch_with_items(recipe, size)
            return float(self._captured_loss(batch, BatchPosition(step, 0), items).detach())

    def _batch_with_items(self, recipe: Recipe, size: int) -> tuple[Batch, Tensor | None]:
        batch = items = None
        for batch, _ in islice(recipe.dry_run_batches(size=size), _SEARCHED_BATCHES):
            items = self._count_items([batch])
            if items is None or items > 0:
                break
        return batch, items

    def _count_items(self, batches: Sequence[Batch]) -> Tensor | None:
        """Return the number by which the trainer would normalize these batches, if any."""
        trainer = self._trainer
        _, items = trainer.get_batch_samples(iter(batches), len(batches), trainer.args.device)
        return None if items is None else torch.as_tensor(items)

    def has_other_position(self, step: int) -> bool:
        """Return whether the loss reads counters that differ from the members' in this step."""
        state = self._trainer.state
        is_same = state.global_step == step and math.isclose(state.epoch, self._epoch_at(step))
        return bool(self._read_counters) and not is_same

    def _epoch_at(self, step: int) -> float:
        """Return the trainer's epoch after some steps. It counts the fraction in batches."""
        assert self._recipe is not None, "bind precedes the first call"
        settings = self._recipe.settings
        epochs, steps = divmod(step, settings.steps_per_epoch)
        return epochs + steps * settings.accumulate / settings.batches

    @contextmanager
    def _at(self, position: BatchPosition) -> Generator[None]:
        """Give the trainer the counters of a position, and record whether they are read."""
        assert self._recipe is not None, "bind precedes the first call"
        trainer, settings = self._trainer, self._recipe.settings
        gradients = trainer.accelerator.gradient_state
        ends_step = position.batch % settings.accumulate + 1 >= position.batches
        ends_epoch = (position.step + 1) % settings.steps_per_epoch == 0
        with (
            assigned(gradients, sync_gradients=ends_step),
            assigned(gradients.active_dataloader, end_of_dataloader=ends_epoch),
            assigned(trainer.state, global_step=position.step, epoch=self._epoch_at(position.step)),
            assigned(trainer, current_gradient_accumulation_steps=position.batches or 1),
            self._recipe.watching_counters(self._read_counters),
        ):
            yield

    def _captured_loss(self, batch: Batch, position: BatchPosition, items: Tensor | None) -> Tensor:
        """Return the loss that ``training_step`` would backpropagate."""
        trainer, losses = self._trainer, list[Tensor]()

        def capture(loss: Tensor, **_: object) -> None:
            losses.append(loss)

        with (
            self._at(position),
            self._values.recording(),
            patches.replace(trainer.accelerator, "backward", capture),
        ):
            self._own_step(trainer.model_wrapped, copy_batch(batch), items)
        if len(losses) != 1:
            raise ProgramError(
                f"{type(trainer).__name__}.training_step calls accelerator.backward {len(losses)} "
                "times, which is not supported",
                hint="return one loss from compute_loss instead",
            )
        return losses[0]
