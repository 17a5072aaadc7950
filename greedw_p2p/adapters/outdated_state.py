"""Detects a script's use of weights, moments and gradients that its process does not have."""

import gc
import inspect
import traceback
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any, Final

from greedw_p2p.adapters.contents import memory_of
from greedw_p2p.adapters.own_code import is_own_module
from greedw_p2p.adapters.recipe import Optimizer, class_names
from greedw_p2p.pytorch.tensor_watch import unwatch, watch
from greedw_p2p.pytorch.tensors import Tensor, torch
from greedw_p2p.shipping.file_access import GREEDW_MODULES

GRADIENTS: Final = "the gradients"

_UNRELATED_READERS: Final = ("torch._dynamo", "torch._functorch", "torch._subclasses")
"""Modules that read a parameter's gradient only to describe the parameter."""

_FRAMEWORKS: Final = GREEDW_MODULES | {
    "accelerate",
    "lightning",
    "lightning_fabric",
    "pytorch_lightning",
    "transformers",
}
_MAPPING_METHODS: Final = (
    "__contains__",
    "__delitem__",
    "__setitem__",
    "__getitem__",
    "__iter__",
    "clear",
    "get",
    "items",
    "keys",
    "pop",
    "values",
)


class OutdatedState:
    """Calls ``on_use`` with the name of a locked value, before the value is used."""

    def __init__(self, optimizer: Optimizer, on_use: Callable[[str], None]) -> None:
        """``on_use`` must call ``unlock``, or raise an exception."""
        self._optimizer, self._on_use = optimizer, on_use
        self._locked: dict[int, tuple[str, Tensor]] = {}
        self._moments: Any = None
        self._watched_moments: object = None
        self._without_gradient: frozenset[int] = frozenset()

    @property
    def has_gradients(self) -> bool:
        """Whether the parameters would have gradients under ``python``."""
        return bool(self._without_gradient)

    def watch_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Watch the gradients of exactly these parameters, until the next ``zero_grad``.

        The parameters keep their class, because the script may evaluate or copy its model.
        """
        self._without_gradient, own = frozenset(map(id, parameters)), torch.Tensor.grad

        def access(method: Callable[..., Any], parameter: Tensor, *value: object) -> Any:  # noqa: ANN401
            if id(parameter) in self._without_gradient:
                if (caller := self._caller()) == "zero_grad":
                    self.watch_gradients(())
                elif caller == "script":
                    self._on_use(GRADIENTS)
            return method(parameter, *value)

        if self._without_gradient:
            get, put, delete = (
                partial(access, m) for m in (own.__get__, own.__set__, own.__delete__)
            )
            torch.nn.Parameter.grad = property(get, put, delete)
        elif "grad" in vars(torch.nn.Parameter):
            del torch.nn.Parameter.grad

    @contextmanager
    def ignoring_gradients(self) -> Generator[None]:
        """Return a context for greedw's own backward passes."""
        watched, self._without_gradient = self._without_gradient, frozenset()
        try:
            yield
        finally:
            self._without_gradient = watched

    def lock(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Watch some tensors, and the optimizer's state."""
        for name, tensor in tensors:
            if id(tensor) not in self._locked:
                self._locked[id(tensor)] = name, tensor
                watch(tensor, self._use_tensor)
        if self._moments is None:
            methods = {name: self._watched_method(name) for name in _MAPPING_METHODS}
            self._moments = self._optimizer.state
            self._watched_moments = type("State", (defaultdict,), methods)(dict, self._moments)
            self._optimizer.state = self._watched_moments

    def replaced_moments(self) -> Any:  # noqa: ANN401
        """Return the locked state of the optimizer if the script has replaced it, and else None."""
        return None if self._optimizer.state is self._watched_moments else self._moments

    def unlock(self) -> None:
        """Stop watching, except for the gradients."""
        for _, tensor in self._locked.values():
            unwatch(tensor, self._use_tensor)
        if self._moments is not None and self._optimizer.state is self._watched_moments:
            self._optimizer.state = self._moments
        self._locked, self._moments, self._watched_moments = {}, None, None

    def _use_tensor(self, tensor: Tensor) -> None:
        self._on_use(self._locked[id(tensor)][0])

    def _watched_method(self, name: str) -> Callable[..., object]:
        def call(state: Any, *args: object) -> object:  # noqa: ANN401
            if self._moments is not None and self._caller() == "script":
                self._on_use("the optimizer's state")
            is_replaced = self._optimizer.state is not state
            return getattr(defaultdict, name)(
                self._optimizer.state if is_replaced else state, *args
            )

        return call

    def _caller(self) -> str:
        """Return "script", "framework" or "zero_grad", for the code that has caused an access."""
        frame, optimizers = inspect.currentframe(), class_names(self._optimizer)
        while frame is not None:
            module, code = str(frame.f_globals.get("__name__")), frame.f_code
            package = module.partition(".")[0]
            if code.co_name == "zero_grad":
                return "zero_grad"
            if module.startswith(_UNRELATED_READERS) or code.co_qualname == "Module._apply":
                if not module.endswith(".eval_frame"):  # it also wraps an optimizer's methods
                    return "framework"
            elif code.co_qualname.partition(".")[0] in optimizers:
                return "script" if "state_dict" in code.co_qualname else "framework"
            if module != __name__ and package != "torch" and not module.endswith(".grads"):
                is_hook = "clip" in code.co_name and _is_in_hook(frame)
                return "framework" if package in _FRAMEWORKS and not is_hook else "script"
            frame = frame.f_back
        return "framework"


def _is_in_hook(frame: FrameType) -> bool:
    """Return whether a hook of the script has called a framework's function."""
    hooks = (one for one, _ in traceback.walk_stack(frame) if one.f_code.co_name.startswith("on_"))
    return any(is_own_module(hook.f_globals.get("__name__")) for hook in hooks)


def with_aliases(tensors: list[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    """Add the other tensors in the same memory, such as those of a ``state_dict``."""
    names = {memory_of(tensor): name for name, tensor in tensors}
    others: list[Any] = [one for one in gc.get_objects() if type(one) is torch.Tensor]
    aliases = ((names.get(memory), one) for one in others if (memory := memory_of(one)))
    return [*tensors, *((name, one) for name, one in aliases if name and one.grad_fn is None)]
