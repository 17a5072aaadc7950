"""Records the calls of a training loop during a few steps, which show its remedy.

A profile function sees them however the script has imported its functions, and replaces nothing.
"""

import sys
from contextlib import ExitStack
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

from greedw_p2p.compute.programs.profiling import paused_collection
from greedw_p2p.compute.programs.type_guards import attributes_of, is_list_or_tuple
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.checks.failed_checks import attempt
from greedw_p2p.scripts.script_code.origins import (
    call_stack,
    live_objects,
    module_name,
    package_name,
)

OBSERVED_STEPS: Final = 2
"""One step is not enough, because it may end an epoch."""

_PAUSED_EVENTS_MAX: Final = 5_000_000
"""The garbage collector resumes after this many events, because no further step may follow."""

_RANK_LIBRARIES: Final = {
    "accelerate.accelerator": "Accelerate",
    "accelerate.optimizer": "Accelerate",
    "lightning.fabric.wrappers": "Fabric",
    "lightning_fabric.wrappers": "Fabric",
}
_CALLS: Final = frozenset(
    {"__exit__", "__next__", "backward", "clip_grad_norm_", "clip_grad_value_", "step"}
)
_INNER_PACKAGES: Final = frozenset({"torch", *GREEDW_MODULES, *sys.stdlib_module_names})


@dataclass(slots=True)
class ObservedStep:
    """The calls from one update to the next."""

    backward_passes: int = 0
    batches: list[list[object]] = field(default_factory=list[list[object]])
    """For each backward pass on new samples, the iterators of the loaders that yielded them."""

    scaler_steps: int = 0
    """A ``GradScaler`` skips the update after an overflow, so there may be several."""

    schedulers: set[int] = field(default_factory=set[int])
    """The ids of the schedulers that have advanced by one step."""

    changes_rate: bool = False


class LoopObserver:
    """Observes the calling thread from one of its updates until ``stop``."""

    def __init__(self, optimizer: Any) -> None:  # noqa: ANN401
        """``optimizer`` is None if the script updates its parameters without ``torch.optim``."""
        self.optimizer: Final = optimizer
        self.steps: Final[list[ObservedStep]] = []
        self.clip_norm = 0.0
        self.has_other_clipping = False
        self.autocast_device = ""
        stack = list(call_stack())
        modules = list(map(module_name, stack))
        self.uses_greedw: Final = "greedw" in modules
        self.is_spawned: Final = "multiprocessing.process" in modules
        self.is_spawned_by_torch: Final = "torch.multiprocessing.spawn" in modules
        self.rank_library = next(filter(None, map(_RANK_LIBRARIES.get, modules)), "")
        self.frames = [one for one in stack if package_name(one) not in _INNER_PACKAGES]
        """The frames that have outlasted all steps. The first one has the loop."""

        self._current = ObservedStep()
        self._iterators: dict[int, object] = {}
        self._rates = learning_rates(optimizer)
        self._profiler = sys.getprofile()
        self._events = 0
        self._is_stopped = False
        self._pause: Final = ExitStack()
        self._pause.enter_context(paused_collection())
        sys.setprofile(self._on_event)

    def end_step(self) -> None:
        """Record a further update."""
        rates = learning_rates(self.optimizer)
        self._current.changes_rate = rates != self._rates
        self._rates = rates
        self.steps.append(self._current)
        self._current = ObservedStep()
        stack = list(call_stack())
        self.frames = [frame for frame in self.frames if frame in stack] or self.frames

    def stop(self) -> None:
        """Stop observing."""
        self._is_stopped = True
        if sys.getprofile() == self._on_event:
            sys.setprofile(self._profiler if callable(self._profiler) else None)
        self._pause.close()

    def _on_event(self, frame: FrameType, event: str, _argument: object) -> None:
        if self._is_stopped:  # another thread cannot remove this thread's profile function
            self.stop()
            return
        self._events += 1
        if self._events == _PAUSED_EVENTS_MAX:
            self._pause.close()
        if event == "call" and frame.f_code.co_name in _CALLS:
            # An exception would reach the script, and a missed call only affects the remedy.
            attempt(self._record, module_name(frame), frame.f_code.co_name, frame)

    def _record(self, module: str, function: str, frame: FrameType) -> None:
        import torch  # noqa: PLC0415 - the script has imported it

        arguments = frame.f_locals
        owner: Any = arguments.get("self")
        self.rank_library = self.rank_library or _RANK_LIBRARIES.get(module, "")
        match module, function:
            case "torch.utils.data.dataloader", "__next__" if torch.is_grad_enabled():
                self._iterators[id(owner)] = owner
            case "torch.autograd", "backward" if torch.is_grad_enabled():  # not a checkpoint's
                self._current.backward_passes += 1
                if self._iterators:
                    self._current.batches.append(list(self._iterators.values()))
                self._iterators.clear()
            case "torch.nn.utils.clip_grad", _:
                self.has_other_clipping = float(arguments.get("norm_type", 0)) != 2
                self.clip_norm = 0.0 if self.has_other_clipping else float(arguments["max_norm"])
            case "torch.amp.grad_scaler", "step" if owner.is_enabled():
                self._current.scaler_steps += 1
            case _, "step" if isinstance(owner, torch.optim.lr_scheduler.LRScheduler):
                if arguments.get("epoch") is None:
                    self._current.schedulers.add(id(owner))
            case "torch.amp.autocast_mode", "__exit__" if torch.is_grad_enabled():
                if torch.is_autocast_enabled(owner.device):
                    self.autocast_device = owner.device
            case _:
                pass


def schedulers_of(optimizer: object) -> list[Any]:
    """Return an optimizer's PyTorch schedulers, except the parts of a composite one."""
    import torch  # noqa: PLC0415 - the script has imported it

    schedulers = live_objects(torch.optim.lr_scheduler.LRScheduler)
    own = [one for one in schedulers if attributes_of(one).get("optimizer") is optimizer]
    values = [value for one in own for value in attributes_of(one).values()]
    parts = [part for value in values if is_list_or_tuple(value) for part in value]
    nested = set(map(id, (*values, *parts)))
    return [one for one in own if id(one) not in nested]


def learning_rates(optimizer: Any) -> list[float]:  # noqa: ANN401
    """Return the learning rates, except tensors, whose values would need a wait for the device."""
    rates = (group.get("lr") for group in getattr(optimizer, "param_groups", ()))
    return [rate for rate in rates if isinstance(rate, int | float)]
