"""The checks of a script in its own process, which give the values that workers must repeat.

A script that waits for its job is examined at the training call. Any other script takes its first
step first, and is examined in the recorded state of that call (``first_step_record.py``).
"""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, NamedTuple, TypeVar

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.pytorch.model.loss_terms import count_uses
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.scripts.guards.first_step_record import FirstStepRecord
from greedw_p2p.scripts.guards.schedule_guard import ScheduleGuard
from greedw_p2p.scripts.guards.step_guards import InputGuard
from greedw_p2p.scripts.guards.write_checks import check_step_writes
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary
from greedw_p2p.scripts.recipes.sample_undo import restoring_samples
from greedw_p2p.scripts.restart.script_changes import ScriptChanges
from greedw_p2p.scripts.script_process.divergence import Divergence
from greedw_p2p.scripts.script_process.pending_guard import PendingGuard

ResultT = TypeVar("ResultT")


def record_set_up(recipe: Recipe) -> ScriptChanges:
    """Record the inputs as a worker has them after the script's set-up."""
    _check_cached_casts(recipe)
    recipe.discover()
    changes = ScriptChanges(recipe)
    recipe.average_rules[:] = recipe.expected_average_rules()
    return changes


def _check_cached_casts(recipe: Recipe) -> None:
    """Raise ProgramError if the script's steps reuse the first step's casts of the weights."""
    if not recipe.arithmetic.is_in_autocast:
        return
    with recipe.dry_run(), torch.enable_grad():
        first, second = (count_uses(recipe.small_loss(0)) for _ in range(2))
    if any(node.name().startswith("ToCopy") for node in first.keys() & second.keys()):
        raise ProgramError(
            "the torch.autocast around the training call caches its casts of the weights, so all "
            "steps compute with the first weights, also under python",
            hint="pass cache_enabled=False to it, or use the trainer's own mixed precision instead",
        )


def check_steps(recipe: Recipe) -> None:
    """Raise ProgramError if a job could not reproduce the script's steps."""
    recipe.check_batched_reading()
    check_step_writes(recipe)


class Examination(NamedTuple):
    """The result of the checks. Without a ``summary``, the workers need the script's state."""

    guard: PendingGuard
    summary: RecipeSummary | None


class FirstStep:
    """A script's first step, which precedes all of greedw's passes."""

    def __init__(
        self,
        recipe: Recipe,
        summary: RecipeSummary | None,
        excluding_time: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """``summary`` is that of the offered job, if the workers can start from their set-up."""
        self._recipe: Final = recipe
        self._excluding_time: Final = excluding_time
        self._record: Final = FirstStepRecord(recipe)
        self.summary: Final = summary
        self.schedule: Final = ScheduleGuard(recipe.optimization)
        self.changes: ScriptChanges | None = None
        """The record of the set-up. A script that fails a later check needs it for restarts."""

        self._error: Exception | None = None
        self.divergences: Final[list[Divergence]] = []
        """The changes that the adapter has reported. They take effect after the examination."""

    @property
    def is_observed(self) -> bool:
        """Whether the script has called its loss."""
        return self._record.is_complete or self._error is not None

    @contextmanager
    def observing(self) -> Generator[None]:
        """Return the context for the script's first call of its loss."""
        if (prepared := self._try(self._record.prepare_call)) is None:
            yield
            return
        call, earlier = prepared
        with call.observing_passively():
            yield
        self._try(lambda: self._record.complete(call, earlier))

    def _try(self, record: Callable[[], ResultT]) -> ResultT | None:
        """Keep a failure for the examination, because it must not interrupt the script's step."""
        try:
            with self._excluding_time():
                return record()
        except Exception as error:  # noqa: BLE001 - the script's objects decide what is raised
            self._error = error
            return None

    def examine(self) -> Examination:
        """Make the checks, and leave the script's objects as they are; raises ProgramError."""
        recipe, record = self._recipe, self._record
        if self._error is not None:
            raise self._error
        with (
            recipe.current_generators().with_unseeded().restoring(),
            record.rewound(),
            restoring_samples(recipe, recipe.generators),  # those of the training call
        ):
            changes = self.changes = record_set_up(recipe)
            check_steps(recipe)
            inputs = InputGuard(recipe, recipe.settings.first_step, changes.ignored)
            # The guard has also taken these for effects of its own probe.
            irreversible = record.irreversible_changes()
            changes.ignored.difference_update(one.path for one in irreversible)
            changes.initialized = record.initialized_variables
            guard = PendingGuard(recipe, inputs, self.schedule)
            if self.summary is None or irreversible or record.depends_on_first_batch:
                return Examination(guard, None)
            outcome, is_repeated = inputs.outcome_at(0), inputs.has_repeated_loss
            summary = self.summary.examined(recipe, outcome, has_repeated_loss=is_repeated)
            return Examination(guard, summary)
