"""The first call of a script's loss in a process, in which layers may initialize themselves.

Lazy modules create their parameters in that call, bitsandbytes moves its scales, and other layers
take statistics from the batch. Such changes cannot always be undone, and may depend on the samples.
Each process therefore begins with the training's first batch, as ``python`` does, and keeps the
changes that a second call does not repeat. The batch must then give the same loss again.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any

from greedw_p2p.adapters.context.noise import is_repeated
from greedw_p2p.adapters.inputs.input_records import assign
from greedw_p2p.adapters.inputs.step_writes import ObservedCall, restore_tensor, step_names
from greedw_p2p.pytorch.devices import Device
from greedw_p2p.pytorch.tensors import Tensor, torch


@dataclass(frozen=True, slots=True)
class FirstCallSetting:
    """The objects of a step, and two seeded calls of its loss, which may have side effects."""

    roots: Mapping[str, object]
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
    has_lazy_parameters: bool = False
    has_written_statistics: bool = False
    """Whether it has written a tensor that later batches may write too, such as a maximum."""

    def run(self, setting: FirstCallSetting) -> None:
        """Make the call, and undo what each step changes."""
        self.is_done = True
        self.has_lazy_parameters = any(map(torch.nn.parameter.is_lazy, setting.optimized))
        names = step_names()
        with setting.preserving():
            first = ObservedCall(setting.roots, names, setting.optimized)
            with first.observing():
                loss, draws = setting.first_batch(), torch.get_rng_state()
            if not (first.variables or first.tensors):
                return
            variables = [(one.input.value, one.key, one.value()) for one in first.variables]
            tensors = [(one.value, one.value.detach().cpu().clone()) for one in first.in_place]
            second = ObservedCall(setting.roots, names, setting.optimized)
            with second.observing(), suppress(Exception):  # later checks report the error
                setting.other_samples()
            second.undo()
            first.undo()
        repeated: set[Any] = {(id(one.input.value), one.key) for one in second.variables}
        repeated |= {(id(one.holder), one.path[-1]) for one in second.tensors}
        repeated |= {id(one.value) for one in second.in_place}
        variables = [one for one in variables if (id(one[0]), one[1]) not in repeated]
        tensors = [one for one in tensors if id(one[0]) not in repeated]
        for variable in variables:
            assign(*variable)
        for tensor, values in tensors:
            restore_tensor(tensor, values)
        if not (first.variables or tensors):
            return

        def repeat() -> float:
            call = ObservedCall(setting.roots, names, setting.optimized)
            try:
                with setting.preserving(), call.observing():
                    return setting.first_batch()
            finally:
                call.undo()

        is_same = is_repeated(setting.device, repeat, loss)
        # An initialization that draws random numbers gives the later layers other ones.
        has_drawn = self.has_lazy_parameters or not torch.equal(draws, torch.get_rng_state())
        if is_same or (variables and has_drawn):
            kept = {(id(holder), key) for holder, key, _ in variables}
            self.has_written_statistics = any(
                tensor.is_floating_point() for tensor, _ in tensors
            ) or any((id(one.holder), one.path[-1]) in kept for one in first.tensors)
        else:
            first.undo()
            self.is_repeatable = is_repeated(setting.device, repeat, loss)
