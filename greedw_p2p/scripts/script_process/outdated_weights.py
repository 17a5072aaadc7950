"""The weights in the process of a following script, and the steps that they lack."""

import time
from collections.abc import Container, Generator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.pytorch.state.paged_state import clear_moments, retained_moments
from greedw_p2p.compute.pytorch.state.program_optimizer import load_optimizer
from greedw_p2p.compute.pytorch.tensors import Tensor, host_copy, torch
from greedw_p2p.scripts.objects.contents import MISSING, are_equal
from greedw_p2p.scripts.objects.side_effects import same_groups
from greedw_p2p.scripts.recipes.own_steps import StepBatches, compute_finite_gradient
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.scheduler_state import SchedulerCounters
from greedw_p2p.scripts.recipes.used_settings import (
    Groups,
    have_settings,
    numeric_settings,
)
from greedw_p2p.scripts.recipes.weight_averages import load_average, tensors_of, update_now
from greedw_p2p.scripts.restart.start_state import place_moments
from greedw_p2p.scripts.script_process.kept_states import KeptState

_ASSIGNED_SETTINGS: Final = frozenset({"lr", "momentum", "betas", "weight_decay", "eps"})
"""Scripts assign these, with Lightning even during ``step``. An optimizer such as Prodigy keeps its
own state in other entries of its groups."""


class Rollback(NamedTuple):
    """A loaded state in host memory, with the optimizer's settings in the steps since then."""

    step: int
    tensors: list[Tensor]
    moments: dict[Tensor, Any]
    groups: list[list[dict[str, Any]]]
    updates: list[tuple[int, int]]


class OutdatedWeights:
    """Loads a job's states into the script's objects, and computes the steps after them."""

    def __init__(self, recipe: Recipe, step: int) -> None:
        self._recipe: Final = recipe
        self.step = self.loaded_step = step
        self.loaded_s = time.monotonic()
        self._groups: list[list[dict[str, Any]]] = []
        """The optimizer's settings in each step since the loaded one."""

        self._counters: dict[int, SchedulerCounters] = {}
        """The schedulers after each number of steps. A rollback needs those of one more state."""

        self._before_step: list[dict[str, Any]] = []
        self._script_groups: list[dict[str, Any]] = []
        """The script's own dicts, which ``catch_up`` takes out of the optimizer."""

        self._own_settings: Final = set(numeric_settings(recipe.optimizer.param_groups))
        """A kept state must not replace these, because its schedulers are one step ahead."""

        self.averages: Final = {n: (one, model) for n, one, model in recipe.weight_averages()}
        self.rules = {rule.number: rule for rule in recipe.average_rules}
        """The rules that the script's calls have matched so far."""

        self.updates: list[tuple[int, int]] = []
        """The step and the average of each update since the loaded step, except those at it."""

    def begin_step(self) -> None:
        """Record the groups of an optimizer that may change them even without gradients."""
        self._before_step = list(map(_copy_group, self._recipe.optimizer.param_groups))

    def count_step(self) -> None:
        """Record an optimizer step that the script has taken without gradients."""
        self._counters[self.step] = SchedulerCounters(self._recipe.schedulers)
        self.step += 1
        self._script_groups = list(self._recipe.optimizer.param_groups)
        groups = list(map(_copy_group, self._script_groups))
        for index, (before, after) in enumerate(zip(self._before_step, groups, strict=False)):
            groups[index] = before | {k: one for k, one in after.items() if k in _ASSIGNED_SETTINGS}
        self._before_step = []
        self._groups.append(groups)

    def has_used_settings(self, step: int, groups: Sequence[dict[str, Any]]) -> bool:
        """Return whether the script has taken one of these steps with the groups' numbers."""
        used = self._groups[step - self.loaded_step - 1]
        return have_settings(used, numeric_settings(groups))

    @contextmanager
    def loading(self) -> Generator[Rollback]:
        """Undo a load that fails, because ``catch_up`` must not start from parts of two states."""
        before = self.save_rollback()
        groups = self._recipe.optimizer.param_groups
        averages = {n: self.averages[n][0] for n in self._followed_averages()}
        copies = {n: list(map(host_copy, tensors_of(one))) for n, one in averages.items()}
        try:
            yield before
        except BaseException:
            self._recipe.optimizer.param_groups = groups
            self.roll_back(before)
            for number, average in averages.items():
                load_average(average, copies[number])
            raise

    def _followed_averages(self) -> set[int]:
        return {*self.rules, *(number for _, number in self.updates)}

    def load(
        self, state: KeptState, *, skipped: Container[int] = (), is_restart: bool = False
    ) -> list[Tensor]:
        """Load the state of the current step, except the ids in ``skipped``. Return its tensors."""
        loaded = state.load_tensors(skipped)
        clear_moments(self._recipe.optimizer)
        groups = [
            {
                name: one
                for name, one in group.items()
                if is_restart or name not in self._own_settings
            }
            for group in state.optimizer["param_groups"]
        ]
        with same_groups(self._recipe.optimizer):
            load_optimizer(
                self._recipe.optimizer, state.optimizer | {"param_groups": groups}, keeps_rates=True
            )
        for rule, stored in zip(self._recipe.average_rules, state.averages, strict=True):
            average, model = self.averages[rule.number]
            if rule.number in self._followed_averages():
                load_average(average, stored["tensors"])
                loaded += tensors_of(average)
                if is_restart and stored["buffers"] is not None:
                    update_now(average, model)
        self._counters = {n: one for n, one in self._counters.items() if n >= self.loaded_step}
        self.loaded_step, self.loaded_s = self.step, time.monotonic()
        self._groups, self.updates = [], []
        return loaded

    def save_rollback(self) -> Rollback:
        """Copy the loaded state to the host."""
        tensors = [host_copy(one) for _, one in self._recipe.state_tensors()]
        moments = retained_moments(self._recipe.optimizer)
        return Rollback(self.loaded_step, tensors, moments, self._groups, self.updates)

    def roll_back(self, saved: Rollback) -> None:
        """Return to a saved state."""
        self.loaded_step, tensors, moments, self._groups, self.updates = saved
        for (_, target), values in zip(self._recipe.state_tensors(), tensors, strict=True):
            target.detach().copy_(values)
        clear_moments(self._recipe.optimizer)
        self._recipe.optimizer.state.update(moments)
        place_moments(self._recipe.optimizer)

    def load_checkpoint(self, state: KeptState, step: int, skipped: Container[int]) -> None:
        """Load the state of one of the lacking steps. The caller restores the parameter groups."""
        optimizer = self._recipe.optimizer
        # The script may have added a group since.
        optimizer.param_groups = list(map(_copy_group, self._groups[-1]))
        with self.loading() as before:
            self.load(state, skipped=skipped)
            place_moments(optimizer)
            self.loaded_step = step
            self._groups = before.groups[step - before.step :]
            self.updates = before.updates
            self._update_averages(step)

    def _update_averages(self, step: int) -> None:
        for average, model in (self.averages[n] for s, n in self.updates if s == step):
            update_now(average, model)

    def compute_steps(self) -> None:
        """Compute the lacking steps. The caller restores the parameter groups."""
        recipe, optimizer = self._recipe, self._recipe.optimizer
        batches = StepBatches(recipe, recipe.orders.batches)
        writes = _GroupWrites()
        for step, recorded in enumerate(self._groups, self.loaded_step):
            optimizer.param_groups = list(map(_copy_group, recorded))
            writes.apply(optimizer.param_groups)
            recipe.zero_grad()
            torch.clear_autocast_cache()  # an outer autocast context would keep the old weights
            with self._counters[step].restored():
                compute_finite_gradient(recipe, step, batches.of(step))
            optimizer.step()
            writes = _GroupWrites(recorded, optimizer.param_groups)
            self._update_averages(step + 1)
        writes.apply(self._script_groups)


class _GroupWrites(NamedTuple):
    """An optimizer's writes to its groups, which the script's steps without gradients lack."""

    recorded: Groups = ()
    computed: Groups = ()

    def apply(self, later: Groups) -> None:
        """Update the groups of the following step, except for the script's own assignments."""
        for recorded, computed, group in zip(self.recorded, self.computed, later, strict=False):
            for name, value in computed.items():
                old = recorded.get(name, MISSING)
                is_assigned = name in _ASSIGNED_SETTINGS and not are_equal(
                    old, group.get(name, old)
                )
                if not (is_assigned or are_equal(old, value)):
                    group[name] = value


def _copy_group(group: dict[str, Any]) -> dict[str, Any]:
    return {name: one.clone() if torch.is_tensor(one) else one for name, one in group.items()}
