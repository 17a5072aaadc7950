"""Fails a member's step whose loss has a term or a branch that the analysis has not tested.

The analysis sees the first and the last step. A term of other steps or of rare samples may have
another normalization, which parts of a batch would get wrong. Each step therefore counts the forms
of its terms. A loop over samples changes those counts too, so new counts only cause a slower
comparison of the terms' source positions.

New code causes that comparison too, because its term may replace one of the same form, or be
compiled. New code is a new compiled graph, or a new instruction in a loss that knows its position.
Such a loss is also traced again, because the new code may combine samples in the same terms.
"""

from collections import Counter
from collections.abc import Generator, Hashable
from contextlib import contextmanager, nullcontext
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.batches import copy_batch
from greedw_p2p.compute.programs.observations import LossStructure, TracedBatch
from greedw_p2p.compute.programs.program import Batch, Program
from greedw_p2p.compute.pytorch.model.compiled import compiled_graphs
from greedw_p2p.compute.pytorch.model.loss_terms import LossTerms, term_forms
from greedw_p2p.compute.pytorch.model.loss_trace import OTHER_COUNT, traced_loss
from greedw_p2p.compute.pytorch.tensors import Tensor
from greedw_p2p.description.program_settings import LossKind
from greedw_p2p.scripts.recipes.recipe import BatchPosition, Loss, Recipe
from greedw_p2p.scripts.script_code.executed_code import recording_instructions

_TRACED_SAMPLES: Final = 3


class TermGuard:
    """Compares the terms of each call with those of a worker's first samples."""

    def __init__(self, program: Program, recipe: Recipe) -> None:
        self._program: Final = program
        self._recipe: Final = recipe
        self._first_batch: Batch = None
        self._forms = Counter[Hashable]()
        self._tested: set[Hashable] = set()
        self._known_code: set[Hashable] = set()
        self._code: set[Hashable] = set()
        """The code of the newest call."""

    @contextmanager
    def watching(self, position: BatchPosition | None) -> Generator[None]:
        """Return the context of a call of the loss, with its position if it knows that."""
        self._code = set()
        # Recording would disturb the compiler, so each epoch then counts as new code.
        is_recorded = position is not None and not compiled_graphs()
        with recording_instructions(self._code) if is_recorded else nullcontext():
            yield
        self._code.add(compiled_graphs())
        if position is not None and compiled_graphs():
            self._code.add(("epoch", position.step // self._recipe.settings.steps_per_epoch))

    def has_new_forms(self, batch: Batch, loss: Loss) -> bool:
        """Return whether a step needs ``check``. The first call sets the reference."""
        forms = term_forms(_value_of(loss))
        is_known = forms <= self._forms and self._code <= self._known_code
        # Samples without labels may take a shortcut.
        if is_known or not _value_of(loss).detach().nan_to_num().any():
            return False
        if not self._forms and forms:
            self._first_batch, self._forms, self._known_code = batch, forms, self._code
        return forms is not self._forms and bool(self._forms)

    def check(
        self, batch: Batch, position: BatchPosition, loss: Loss, late_step: int, *, traces: bool
    ) -> None:
        """Raise ProgramError unless the first step or ``late_step`` has each term of a loss.

        If it ``traces``, the loss must also keep its samples apart at this position.
        """
        if not self._tested:
            terms, forms = self._trace(self._first_batch, BatchPosition(0, 0))
            if forms <= self._forms:  # otherwise the weights or a counter have added a term
                self._tested = terms
            if self._tested and late_step:
                self._tested |= self._trace(self._first_batch, BatchPosition(late_step, 0))[0]
        terms, forms = self._trace(batch, position)
        # The repetition may lack a term that is drawn at random.
        if not (terms <= self._tested and term_forms(_value_of(loss)) <= forms):
            raise ProgramError(  # the report of a failed step has no hint
                "the loss has a new term, whose normalization was not checked. Compute it in every "
                "step, with a coefficient of 0 where needed"
            )
        if traces:
            self._check_samples(BatchPosition(position.step, position.batch))
        self._forms |= forms
        self._known_code |= self._code

    def _check_samples(self, position: BatchPosition) -> None:
        recipe, structure = self._recipe, LossStructure()
        structure.samples = min(_TRACED_SAMPLES, recipe.orders.batch_size, len(recipe.dataset))

        def compute(batch: Batch) -> Loss | None:
            return recipe.loss(recipe.prepare(batch, position), position)

        with recipe.dry_run():
            batch = recipe.collate([recipe.dataset[n] for n in range(structure.samples)])
            traced_loss(self._program, compute, TracedBatch(batch, structure))
        # A count belongs to a term, which ``check`` compares.
        if (obstacle := structure.obstacle(LossKind.MEAN)) not in {"", OTHER_COUNT}:
            raise ProgramError(f"{obstacle}, unlike in the steps that were checked")

    def _trace(
        self, batch: Batch, position: BatchPosition
    ) -> tuple[set[Hashable], Counter[Hashable]]:
        terms = LossTerms()
        with self._recipe.dry_run(), terms.recording():
            loss = self._recipe.loss(copy_batch(batch), position)
        if loss is None:
            return set(), Counter()
        return set(terms.select(_value_of(loss), None)), term_forms(_value_of(loss))


def _value_of(loss: Loss) -> Tensor:
    return loss[0] if isinstance(loss, tuple) else loss
