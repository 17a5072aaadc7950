"""Calls a function before a tensor's values are used. A watched tensor has a temporary subclass."""

from collections.abc import Callable
from functools import cache
from typing import Any, Final, NamedTuple

from greedw_p2p.compute.pytorch.tensors import Tensor, flatten_arguments, torch

OnUse = Callable[[Tensor], None]
"""Must stop watching the tensor, or raise an exception."""

_METADATA: Final = frozenset({
    "__hash__", "__len__", "_version", "device", "dim", "dtype", "element_size", "get_device",
    "grad", "grad_fn", "is_complex", "is_cpu", "is_cuda", "is_floating_point", "is_inference",
    "is_leaf", "is_meta", "is_sparse", "layout", "ndim", "nelement", "numel", "requires_grad",
    "requires_grad_", "shape", "size",
})  # fmt: skip
"""The attributes and methods of a tensor that neither read nor write its values."""


class _Watch(NamedTuple):
    tensor: Tensor
    own_class: type
    callbacks: list[OnUse]


_WATCHES: Final[dict[int, _Watch]] = {}


def watch(tensor: Tensor, on_use: OnUse) -> None:
    """Start watching a tensor."""
    if id(tensor) not in _WATCHES:
        _WATCHES[id(tensor)] = _Watch(tensor, tensor.__class__, [])
        tensor.__class__ = _watched_class(tensor.__class__)
    _WATCHES[id(tensor)].callbacks.append(on_use)


def unwatch(tensor: Tensor, on_use: OnUse) -> None:
    """Undo one call of ``watch``."""
    _WATCHES[id(tensor)].callbacks.remove(on_use)
    if not _WATCHES[id(tensor)].callbacks:
        tensor.__class__ = _WATCHES.pop(id(tensor)).own_class


def is_watched(tensor: Tensor) -> bool:
    """Return whether a tensor is watched, and therefore unchanged since its watch began."""
    return id(tensor) in _WATCHES


@cache
def _watched_class(kind: type) -> type:
    return type(kind.__name__, (kind,), {"__torch_function__": classmethod(_intercept)})


def _intercept(
    _kind: type,
    function: Any,  # noqa: ANN401
    types: object,
    args: tuple[Any, ...] = (),
    kwargs: dict[str, Any] | None = None,
) -> object:
    is_property = function.__name__ in {"__get__", "__set__"}
    is_metadata = (function.__self__ if is_property else function).__name__ in _METADATA
    used = [] if is_metadata else list(filter(is_watched, flatten_arguments((args, kwargs))))
    if not used:
        return torch.nn.Parameter.__torch_function__(function, types, args, kwargs or {})
    for tensor in used:
        while is_watched(tensor):
            _WATCHES[id(tensor)].callbacks[0](tensor)
    return function(*args, **kwargs or {})
