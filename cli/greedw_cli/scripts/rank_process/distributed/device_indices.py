"""Makes every device index select the rank's own GPU.

Scripts use ``LOCAL_RANK`` both to choose one process per disk and as the index of their GPU. The
ranks share one disk, so their local ranks must differ, but each sees only one GPU, at index 0.
PyTorch's functions therefore get 0 in place of any index. A function that is missing here fails
with "invalid device ordinal", so it cannot change a result.

The script and installed projects also see the device count of a machine with one GPU per rank, so
that they take their path for several GPUs. Only the script's own code sees its rank as the current
device, because libraries pass that index to native code.

A ``TorchFunctionMode`` would need no list of functions. But it slows every operation, and applies
neither to other threads nor to a recomputation in the backward pass.
"""

# PyTorch's annotations are incomplete. Each run checks the private names.
# pyright: reportPrivateUsage=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# ruff: noqa: ANN401, SLF001

import inspect
import re
import sys
from collections.abc import Callable
from functools import partial, wraps
from types import ModuleType
from typing import Any, Final, cast

import torch
import torch.jit._builtins
from torch.utils import _device as defaults

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.scripts.script_code.own_code import is_own_module

_INDEX: Final = re.compile(r"(?<=:)\d+$")
_FURTHER_FACTORIES: Final = (
    "empty_like", "full_like", "normal", "ones_like", "rand_like", "randint_like", "randn_like",
    "zeros_like",
)  # fmt: skip
_FREQUENCY_FACTORIES: Final = ("fftfreq", "rfftfreq")
_DEVICE_SUBMODULES: Final = (
    "torch.accelerator.memory", "torch.cuda.memory", "torch.cuda.random", "torch.xpu.memory",
    "torch.xpu.random",
)  # fmt: skip
_FACTORY_METHODS: Final = ("new_empty", "new_full", "new_ones", "new_tensor", "new_zeros")
_WITH_TRUE_COUNT: Final = frozenset({"accelerate", "torch", "transformers", *GREEDW_MODULES})
"""These packages keep state for each counted device, or would spread one model over them."""


def map_device_indices(rank: int, world_size: int) -> None:
    """Change PyTorch, and the libraries that compare a given index with a tensor's device."""
    _map_factories()
    _map_tensor_methods()
    _map_generators()
    for name in _DEVICE_SUBMODULES:  # the device modules only import their functions
        if (submodule := sys.modules.get(name)) is not None:
            _map_device_module(submodule)
    for module in torch.cuda, torch.xpu, torch.accelerator:
        _map_device_module(module)
        _imitate_one_machine(module, rank, world_size)
    _map_parameters(torch.UntypedStorage, "to", "device")
    _map_parameters(torch.serialization, "default_restore_location", "location")
    if hasattr(torch.jit, "load"):  # PyTorch 2.16 has removed it
        _map_parameters(torch.jit, "load", "map_location")
    ddp = torch.nn.parallel.DistributedDataParallel
    _map_parameters(ddp, "__init__", "device_ids", "output_device")
    after_import("torch.distributed.fsdp", _map_fsdp)
    after_import("safetensors.torch", _map_safetensors)
    after_import("transformers.modeling_utils", _map_pretrained_models)


def _own_device(value: Any) -> Any:
    """Return a device argument with index 0. A negative index means no device."""
    if isinstance(value, str):
        return _INDEX.sub("0", value)
    if type(value) is int:
        return min(value, 0)
    if isinstance(value, torch.device):
        return torch.device(value.type, 0) if value.index else value
    if isinstance(value, list | tuple):
        return [_own_device(one) for one in cast("list[object]", value)]
    if isinstance(value, dict):
        return {key: _own_device(one) for key, one in cast("dict[str, object]", value).items()}
    return value


def _with_own_device(function: Callable[..., Any], name: str, position: int | None = None) -> Any:
    """Return a function that maps one argument, which may also be given at a position."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if name in kwargs:
            kwargs[name] = _own_device(kwargs[name])
        elif position is not None and position < len(args):
            args = (*args[:position], _own_device(args[position]), *args[position + 1 :])
        return function(*args, **kwargs)

    return call


def _map_parameters(owner: object, attribute: str, *names: str) -> None:
    """Map those of the named parameters that a Python function has."""
    function = getattr(owner, attribute)
    if not inspect.isfunction(inspect.unwrap(function)) or not inspect.isfunction(function):
        return
    for position, name in enumerate(inspect.signature(function).parameters):
        if name in names:
            function = _with_own_device(function, name, position)
            patches.replace(owner, attribute, function)


def _map_factories() -> None:
    # This call also caches the original functions, which a default device must recognize.
    factories: set[Any] = defaults._device_constructors()
    names = [one.__name__ for one in factories if _is_public(one)]
    public: list[str] = []
    for name in {*names, *_FURTHER_FACTORIES}:
        mapped = _with_own_device(getattr(torch, name), "device")
        if name in names:
            factories.add(mapped)  # torch.compile passes this function to the default device
        else:
            mapped = _overridable(mapped)
        mapped.__module__, mapped.__qualname__ = "torch", name  # for pickle
        torch.jit._builtins._register_builtin(mapped, f"aten::{name}")
        patches.replace(torch, name, mapped)
        public.append(f"torch.{name}")
    for name in _FREQUENCY_FACTORIES:
        mapped = _with_own_device(getattr(torch.fft, name), "device")
        factories.add(mapped)
        mapped.__module__ = "torch.fft"
        mapped.__name__ = mapped.__qualname__ = name
        torch.jit._builtins._register_builtin(mapped, f"aten::fft_{name}")
        patches.replace(torch.fft, name, mapped)
        public.append(f"torch.fft.{name}")
    _map_parameters(defaults.DeviceContext, "__init__", "device")
    after_import("torch._inductor.config", partial(_allow_caching, public))


def _is_public(factory: Callable[..., object]) -> bool:
    return vars(torch).get(factory.__name__) is factory


def _allow_caching(functions: list[str], config: ModuleType) -> None:
    """Let the compiler cache graphs with the mapped factories, as it does with the native ones."""
    allowed = getattr(config, "unsafe_marked_cacheable_functions", None)
    if isinstance(allowed, dict):  # the values become a part of the cache's keys
        patches.replace(
            config,
            "unsafe_marked_cacheable_functions",
            allowed | dict.fromkeys(sorted(functions), "0"),
        )


def _overridable(function: Callable[..., Any]) -> Any:
    """Pass the public function to ``__torch_function__``, which selects its handler by identity."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not torch.overrides.has_torch_function(args):
            return function(*args, **kwargs)
        return torch.overrides.handle_torch_function(call, args, *args, **kwargs)

    return call


def _map_tensor_methods() -> None:
    for name in _FACTORY_METHODS:
        patches.replace(torch.Tensor, name, _with_own_device(getattr(torch.Tensor, name), "device"))
    for name in "to", "cuda", "xpu":
        mapped = _with_own_device(getattr(torch.Tensor, name), "device", 1)
        patches.replace(torch.Tensor, name, mapped)
        torch.nn.parameter.UninitializedTensorMixin._allowed_methods.append(mapped)  # type: ignore[attr-defined]


def _map_generators() -> None:
    """Replace the class, which is immutable, by one that creates and recognizes its instances."""
    original = torch.Generator
    create = _with_own_device(original, "device", 0)

    def construct(_class: type, *args: object, **kwargs: object) -> object:
        return create(*args, **kwargs)

    def is_instance(_class: type, value: object) -> bool:
        return isinstance(value, original)

    methods = {"__call__": construct, "__instancecheck__": is_instance}
    metaclass: Any = type("GeneratorType", (type(original),), methods)
    patches.replace(
        torch, "Generator", metaclass("Generator", (original,), {"__module__": "torch"})
    )


def _map_device_module(module: ModuleType) -> None:
    for name, value in tuple(module.__dict__.items()):
        if name in {"device", "device_index", "Stream"}:
            _map_parameters(value, "__new__" if name == "Stream" else "__init__", "device")
        elif not name.startswith("_") and inspect.isfunction(value):
            _map_parameters(module, name, "device", "device_index")


def _imitate_one_machine(module: ModuleType, rank: int, world_size: int) -> None:
    count_devices = module.device_count

    def imitate(name: str, imitated: int, applies_to: Callable[[str], bool]) -> None:
        function = getattr(module, name)

        @wraps(function)
        def call() -> int:
            actual = function()
            frame: Any = inspect.currentframe()
            caller = str(frame.f_back.f_globals.get("__name__"))
            return imitated if applies_to(caller) and count_devices() else actual

        patches.replace(module, name, call)

    imitate("device_count", world_size, lambda one: one.partition(".")[0] not in _WITH_TRUE_COUNT)
    for name in "current_device", "current_device_index":
        if hasattr(module, name):
            imitate(name, rank, is_own_module)


def _map_fsdp(_module: object) -> None:
    from torch.distributed.fsdp import FullyShardedDataParallel  # noqa: PLC0415 - slow

    _map_parameters(FullyShardedDataParallel, "__init__", "device_id")


def _map_safetensors(module: Any) -> None:
    _map_parameters(module, "load_file", "device")


def _map_pretrained_models(module: Any) -> None:
    """Accelerate refuses a quantized model whose ``device_map`` names another device."""
    load = module.PreTrainedModel.from_pretrained.__func__

    @wraps(load)
    def load_with_index(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("device_map") == "cuda":  # transformers would append LOCAL_RANK
            kwargs["device_map"] = "cuda:0"
        return load(*args, **kwargs)

    mapped = _with_own_device(load_with_index, "device_map")
    patches.replace(module.PreTrainedModel, "from_pretrained", classmethod(mapped))
