"""The first call of a script's loss in a process, in which layers may initialize themselves.

Lazy modules create their parameters in that call, bitsandbytes moves its scales, and other layers
take statistics from the batch. Such changes cannot always be undone, and may depend on the samples.
Each process therefore begins with the training's first batch, as ``python`` does, and keeps the
changes that a second call does not repeat. The batch must then give the same loss again. In a
script that begins with its own steps, the first call is the real one (``first_step_record.py``).
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from greedw_p2p.compute.pytorch.devices import Device
from greedw_p2p.compute.pytorch.tensors import Tensor, host_copy, is_lazy, torch
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.checks.noise import is_repeated
from greedw_p2p.scripts.inputs.input_records import InputChange, assign
from greedw_p2p.scripts.inputs.input_search import InputSearch
from greedw_p2p.scripts.inputs.step_writes import ObservedCall
from greedw_p2p.scripts.objects.side_effects import restore_tensor


@dataclass(frozen=True, slots=True)
class FirstCallSetting:
    """The objects of a step, and two seeded calls of its loss, which may have side effects."""

    search: InputSearch
    optimized: Sequence[Tensor]
    device: Device
    first_batch: Callable[[], float]
    other_samples: Callable[[], object]
    preserving: Callable[[], AbstractContextManager[None]]
    """Restores the objects that the search of the inputs omits, such as metrics."""


@dataclass(slots=True)
class FirstCall:
    """What the first call has shown."""

    is_done: bool = False
    is_repeatable: bool = True
    has_written_statistics: bool = False
    """Whether it has written a tensor that later batches may write too, such as a maximum."""

    def run(self, setting: FirstCallSetting) -> None:
        """Make the call, and undo what each step changes."""
        self.is_done = True
        has_lazy = any(map(is_lazy, setting.optimized))
        with setting.preserving():
            first = ObservedCall(setting.search, setting.optimized)
            with first.observing():
                loss, draws = setting.first_batch(), torch.get_rng_state()
            kept = _Initialization(first, setting)
        kept.apply()
        if not (first.variables or kept.tensors):
            return

        def repeat() -> float:
            call = ObservedCall(setting.search, setting.optimized)
            try:
                with setting.preserving(), call.observing():
                    return setting.first_batch()
            finally:
                call.undo()

        is_same = is_repeated(setting.device, repeat, loss)
        # An initialization that draws random numbers gives the later layers other ones.
        has_drawn = has_lazy or not torch.equal(draws, torch.get_rng_state())
        if is_same or (kept.variables and has_drawn):
            self.has_written_statistics = kept.has_statistics
        else:
            first.undo()
            self.is_repeatable = is_repeated(setting.device, repeat, loss)

    def complete(self, first: ObservedCall, setting: FirstCallSetting) -> list[InputChange]:
        """Undo what each step changes, in the state after the script's own first call.

        Return the variables that stay. Only the workers test whether the loss repeats.
        """
        with setting.preserving():
            kept = _Initialization(first, setting)
        first.undo()
        kept.apply()
        self.has_written_statistics = kept.has_statistics
        return [change for change, _ in kept.variables]


class _Initialization:
    """The writes of a first call that a second call does not repeat."""

    def __init__(self, first: ObservedCall, setting: FirstCallSetting) -> None:
        """Make the second call if the first has written anything, and undo both."""
        self._first = first
        variables = [(one, one.value()) for one in first.variables]
        tensors = [(one, host_copy(one.value)) for one in first.in_place]
        repeated: set[Any] = set()
        if first.variables or first.tensors:
            second = ObservedCall(setting.search, setting.optimized)
            with second.observing():
                attempt(setting.other_samples)  # ``StepWrites`` repeats it, and raises its error
            second.undo()
            first.undo()
            repeated |= {one.identity for one in second.variables}
            repeated |= {(id(one.holder), one.path[-1]) for one in second.tensors}
            repeated |= {id(one.value) for one in second.in_place}
        self.variables = [(one, value) for one, value in variables if one.identity not in repeated]
        self.tensors = [(one, values) for one, values in tensors if id(one.value) not in repeated]

    @property
    def has_statistics(self) -> bool:
        """Whether a tensor has got values of the batch. A cast to another dtype does not count."""
        kept, backups = {one.identity for one, _ in self.variables}, self._first.backups
        return any(
            values.is_floating_point() and backups.get(one, values).dtype == values.dtype
            for one, values in self.tensors
        ) or any((id(one.holder), one.path[-1]) in kept for one in self._first.tensors)

    def apply(self) -> None:
        """Make these writes again."""
        for change, value in self.variables:
            assign(change.input.value, change.key, value)
        for found, values in self.tensors:
            restore_tensor(found.value, values)
