"""Detects a script's use of weights, moments and gradients that its process does not have."""

import gc
import inspect
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any, Final

from greedw_p2p.adapters.contents import memory_of
from greedw_p2p.adapters.own_code import is_own_module
from greedw_p2p.adapters.recipe import Optimizer, class_names
from greedw_p2p.pytorch.tensors import Tensor, flatten_arguments, torch
from greedw_p2p.shipping.file_access import GREEDW_MODULES

GRADIENTS: Final = "the gradients"

_METADATA: Final = frozenset({
    "__hash__", "__len__", "_version", "device", "dim", "dtype", "element_size", "get_device",
    "grad_fn", "is_complex", "is_cpu", "is_cuda", "is_floating_point", "is_inference", "is_leaf",
    "is_meta", "is_sparse", "layout", "ndim", "nelement", "numel", "requires_grad",
    "requires_grad_", "shape", "size",
})  # fmt: skip
"""The attributes and methods of a tensor that neither read nor write its values."""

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
        self._locked: dict[int, tuple[str, Tensor, type]] = {}
        self._classes: Final[dict[type, type]] = {}
        self._moments: Any = None
        self._watched_moments: object = None
        self.has_gradients = False
        """Whether the parameters would have gradients under ``python``."""

    def lock(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Watch some tensors, and the optimizer's state."""
        for name, tensor in tensors:
            if id(tensor) not in self._locked:
                kind: type = tensor.__class__
                self._locked[id(tensor)] = name, tensor, kind
                tensor.__class__ = self._locked_class(kind)
        if self._moments is None:
            methods = {name: self._watched_method(name) for name in _MAPPING_METHODS}
            self._moments = self._optimizer.state
            self._watched_moments = type("State", (defaultdict,), methods)(dict, self._moments)
            self._optimizer.state = self._watched_moments

    def replaced_moments(self) -> Any:  # noqa: ANN401
        """Return the locked state of the optimizer if the script has replaced it, and else None."""
        return None if self._optimizer.state is self._watched_moments else self._moments

    def unlock(self) -> None:
        """Stop watching."""
        for _, tensor, kind in self._locked.values():
            tensor.__class__ = kind
        if self._moments is not None and self._optimizer.state is self._watched_moments:
            self._optimizer.state = self._moments
        self._locked, self._moments = {}, None

    def _locked_class(self, kind: type) -> type:
        def intercept(_kind: type, *call: Any) -> object:  # noqa: ANN401
            return self._intercept(*call)

        if kind not in self._classes:
            members: dict[str, object] = {"__torch_function__": classmethod(intercept)}
            self._classes[kind] = type(kind.__name__, (kind,), members)
        return self._classes[kind]

    def _watched_method(self, name: str) -> Callable[..., object]:
        def call(state: Any, *args: object) -> object:  # noqa: ANN401
            if self._moments is not None and self._caller() == "script":
                self._on_use("the optimizer's state")
            is_replaced = self._optimizer.state is not state
            return getattr(defaultdict, name)(
                self._optimizer.state if is_replaced else state, *args
            )

        return call

    def _intercept(
        self,
        function: Any,  # noqa: ANN401
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> object:
        is_property = function.__name__ in {"__get__", "__set__"}
        name, used = (function.__self__ if is_property else function).__name__, ""
        if name == "grad":
            caller = self._caller()
            self.has_gradients &= caller != "zero_grad"
            used = GRADIENTS if self.has_gradients and caller == "script" else ""
        elif name not in _METADATA:
            arguments = map(id, flatten_arguments((args, kwargs)))
            used = next((self._locked[key][0] for key in arguments if key in self._locked), "")
        if not used:
            return torch.nn.Parameter.__torch_function__(function, types, args, kwargs or {})
        self._on_use(used)
        return function(*args, **kwargs or {})

    def _caller(self) -> str:
        """Return "script", "framework" or "zero_grad", for the code that has caused an access."""
        frame, optimizers = inspect.currentframe(), class_names(self._optimizer)
        while frame is not None:
            module, code = str(frame.f_globals.get("__name__")), frame.f_code
            package = module.partition(".")[0]
            if code.co_name == "zero_grad":
                return "zero_grad"
            if code.co_qualname.partition(".")[0] in optimizers:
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
