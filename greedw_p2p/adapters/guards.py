"""Checks in the user's process that a script does nothing that the members do not repeat.

Callbacks and the body of a loop run only in the user's process. If they change the training, or use
weights that this process does not have, the script ends with an error instead of a wrong result.
"""

import copy
import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from greedw_p2p.adapters.recipe import (
    Optimizer,
    PeriodicScheduler,
    Recipe,
    Scheduler,
    step_schedulers,
)
from greedw_p2p.adapters.recipe_summary import (
    are_close,
    hyperparameters_in,
    hyperparameters_of,
    is_same_loss,
)
from greedw_p2p.program_errors import ProgramError
from greedw_p2p.programs.type_guards import attributes_of, is_list_or_tuple
from greedw_p2p.pytorch.tensors import flatten_arguments, torch

_METADATA: Final = frozenset({
    "__hash__", "__len__", "device", "dim", "dtype", "element_size", "get_device", "grad",
    "grad_fn", "is_complex", "is_cpu", "is_cuda", "is_floating_point", "is_leaf", "is_meta",
    "is_sparse", "layout", "ndim", "nelement", "numel", "requires_grad", "requires_grad_", "shape",
    "size",
})  # fmt: skip
"""The attributes and methods of a parameter that neither read nor write its values."""

_LOSS_TOLERANCE: Final = 1e-4


class OutdatedParameters:
    """Makes every use of the trained parameters' values an error while they are locked."""

    def __init__(self, recipe: Recipe, current_step: Callable[[], int]) -> None:
        self._recipe, self._current_step = recipe, current_step
        self._classes: Final[list[type]] = [type(parameter) for parameter in recipe.trained]

        def intercept(_kind: type, *call: Any) -> object:  # noqa: ANN401
            return self._intercept(*call)

        members: dict[str, object] = {"__torch_function__": classmethod(intercept)}
        self._locked_classes: Final = {
            kind: type(kind.__name__, (kind,), members) for kind in set(self._classes)
        }
        self._is_locked = False

    def lock(self) -> None:
        """Forbid access to the values."""
        if not self._is_locked:
            for parameter, kind in zip(self._recipe.trained, self._classes, strict=True):
                parameter.__class__ = self._locked_classes[kind]
        self._is_locked = True

    def unlock(self) -> None:
        """Allow access to the values."""
        if self._is_locked:
            for parameter, kind in zip(self._recipe.trained, self._classes, strict=True):
                parameter.__class__ = kind
        self._is_locked = False

    def _intercept(
        self,
        function: Any,  # noqa: ANN401
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        is_property = function.__name__ in {"__get__", "__set__"}
        if (function.__self__ if is_property else function).__name__ in _METADATA:
            return torch.nn.Parameter.__torch_function__(function, types, args, kwargs or {})
        used = set(map(id, flatten_arguments((args, kwargs))))
        name = next(n for n, p in self._recipe.module.named_parameters() if id(p) in used)
        step = self._current_step()
        raise ProgramError(
            f"the script uses {name} after step {step:,}, but the job has not kept the weights of "
            "that step",
            hint=f"name the interval at which it needs them: greedw run --keep-every {step}. An "
            "average of the weights that is updated in every step belongs in the optimizer",
        )


class ScheduleGuard:
    """Compares the script's optimizer settings with those that its schedulers alone would give."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self._planned: Optimizer = torch.optim.SGD([torch.zeros(1)])
        self._planned.param_groups = [
            copy.deepcopy(group | {"params": list[object]()})
            for group in recipe.optimizer.param_groups
        ]
        self._planned.defaults = recipe.optimizer.defaults
        self._schedulers: Final = [
            PeriodicScheduler(_copy_scheduler(scheduler, self._planned), period)
            for scheduler, period in recipe.schedulers
        ]
        self._trainable = self._trainable_flags()

    def check_step(self, step: int) -> None:
        """Check the settings with which the script has taken a step, and plan the next one.

        Raises:
            ProgramError: the script has changed the settings, or frozen or unfrozen a parameter.
        """
        optimizer = self._recipe.optimizer
        if not are_close(hyperparameters_of(optimizer), hyperparameters_of(self._planned)):
            raise ProgramError(
                f"in step {step:,} the script has set the learning rate or another optimizer "
                "setting itself, which the members do not repeat",
                hint="express the change as a scheduler, such as LambdaLR",
            )
        if self._trainable_flags() != self._trainable:
            raise ProgramError(
                f"in step {step:,} the script has frozen or unfrozen a parameter, which the "
                "members do not repeat",
                hint="run each phase of the training as its own job",
            )
        with warnings.catch_warnings(action="ignore"):  # this optimizer never takes a step
            step_schedulers(self._schedulers, step)

    def check_job(self, step: int, groups: Sequence[dict[str, Any]]) -> None:
        """Raise ProgramError unless the job's settings after a step are the planned ones."""
        if not are_close(hyperparameters_in(groups), hyperparameters_of(self._planned)):
            raise ProgramError(
                f"after step {step:,} the members have another learning rate than the script",
                hint="a scheduler must depend only on the number of its own steps",
            )

    def _trainable_flags(self) -> list[bool]:
        return [parameter.requires_grad for parameter in self._recipe.optimized]


def _copy_scheduler(scheduler: Scheduler, optimizer: Optimizer) -> Scheduler:
    """Copy a scheduler for another optimizer. A deep copy could include the whole model."""
    result = copy.copy(scheduler)
    result.optimizer = optimizer
    for name, value in attributes_of(scheduler).items():
        parts: list[Any] = list(value) if is_list_or_tuple(value) else []
        if parts and all(isinstance(part, torch.optim.lr_scheduler.LRScheduler) for part in parts):
            setattr(result, name, [_copy_scheduler(part, optimizer) for part in parts])
    return result


class LossGuard:
    """Detects any change to the loss, the data or the weights between two kept steps.

    The weights in this process stay constant from one kept step to the next. ``Recipe.probe`` must
    therefore return the same loss at both ends of that interval. Both probes use the position of
    the interval's first step, because a loss may have terms that apply only in some epochs.
    """

    def __init__(self, recipe: Recipe, step: int) -> None:
        self._recipe, self._step = recipe, min(step, recipe.settings.steps - 1)
        self._recorded = self._probe_or_nan()

    def _probe_or_nan(self) -> float:
        # If the next step fails too, the job reports that after the script has saved this one.
        with suppress(Exception):
            return self._recipe.probe(self._step)
        return math.nan

    def check(self, first: int, last: int) -> None:
        """Raise ProgramError if the loss has changed between two steps."""
        has_failed = math.isnan(self._recorded)
        loss = self._probe_or_nan() if has_failed else self._recipe.probe(self._step)
        if not is_same_loss(loss, self._recorded, _LOSS_TOLERANCE):
            raise ProgramError(
                f"between the steps {first:,} and {last:,} the script has changed the weights, the "
                "data or a variable of its loss, which the members do not repeat",
                hint="compute such a value inside the loss, from the trainer's step or epoch, or "
                "from a buffer of the model that counts the steps",
            )
