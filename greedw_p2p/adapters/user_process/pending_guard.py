"""Checks that a pending job would continue the training that a script has computed so far.

The job gets the script's weights, optimizer state and schedulers, so the script may do anything
with those meanwhile. All other inputs of a step must have the values with which the members have
loaded the job. They are compared only when the job could start: a change that is undone before
that has affected only the script's own steps.
"""

from typing import Final

from greedw_p2p.adapters.context.contents import digest_of
from greedw_p2p.adapters.guards.step_guards import InputGuard, ScheduleGuard
from greedw_p2p.adapters.inputs.input_records import Path
from greedw_p2p.adapters.recipes.recipe import Recipe
from greedw_p2p.adapters.recipes.recipe_summary import hyperparameters_of
from greedw_p2p.adapters.recipes.weight_averages import averages_of, tensors_of
from greedw_p2p.adapters.user_process.job_follower import (
    CHANGED_HOOKS,
    Divergence,
    lasting_divergence,
)
from greedw_p2p.pytorch.tensors import flatten_arguments


class PendingGuard:
    """The guards of one pending job. Its follower takes over ``inputs``."""

    def __init__(self, recipe: Recipe, ignored: set[Path]) -> None:
        """Record the inputs at the recipe's first step."""
        self._recipe: Final = recipe
        self.inputs: Final = InputGuard(recipe, recipe.settings.first_step, ignored)
        self._schedule: Final = ScheduleGuard(recipe)
        self._has_skipped = False

    def end_step(self, steps_done: int, *, is_skipped: bool) -> None:
        """Note the end of a step. After a skipped one, a framework may not step its schedulers."""
        self._has_skipped |= is_skipped
        self._schedule.accept_other_settings()
        self._schedule.advance(steps_done)

    def obstacle(self) -> Divergence | None:
        """Return why no job could compute the script's steps, if that is known."""
        return lasting_divergence(self._recipe, self.inputs)

    def check_optimizer(self) -> Divergence | None:
        """Compare the trained parameters, their hooks and the optimizer's settings."""
        if text := self._schedule.check(ignores_numbers=self._has_skipped):
            return Divergence(text)
        return CHANGED_HOOKS if self._schedule.has_other_hooks() else None

    def check(self, steps_done: int) -> Divergence | None:
        """Compare everything between two steps. The script may still restore its training modes."""
        if divergence := self.obstacle() or self.check_optimizer():
            return divergence
        self.inputs.accept_state(steps_done, ())
        text = self.inputs.check([one for one in self.inputs.changes() if one.key != "training"])
        return Divergence(text) if text else self.obstacle()


def state_mark(recipe: Recipe) -> object:
    """Return a value that changes with the state that a job would get."""
    averages = (
        one for _, average, _ in averages_of(recipe.optimized) for one in tensors_of(average)
    )
    moments = flatten_arguments(list(recipe.optimizer.state.values()))
    values = *(tensor for _, tensor in recipe.state_tensors()), *moments, *averages
    return list(map(digest_of, values)), hyperparameters_of(recipe.optimizer)
