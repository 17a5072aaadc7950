"""Checks that a script's optimizer settings are those that the members would use."""

from collections.abc import Callable, Mapping
from operator import attrgetter, is_
from typing import Any, Final, Protocol

from greedw_p2p.compute.pytorch.tensors import private_torch
from greedw_p2p.scripts.guards.planned_schedule import ObservedSchedule, PlannedSchedule
from greedw_p2p.scripts.objects.contents import SCALARS, is_a
from greedw_p2p.scripts.recipes.optimization import Optimization
from greedw_p2p.scripts.recipes.parameter_gradients import gradient_hooks
from greedw_p2p.scripts.recipes.scheduler_state import is_standard_schedule
from greedw_p2p.scripts.recipes.used_settings import differing_setting, fingerprints_of

SCHEDULE_REMEDY: Final = (
    "To train on the cluster, compute the rate only from the step's number and the scheduler's "
    "own numbers"
)

SET_RATE: Final = "set the learning rate or another optimizer setting"

_FIRST_UPDATES: Final = 2
"""A schedule that differs from the members' after so few updates would do so in any further job."""


class StoredSchedule(Protocol):
    """The schedule in a job's state."""

    @property
    def optimizer(self) -> dict[str, Any]:
        """The optimizer's state, with the settings of the following step."""
        ...

    @property
    def used_settings(self) -> Mapping[str, float]:
        """The fingerprints of the state's last step, if the members report them."""
        ...


class ScheduleGuard:
    """Compares the script's optimizer settings with those that its schedulers alone would give."""

    def __init__(self, optimization: Optimization) -> None:
        self._optimization = optimization
        self.is_standard: Final = is_standard_schedule(optimization.schedulers)
        self._observed: Final = None if self.is_standard else ObservedSchedule(optimization)
        self._planned: Final[ObservedSchedule | PlannedSchedule] = (
            self._observed or PlannedSchedule(optimization)
        )
        self._names: Final = [set[str](group) for group in optimization.optimizer.param_groups]
        self._used: Mapping[str, float] = {}
        self._optimized: Final = optimization.optimized
        self._parameters: Final = list(
            dict.fromkeys((*optimization.model.parameters(), *self._optimized))
        )
        self.trainable: Final = [(one, one.requires_grad) for one in self._parameters]
        self._flags: Final = [flag for _, flag in self.trainable]
        self._hooks: Final = gradient_hooks(optimization.optimized)
        self._others = self._other_settings()
        self._has_skipped = False

    @property
    def obstacle(self) -> str:
        """Why no job can repeat the schedule; empty unless that is known."""
        text = "" if self._observed is None else self._observed.obstacle()
        return text and f"its learning rate schedule {text}. {SCHEDULE_REMEDY}"

    @property
    def has_agreed(self) -> bool:
        """Whether a difference from the members' settings would follow a period without any."""
        return self._observed is None or self._observed.updates > _FIRST_UPDATES

    def end_own_step(self, steps_done: int, *, is_skipped: bool = False) -> None:
        """Note the end of a step. After a skipped one, a framework may not step its schedulers."""
        self._has_skipped |= is_skipped
        self.accept_other_settings()
        self.advance(steps_done)

    def check(self) -> str:
        """Check the settings for the current step."""
        with private_torch._C.DisableTorchFunction():  # noqa: SLF001 - the parameters may be watched
            is_refrozen = list(map(attrgetter("requires_grad"), self._parameters)) != self._flags
        if is_refrozen:
            return "frozen or unfrozen a parameter"
        optimized = self._optimization.optimized
        if len(optimized) != len(self._optimized) or not all(map(is_, optimized, self._optimized)):
            return "changed the optimizer's parameters"
        if self._observed is not None and (name := self._observed.variables.changed_variable()):
            return f"changed {name} in its learning rate schedule"
        if not (
            self._has_skipped or self._planned.allows(self._optimization.optimizer.param_groups)
        ):
            return SET_RATE
        if self._other_settings() != self._others:
            return "added, removed or changed an optimizer setting"
        return ""

    def accept_other_settings(self) -> None:
        """Accept the settings that the optimizer's step or a loaded state has added."""
        self._others = self._other_settings()

    def _other_settings(self) -> list[dict[str, object]]:
        """Return the names of all settings, with the values that the plan does not cover."""
        pairs = zip(self._optimization.optimizer.param_groups, self._names, strict=False)
        return [
            {
                name: one
                if is_a(one, str) or (name not in planned and is_a(one, SCALARS))
                else None
                for name, one in group.items()
            }
            for group, planned in pairs
        ]

    def has_other_hooks(self) -> bool:
        """Return whether the script has added or removed a hook on a parameter's gradient."""
        return list(map(id, gradient_hooks(self._optimization.optimized))) != list(
            map(id, self._hooks)
        )

    def compare_step(self, step: int, values_of: Callable[[int], Mapping[str, float]]) -> str:
        """Return a setting of the step just taken that has differed on the members, or else ""."""
        if self._observed is None:
            return ""
        self._used = fingerprints_of(self._optimization.optimizer.param_groups, step - 1)
        return differing_setting(self._observed.names, self._used, values_of(step))

    def agrees_with(self, state: StoredSchedule) -> bool:
        """Check the state after the newest step. With local SGD, only the states are compared."""
        groups = state.optimizer["param_groups"]
        if self._observed is None:
            return self._planned.allows(groups)
        if not self._observed.has_fixed_settings(groups):  # the optimizer has written to one
            return False
        return not differing_setting(self._observed.names, self._used, state.used_settings)

    def advance(self, steps_done: int) -> None:
        """Plan the step after this many."""
        self._planned.advance(steps_done)
