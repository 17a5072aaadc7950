"""A program's tensors by name: in its model, in other modules, and in global variables."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache
from typing import Any, Final

import torch as torch
from torch import Tensor as Tensor
from torch import dtype
from torch.nn import Module as Module
from torch.optim import Optimizer as Optimizer

from greedw_p2p.compute.programs.program import Batch, Program
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple, is_mapping
from greedw_p2p.compute.pytorch.variables import variables_of
from greedw_p2p.kernels.arrays import Floats

private_torch: Final[Any] = torch
"""The untyped access to private names, which ``private_names.py`` checks in each run instead."""

_ATTRIBUTE_ELEMENTS_MAX: Final = 2**22
"""A larger tensor that is neither a parameter nor a persistent buffer is treated as data or a
cache, unless it has the shape of a parameter."""


class Role(Enum):
    """How a program has declared a tensor."""

    PARAMETER = auto()
    BUFFER = auto()
    ATTRIBUTE = auto()
    """A buffer that is not persistent, a plain attribute, or a global variable."""


@dataclass(slots=True, eq=False)
class TensorSlot:
    """A tensor and the attribute ``key`` of ``owner`` that holds it.

    The program may replace the tensor or its ``data``, so ``tensor`` and ``storage`` keep the
    originals.
    """

    name: str
    role: Role
    owner: Any
    key: str
    tensor: Tensor
    is_in_model: bool = True
    storage: Tensor = field(init=False)
    is_dense: bool = field(init=False)
    """Whether the tensor is a plain strided array in memory."""

    _registered: dict[str, object] = field(init=False)

    def __post_init__(self) -> None:
        tensor = self.tensor
        table: Any = self.owner._parameters if isinstance(self.owner, torch.nn.Module) else None  # noqa: SLF001
        self._registered = table if type(table) is dict else {}
        self.storage = tensor.data
        is_plain = type(self.storage) is torch.Tensor and tensor.layout == torch.strided
        self.is_dense = bool(is_plain and not tensor.is_quantized and not tensor.is_meta)

    @property
    def current(self) -> Any:  # noqa: ANN401
        """The attribute's current value, which a loss may have replaced by any object."""
        # Each step asks for all parameters, and a module's ``__getattr__`` is slow.
        if self.owner is None or self._registered.get(self.key) is self.tensor:
            return self.tensor
        return getattr(self.owner, self.key, None)

    @property
    def is_original(self) -> bool:
        """Whether the attribute holds the original tensor and storage, with no graph attached."""
        tensor = self.tensor
        return self.current is tensor and tensor.grad_fn is None and tensor.is_set_to(self.storage)

    @property
    def has_original_shape(self) -> bool:
        """Whether the attribute still holds a tensor of the original shape."""
        current = self.current
        return isinstance(current, torch.Tensor) and bool(current.shape == self.storage.shape)

    def version_stamp(self) -> tuple[int, int, int]:
        """Return a version stamp that changes with each write, except one through ``data``."""
        current = self.current
        if current is not self.tensor:
            return id(current), -1, 0
        version = 0 if current.is_inference() else current._version  # noqa: SLF001
        if not self.is_dense:
            return 0, version, 0
        # The address would change when the tensor is offloaded and restored.
        return 0, version, current.untyped_storage()._cdata + current.storage_offset()  # noqa: SLF001

    def set(self, values: Tensor) -> None:
        """Restore the original tensor and copy ``values`` into it."""
        tensor = self.tensor
        if self.current is not tensor:
            setattr(self.owner, self.key, tensor)
        if tensor.grad_fn is not None:  # updated in place from a tensor that requires grad
            tensor.detach_()
        if not tensor.is_set_to(self.storage):
            tensor.data = self.storage
        # This does not bump the version counter, which all views of a tensor share.
        self.storage.copy_(values)


def slots_of(program: Program, model: Module, listed: Iterable[Tensor] = ()) -> list[TensorSlot]:
    """Return a program's tensors, the model's first.

    ``listed`` are the tensors that ``param_groups()`` lists.
    """
    slots, shapes = (
        list(module_slots(model, "")),
        {p.shape for p in model.parameters() if not is_lazy(p)},
    )
    for variable in variables_of(program, model):
        value, kind = variable.value, type(variable.value)
        where = variable.owner, variable.key, value
        if issubclass(kind, torch.nn.Module):
            if value is not model:
                slots += module_slots(value, variable.name)
        elif issubclass(kind, torch.Tensor) and value.requires_grad and value.is_leaf:
            slots.append(TensorSlot(variable.name, Role.PARAMETER, *where, is_in_model=False))
        elif kind in {torch.Tensor, torch.nn.Parameter} and not value.requires_grad:
            slots.append(TensorSlot(variable.name, Role.ATTRIBUTE, *where, variable.is_in_model))
    slots = [
        slot
        for slot in slots
        if slot.role is not Role.ATTRIBUTE
        or slot.tensor.numel() <= _ATTRIBUTE_ELEMENTS_MAX
        or slot.tensor.shape in shapes
    ]
    slots += (
        TensorSlot(f"param_groups.{number}", Role.PARAMETER, None, "", tensor, is_in_model=False)
        for number, tensor in enumerate(listed)
    )
    by_name: dict[str, TensorSlot] = {}
    seen: set[int] = set()
    for slot in sorted(slots, key=lambda slot: slot.role is Role.ATTRIBUTE):
        # Keep both slots of a buffer that two modules share, as the program can replace it in
        # either.
        if id(slot.tensor) not in seen or (slot.role is Role.BUFFER and slot.is_in_model):
            seen.add(id(slot.tensor))
            while slot.name in by_name:
                slot.name = f"program.{slot.name}"
            by_name[slot.name] = slot
    return list(by_name.values())


def module_slots(root: Module, prefix: str) -> Iterator[TensorSlot]:
    """Yield a module's parameters and buffers. The model has no ``prefix``."""
    for path, module in root.named_modules(prefix=prefix):
        caches = getattr(module, "_non_persistent_buffers_set", ())
        named = [(Role.PARAMETER, key, p) for key, p in module.named_parameters(recurse=False)]
        named += (
            (Role.ATTRIBUTE if key in caches else Role.BUFFER, key, tensor)
            for key, tensor in module.named_buffers(recurse=False)
        )
        for role, key, tensor in named:
            if role is not Role.ATTRIBUTE or not tensor.requires_grad:
                name = f"{path}.{key}" if path else key
                yield TensorSlot(name, role, module, key, tensor, is_in_model=not prefix)


def is_lazy(value: object) -> bool:
    """Return whether a value is a tensor that a lazy module has not created yet."""
    return issubclass(type(value), private_torch.nn.parameter.UninitializedTensorMixin)


def default_collate(samples: list[Any]) -> Batch:
    """Call PyTorch's function of this name, which has no annotations."""
    return torch.utils.data.default_collate(samples)


def host_copy(tensor: Tensor) -> Tensor:
    """Return a copy of a tensor's values in host memory."""
    return tensor.detach().to("cpu", copy=True)


def floats_of(tensor: Tensor) -> Floats:
    """Return a float32 numpy copy of a tensor."""
    copy: Floats = tensor.detach().to("cpu", torch.float32, copy=True).numpy()
    return copy


def are_same(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have the same shape and values, NaN included."""
    if one.shape != other.shape or one.dtype != other.dtype:
        return False
    return bool(torch.equal(one, other) or ((one == other) | (one.isnan() & other.isnan())).all())


@cache
def widest_float(device: torch.device) -> dtype:
    """Return float64, or float32 for a device that lacks it, such as Apple's GPUs."""
    try:
        torch.zeros(1, dtype=torch.float64, device=device)
    except (TypeError, RuntimeError):
        return torch.float32
    return torch.float64


def flatten_arguments(value: object) -> Iterator[Any]:
    """Yield the leaves of a call's nested arguments."""
    if is_mapping(value):
        value = list(value.values())
    if is_list_or_tuple(value):
        yield from (one for part in value for one in flatten_arguments(part))
    else:
        yield value


def intercepting(handler: Any) -> Any:  # noqa: ANN401
    """Return a context that routes PyTorch calls to ``handler(function, args, kwargs)``."""

    def call(
        _mode: object,
        function: object,
        _types: object,
        args: tuple[object, ...] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        return handler(function, args, kwargs or {})

    return type(
        "Intercepting", (torch.overrides.TorchFunctionMode,), {"__torch_function__": call}
    )()
