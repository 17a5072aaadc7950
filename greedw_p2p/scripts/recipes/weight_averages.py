"""Instances of ``AveragedModel`` that a script updates between its kept steps.

Members update their own copies by a rule, and the user's process compares the script's calls with
that rule. A member applies the update for a step just before the next optimizer step. A kept state
therefore lacks its own step's update, which the script makes itself.
"""

from __future__ import annotations

import copy
import inspect
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from greedw_p2p.compute import patches

if TYPE_CHECKING:  # this module is imported during the import of PyTorch
    from torch import Tensor
    from torch.nn import Module
    from torch.optim.swa_utils import AveragedModel


_CREATED: Final[list[tuple[Callable[[], Any], Callable[[], Any]]]] = []
"""Weak references to each average of this process and to its model, in the order of creation."""

INTERCEPTORS: Final[dict[int, Callable[[Module], bool]]] = {}
"""By the id of an average, a function that returns whether an update from a model is deferred."""


class AverageRule(NamedTuple):
    """The steps after which the average with this number of creation is updated.

    They are those with the remainder ``phase``. With a ``period`` of 0, the framework decides.
    """

    number: int
    period: int = 1
    phase: int = 0


def track_averages(_session: object, module: Any) -> None:  # noqa: ANN401
    """Record the averages that are created from now on. ``module`` is ``swa_utils``."""
    kind = module.AveragedModel
    initialize, update = kind.__init__, kind.update_parameters
    if hasattr(update, "__wrapped__"):
        return

    @wraps(initialize)
    def initialize_and_record(
        average: AveragedModel, model: Module, *args: object, **kwargs: object
    ) -> None:
        initialize(average, model, *args, **kwargs)
        if type(average).update_parameters is update_or_defer:
            _CREATED.append((weakref.ref(average), weakref.ref(model)))

    @wraps(update)
    def update_or_defer(average: AveragedModel, model: Module) -> None:
        if (intercept := INTERCEPTORS.get(id(average))) is None or not intercept(model):
            update(average, model)

    patches.replace(kind, "__init__", initialize_and_record)
    patches.replace(kind, "update_parameters", update_or_defer)


def update_now(average: AveragedModel, model: Module) -> None:
    """Update an average without asking its interceptor."""
    inspect.unwrap(type(average).update_parameters)(average, model)


def averages_of(parameters: Sequence[Tensor]) -> Iterator[tuple[int, AveragedModel, Module]]:
    """Yield the number, the average and the model of each average of some of these parameters."""
    known = set(map(id, parameters))
    for number, references in enumerate(_CREATED):
        average, model = (reference() for reference in references)
        if average is not None and model is not None and known & set(map(id, model.parameters())):
            yield number, average, model


class AverageUpdates:
    """A member's copy of one average, as a part of ``optimizer()``."""

    def __init__(
        self, average: AveragedModel, model: Module, is_due: Callable[[int], bool], first_step: int
    ) -> None:
        # The job checks that the script's own objects stay unchanged.
        self._average, self._model, self._is_due = copy.deepcopy(average), model, is_due
        self._steps_done = first_step
        self._buffers: list[Tensor] | None = None
        """The model's buffers after the step whose update is pending, if there is one."""

    def step(self) -> None:
        """Note the end of an optimizer step."""
        self._steps_done += 1
        if self._is_due(self._steps_done):
            self._buffers = [buffer.detach().clone() for buffer in self._model.buffers()]

    def apply_pending(self) -> None:
        """Make the update for the previous step, whose weights the model still has."""
        if (buffers := self._buffers) is not None:
            source: Any = SimpleNamespace(
                parameters=self._model.parameters, buffers=buffers.__iter__
            )
            self._average.update_parameters(source)
        self._buffers = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copying its tensors."""
        tensors = [tensor.detach() for tensor in tensors_of(self._average)]
        return {"steps_done": self._steps_done, "tensors": tensors, "buffers": self._buffers}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of ``state_dict``."""
        self._steps_done, self._buffers = state["steps_done"], state["buffers"]
        load_average(self._average, state["tensors"])


def tensors_of(average: AveragedModel) -> list[Tensor]:
    """Return an average's parameters and buffers."""
    return [*average.parameters(), *average.buffers()]


def load_average(average: AveragedModel, tensors: Sequence[Tensor]) -> None:
    """Load the values of ``tensors_of``."""
    for target, values in zip(tensors_of(average), tensors, strict=True):
        target.detach().copy_(values)
