"""Checks that a pending job would continue the training that a script has computed so far.

The job gets the script's weights, optimizer state and schedulers, so the script may do anything
with those meanwhile. All other inputs of a step must have the values with which the members have
loaded the job. They are compared only when the job could start: a change that is undone before
that has affected only the script's own steps. A write to a file always counts, because the members
may have got any version of it.
"""

from typing import Final, NamedTuple

from greedw_p2p.compute.pytorch.tensors import flatten_arguments
from greedw_p2p.scripts.guards.sample_digests import SampleDigests
from greedw_p2p.scripts.guards.schedule_guard import SCHEDULE_REMEDY, ScheduleGuard
from greedw_p2p.scripts.guards.step_guards import InputGuard
from greedw_p2p.scripts.objects.contents import digest_of
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import hyperparameters_of
from greedw_p2p.scripts.recipes.sample_undo import restoring_samples
from greedw_p2p.scripts.recipes.scheduler_state import is_standard_schedule
from greedw_p2p.scripts.recipes.weight_averages import averages_of, tensors_of
from greedw_p2p.scripts.script_process.divergence import CHANGED_HOOKS, Divergence
from greedw_p2p.scripts.script_process.job_follower import lasting_divergence

CHANGED_SAMPLES: Final = Divergence.unverified(
    "its samples have changed through a file, shared memory or other state that the other "
    "machines do not get. To train on the cluster, keep that state in an attribute or a tensor "
    "of the data set"
)
"""A later job would lack the change too, and its admission compares only a few samples."""

UNREPEATABLE_SAMPLES: Final = Divergence.unverified(
    "its samples differ from one read to the next, with equal seeds. To train on the cluster, "
    "draw from the global generators or from a few of your own"
)

_REPLACED_SCHEDULE: Final = Divergence.unverified(
    f"it has replaced a function of its learning rate schedule. {SCHEDULE_REMEDY}"
)
"""The members still have the standard schedule, whose settings they do not report."""


class HandOverState(NamedTuple):
    """The file from which a job is to start, and the ``state_mark`` of its content."""

    step: int
    path: str
    mark: object


class PendingGuard:
    """The guards of one pending job. Its follower takes over ``inputs``."""

    def __init__(self, recipe: Recipe, inputs: InputGuard, schedule: ScheduleGuard) -> None:
        """Both guards have recorded the recipe's first step."""
        self._recipe: Final = recipe
        self.inputs: Final = inputs
        self.schedule: Final = schedule
        self.samples: Final = SampleDigests(recipe)

    def obstacle(self) -> Divergence | None:
        """Return why no job could compute the script's steps, if that is known."""
        if self.schedule.obstacle:
            return Divergence.unverified(self.schedule.obstacle)
        return lasting_divergence(self._recipe.optimizer, self.inputs)

    def check(self, steps_done: int, *, is_paused: bool = True) -> Divergence | None:
        """Compare everything. A script that ``is_paused`` may still restore its training modes.

        Its check takes a pass only if an input has changed.
        """
        if divergence := self.obstacle() or self._check_optimizer():
            return divergence
        if text := self.inputs.changed_files():
            return Divergence(text)
        changes = [
            one for one in self.inputs.changes() if not (is_paused and one.key == "training")
        ]
        with restoring_samples(self._recipe):
            if text := self.inputs.check(changes, probes=not is_paused, own_step=steps_done):
                return Divergence(text)
            if self.inputs.check_samples() or self.samples.have_changed():
                return CHANGED_SAMPLES
        return None

    def _check_optimizer(self) -> Divergence | None:
        if text := self.schedule.check():
            return Divergence(text)
        if self.schedule.is_standard and not is_standard_schedule(self._recipe.schedulers):
            return _REPLACED_SCHEDULE
        return CHANGED_HOOKS if self.schedule.has_other_hooks() else None

    def check_hand_over(self, steps_done: int, saved: HandOverState | None) -> Divergence | None:
        """Compare everything just before the job's first step, also the state that it gets."""
        if saved is not None and (saved.step, saved.mark) != (steps_done, state_mark(self._recipe)):
            return Divergence(self.schedule.check() or "changed its weights or its optimizer")
        return self.check(steps_done, is_paused=False)


def state_mark(recipe: Recipe) -> object:
    """Return a value that changes with the state that a job would get."""
    averages = (
        one for _, average, _ in averages_of(recipe.optimized) for one in tensors_of(average)
    )
    moments = flatten_arguments(list(recipe.optimizer.state.values()))
    values = *(tensor for _, tensor in recipe.state_tensors()), *moments, *averages
    return list(map(digest_of, values)), hyperparameters_of(recipe.optimizer)
