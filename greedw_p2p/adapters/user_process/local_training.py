"""Detects a training that would run on the user's machine only.

A backward pass alone may be a check or an initialization, so it causes a warning. A step of a
PyTorch optimizer is refused. Other optimizers, such as those of Keras, are recognized by a
parameter that keeps changing between backward passes.
"""

import gc
import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import wraps
from importlib import import_module
from itertools import islice
from typing import Any, Final

from greedw_p2p.import_hooks import after_import
from greedw_p2p.program_errors import CONVERSION_HINT, ProgramError
from greedw_p2p.programs.type_guards import is_list_or_tuple

_ENVIRONMENT_PACKAGES: Final = ("gym", "gymnasium", "torchrl", "stable_baselines3", "pettingzoo")
"""Packages of reinforcement learning."""

_UPDATES_MAX: Final = 3
"""Changes of a parameter between backward passes that still count as an initialization."""

_PARAMETERS_WATCHED: Final = 4


class LocalTrainingDetector:
    """Watches the backward passes and optimizer steps of a process, once it imports PyTorch."""

    def __init__(
        self,
        name: str,
        is_allowed: Callable[[], bool],
        warn: Callable[[str], None],
        refuse: Callable[[ProgramError], None],
    ) -> None:
        """Start watching. ``name`` is the script's; nothing is reported while ``is_allowed()``."""
        self._name, self._is_allowed, self._warn, self._refuse = name, is_allowed, warn, refuse
        self._has_warned = False
        self._norms: dict[int, list[float]] = {}
        """The successive values of each watched parameter's norm, by the parameter's id."""

        self._hooks = ExitStack()
        after_import("torch", self._install)

    def stop(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    def _install(self, torch: Any) -> None:  # noqa: ANN401
        if self._is_allowed():
            return
        optimizers = import_module("torch.optim.optimizer")
        self._hooks.enter_context(optimizers.register_optimizer_step_pre_hook(self._before_step))
        # Both backward() and grad() call this function. PyTorch's compiler knows those two by
        # their identity, so they must not be replaced.
        if (run := getattr(torch.autograd, name := "_engine_run_backward", None)) is None:
            return

        @wraps(run)
        def run_watched(outputs: Any, *args: object, **kwargs: object) -> object:  # noqa: ANN401
            if not self._is_allowed() and not torch.compiler.is_compiling():
                self._before_backward(outputs)
            return run(outputs, *args, **kwargs)

        setattr(torch.autograd, name, run_watched)
        self._hooks.callback(setattr, torch.autograd, name, run)

    def _before_backward(self, outputs: object) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._warn(
                f"{self._name} runs a backward pass on this machine only, without the cluster. "
                "A job starts with transformers.Trainer, Lightning's Trainer.fit or greedw.train"
            )
        for parameter in islice(_parameters_of(outputs), _PARAMETERS_WATCHED):
            if id(parameter) not in self._norms:
                weakref.finalize(parameter.untyped_storage(), self._norms.pop, id(parameter), None)
            norms = self._norms.setdefault(id(parameter), [])
            with suppress(RuntimeError):  # a tensor without values, as on the meta device
                if (norm := float(parameter.detach().norm().nan_to_num())) not in norms:
                    norms.append(norm)
            if len(norms) > 1 + _UPDATES_MAX:
                self._refuse(self._error(optimizers=0))

    def _before_step(self, *_: object) -> None:
        if not self._is_allowed():
            self._refuse(self._error(_count_optimizers()))

    def _error(self, optimizers: int) -> ProgramError:
        from greedw_p2p.adapters.recipes import recipe  # noqa: PLC0415 - imports PyTorch

        if package := next((one for one in _ENVIRONMENT_PACKAGES if one in sys.modules), ""):
            return recipe.reinforcement_error(f"{self._name} uses {package}")
        if optimizers > 1:
            return recipe.adversarial_error(f"{self._name} has {optimizers} optimizers")
        return ProgramError(
            f"{self._name} has its own training loop, which would run on this machine only",
            hint=CONVERSION_HINT,
        )


def _count_optimizers() -> int:
    """Return the number of PyTorch optimizers in this process, without Accelerate's wrappers."""
    base = import_module("torch.optim").Optimizer
    kinds = (kind for kind in map(type, gc.get_objects()) if issubclass(kind, base))
    return sum(not kind.__module__.startswith("accelerate.") for kind in kinds)


def _parameters_of(outputs: object) -> Iterator[Any]:
    """Yield the dense parameters that the outputs of a backward pass depend on, nearest first."""
    torch = import_module("torch")
    tensors = outputs if is_list_or_tuple(outputs) else ()
    pending, seen = deque[Any](getattr(one, "grad_fn", None) for one in tensors), set[object]()
    while pending:
        if (node := pending.popleft()) is not None and node not in seen:
            seen.add(node)
            pending.extend(earlier for earlier, _ in node.next_functions)
            leaf: Any = getattr(node, "variable", None)
            if type(leaf) is torch.nn.Parameter and leaf.layout == torch.strided:
                yield leaf
