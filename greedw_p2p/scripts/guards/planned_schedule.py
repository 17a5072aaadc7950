"""Predicts the members' optimizer settings, without running any code of the script.

A *standard* schedule (``is_standard_schedule``) is predicted by stepping a copy. Any other may have
side effects, so the script's process only observes it. The members then report the settings of
each step (``used_settings.py``).
"""

import copy
import warnings
from collections.abc import Iterable, Iterator
from typing import Any, Final

from greedw_p2p.compute.pytorch.tensors import Optimizer, torch
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.inputs.input_records import name_of
from greedw_p2p.scripts.objects.contents import is_a, parts_of
from greedw_p2p.scripts.recipes.optimization import (
    Optimization,
    PeriodicScheduler,
    Scheduler,
    step_schedulers,
)
from greedw_p2p.scripts.recipes.scheduler_state import (
    copy_owned,
    is_standard_function,
    methods_of,
    objects_of,
    owned_objects,
)
from greedw_p2p.scripts.recipes.scheduler_variables import SchedulerVariables
from greedw_p2p.scripts.recipes.used_settings import (
    Groups,
    are_close,
    have_settings,
    numeric_settings,
)
from greedw_p2p.scripts.script_code.origins import class_of


class PlannedSchedule:
    """Copies of an optimizer's settings and of its standard schedulers."""

    def __init__(self, optimization: Optimization) -> None:
        own = optimization.optimizer
        self._groups: Final = [
            copy.deepcopy(group | {"params": list[object]()}) for group in own.param_groups
        ]
        planned: Optimizer = torch.optim.SGD([torch.zeros(1)])
        planned.param_groups = self._groups
        planned.defaults = dict(own.defaults)
        copies: dict[int, Any] = dict(zip(map(id, own.param_groups), self._groups, strict=True))
        objects = (value for one, _ in optimization.schedulers for _, value in objects_of(one))
        copies |= {id(one): planned for one in objects if is_a(one, torch.optim.Optimizer)}
        self._schedulers: Final = [
            PeriodicScheduler(copy_owned(scheduler, copies), period)
            for scheduler, period in optimization.schedulers
        ]
        self._settings = numeric_settings(self._groups)

    def advance(self, steps_done: int) -> None:
        """Plan the step after this many."""
        if all(steps_done % period for _, period in self._schedulers):
            return
        # PyTorch warns of the idle optimizer. An error is left to the script's own scheduler.
        with warnings.catch_warnings(action="ignore"):
            attempt(step_schedulers, self._schedulers, steps_done)
        self._settings = numeric_settings(self._groups)

    def allows(self, groups: Groups) -> bool:
        """Return whether parameter groups have the planned numbers."""
        return len(groups) == len(self._groups) and have_settings(groups, self._settings)


class ObservedSchedule:
    """The limits of what a schedule can set, which show most changes before a job reports any."""

    def __init__(self, optimization: Optimization) -> None:
        self._optimization: Final = optimization
        groups = optimization.optimizer.param_groups
        schedulers = [scheduler for scheduler, _ in optimization.schedulers]
        self.variables: Final = SchedulerVariables(schedulers, groups)
        self._fixed = numeric_settings(groups)
        """The settings that the next step must have."""

        self.names: Final = list(self._fixed)
        named = {*self.variables.strings, *_strings_of(schedulers)}
        self._scheduled: Final = named.intersection(self.names)
        self._records_rates: Final = all(map(_has_standard_steps, schedulers))
        self._due: list[Scheduler] = []
        self.updates = 0
        """The number of steps after which a scheduler was due."""

    def obstacle(self) -> str:
        """Return a phrase for state that neither a job nor a restart gets, or else ""."""
        if streams := self.variables.streams:
            return f"reads or writes {name_of(streams[0].path)}"
        name = self.variables.replaced_object()
        return name and f"replaces {name}"

    def advance(self, steps_done: int) -> None:
        """Plan the step after this many. The script has not stepped its schedulers yet."""
        was_due = bool(self._due)
        self._due = [
            one for one, period in self._optimization.schedulers if not steps_done % period
        ]
        if self._due:
            self.updates += 1
            self._fixed = {k: one for k, one in self._fixed.items() if k not in self._scheduled}
        elif was_due:
            used = numeric_settings(self._optimization.optimizer.param_groups)
            self._fixed |= {k: one for k, one in used.items() if k in self._scheduled}

    def has_fixed_settings(self, groups: Groups) -> bool:
        """Compare the settings of the next step that no scheduler can have changed."""
        return have_settings(groups, self._fixed)

    def allows(self, groups: Groups) -> bool:
        """Return whether the schedulers alone may have given parameter groups their numbers."""
        if not self.has_fixed_settings(groups):
            return False
        if not (self._due and self._records_rates):
            return True
        # A framework may step several schedulers in any order.
        recorded = map(torch.optim.lr_scheduler.LRScheduler.get_last_lr, self._due)
        rates = [float(group["lr"]) for group in groups]
        return any(are_close(list(map(float, one)), rates) for one in recorded)


def _has_standard_steps(scheduler: Scheduler) -> bool:
    """Return whether only PyTorch's ``step`` methods run, which record the rates that they set."""
    steps = (
        parts_of(one).get("step", getattr(class_of(one), "step", None))
        for one in owned_objects(scheduler)
    )
    return all(step is None or is_standard_function(step) for step in steps)


def _strings_of(schedulers: Iterable[Scheduler]) -> Iterator[str]:
    """Yield the strings in the schedulers' attributes and methods, which may name settings."""
    values: list[Any] = []
    for one in (one for scheduler in schedulers for one in owned_objects(scheduler)):
        values += parts_of(one).values()
        values += (constant for method in methods_of(one) for constant in method.__code__.co_consts)
    for value in values:
        items: Any = value if class_of(value) in {tuple, list, dict} else [value]
        yield from (item for item in items if is_a(item, str))
