"""Selects the PyTorch device of this machine, and explains the errors that devices cause."""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.program_errors import ProgramError, is_out_of_memory
from greedw_p2p.compute.programs.gpu_probe import (
    NVIDIA_DRIVER,
    first_line,
    reason_for_no_gpu,
    torch_gpu_types,
)
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.seeding import add_device_generator, seed_device
from greedw_p2p.compute.pytorch.tensors import Module, is_lazy, torch
from greedw_p2p.errors import DataSetError
from greedw_p2p.sizes import format_size

Device = torch.device

_WSL_DRIVER: Final = Path("/usr/lib/wsl/lib/libcuda.so.1")
"""Exists under WSL2 if Windows has NVIDIA's driver. Linux then has no kernel module."""

_CPU_SETTING: Final = 'set device = "cpu" for greedwd'

_DEVICE_MISTAKES: Final = (
    (
        re.compile(r"can't convert \S+ device type tensor to numpy"),
        "call .cpu() before .numpy()",
    ),
    (
        re.compile(r"should be a 1D CPU int64 tensor"),
        "greedw moves the whole batch, so pass lengths.cpu()",
    ),
    (
        re.compile(
            r"same device|two devices|Input type .* and (weight|bias) type|device type for gen"
            r"|indices should be either on cpu|Placeholder storage has not been allocated"
        ),
        "greedw moves only the model and the batch, so move other tensors to the batch's device",
    ),
)
"""Patterns of PyTorch's messages for code that works only on a CPU, each with its remedy."""


def select_device(host: ProgramHost) -> Device:
    """Return the configured device, and make it PyTorch's current device of its type.

    ``auto`` selects the first GPU that can run a kernel, or else the CPU. It warns if the machine
    has a GPU that cannot be used. Sets ``host.device_description``.

    Raises:
        DataSetError: the configured device is not ``auto`` and does not work.
    """
    if host.device == "auto":
        return _select_automatically(host)
    try:
        return _activate(host.device, host)
    except Exception as error:  # the type depends on the device and on PyTorch's build
        raise DataSetError(
            f"PyTorch cannot compute on {host.device!r} here: {first_line(error)}",
            hint="set the device to auto, or to cpu",
        ) from error


def gpu_obstacle() -> str:
    """Return why ``auto`` selects no GPU; empty if it selects one."""
    gpu, failures = _first_usable_gpu(ProgramHost("auto", warn=lambda _: None))
    if gpu is not None:
        return ""
    return failures[0] if failures else reason_for_no_gpu(torch)


def _first_usable_gpu(host: ProgramHost) -> tuple[Device | None, list[str]]:
    """Activate a GPU if one works. Also return the failures, the most specific one first."""
    available, failures = torch_gpu_types(torch)
    for name in available:
        try:
            return _activate(name, host), failures
        except Exception as error:  # noqa: BLE001 - the type depends on the device
            failures.insert(0, f"{name} failed: {first_line(error)}")
    return None, failures


def _select_automatically(host: ProgramHost) -> Device:
    gpu, failures = _first_usable_gpu(host)
    if gpu is not None:
        return gpu
    reason = failures[0] if failures else reason_for_no_gpu(torch)
    has_driver = NVIDIA_DRIVER.exists() or _WSL_DRIVER.exists()
    if failures or (has_driver and os.environ.get("CUDA_VISIBLE_DEVICES") not in {"", "-1"}):
        host.warn(
            f"computes on the CPU, although this machine has a GPU: {reason}. "
            f"To use the CPU without this warning, {_CPU_SETTING}"
        )
    host.device_description = f"cpu ({reason})"
    return torch.device("cpu")


def available_types() -> list[str]:
    """Return the types of the devices that PyTorch finds, including a plug-in's accelerator."""
    return torch_gpu_types(torch)[0]


def _activate(name: str, host: ProgramHost) -> Device:
    """Make a device current, run a kernel on it, and return it with its index."""
    device = torch.device(name)
    if str(device) != name:  # PyTorch stores the index in 8 bits, so cuda:256 would be cuda:0
        raise ValueError("the device index is out of range")
    if device.type == "cpu":
        host.device_description = "cpu"
        return torch.device("cpu")
    module = torch.get_device_module(device)
    # Set the device before creating a tensor, or CUDA would also allocate a context on GPU 0.
    if name != device.type and hasattr(module, "set_device"):
        module.set_device(device.index)
    device = _run_kernel(device)
    include_in_seeding(device)
    seed_device()
    host.device_description = describe_device(device)
    return device


def include_in_seeding(device: Device) -> None:
    """Seed a device from now on whenever the global generators are seeded, as CUDA always is."""
    if device.type not in {"cpu", "cuda"}:
        add_device_generator(torch.get_device_module(device))


def use_script_device(device: Device, host: ProgramHost) -> Device:
    """Return the device that a script has chosen, and make it current in this thread."""
    if device.type == "cpu" and select_device(host).type == "cpu":
        return device
    if device.type == "cpu":
        host.warn("has a GPU, but the script chooses the CPU, as use_cpu=True does")
    return _activate(str(device), host)


def _run_kernel(device: Device) -> Device:
    """Run a kernel and wait for it, which raises pending errors. Return the device that ran it."""
    result = torch.ones(2, device=device).sum()
    result.item()
    return result.device


def describe_device(device: Device) -> str:
    """Return a device's name, with the model and the memory of a GPU."""
    module = torch.get_device_module(device)
    if not hasattr(module, "get_device_properties"):
        return str(device)
    properties = module.get_device_properties(device.index)
    return f"{device} ({properties.name}, {format_size(properties.total_memory)})"


def place_model(program: Program, model: Module, device: Device) -> Module:
    """Move a model to a device. A model that was loaded with a ``device_map`` stays where it is.

    Raises:
        ProgramError: the model does not fit on the device, or cannot be moved.
    """
    if any(getattr(part, "hf_device_map", None) for part in model.modules()):
        return model
    hint = f"let model() return a model on the CPU with all its weights, or {_CPU_SETTING}"
    try:
        with program.wrap_errors(f"moving the model to {device}", hint):
            model.to(device)
    except ProgramError as error:
        if not is_out_of_memory(error):
            raise
        tensors = (*model.parameters(), *model.buffers())
        size = sum(tensor.nbytes for tensor in tensors if not is_lazy(tensor))
        raise ProgramError(
            f"the model's {format_size(size)} do not fit in the free memory of "
            f"{describe_device(device)}",
            hint=f"free memory on the device, use a smaller model, or {_CPU_SETTING}",
        ) from error
    return model


def is_lost(device: Device) -> bool:
    """Return whether a fault has made a device unusable until the process is restarted.

    A failed assertion in a kernel, such as a label out of range, has this effect on CUDA.
    """
    try:
        _run_kernel(device)
    except RuntimeError as error:
        return not is_out_of_memory(error)
    return False


def wait_for(device: Device) -> None:
    """Wait until a device has run its queued kernels."""
    if device.type != "cpu":
        _run_kernel(device)


def wait_for_failed_backward(device: Device) -> None:
    """Wait until a device's autograd thread has released a failed backward pass.

    ``backward()`` may raise before that. The pass holds activations, so a retry could lack memory.
    The thread runs its tasks in turn, so an empty pass ends after the release.
    """
    if device.type == "cpu":
        return
    with suppress(RuntimeError), torch.enable_grad():  # a lost device has no retry
        leaf = torch.empty(0, device=device, requires_grad=True)
        leaf.backward(torch.empty_like(leaf))


def request_determinism(device: Device) -> None:
    """Ask a GPU for reproducible results in full float32 precision, for the rest of the process.

    An operation without a deterministic implementation still runs, with a warning from PyTorch.
    Call this before the first matrix product, because cuBLAS reads its variable only once.
    """
    if device.type == "cpu":
        return
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = torch.backends.cudnn.benchmark = False
    torch.use_deterministic_algorithms(mode=True, warn_only=True)


def disable_cuda_graphs() -> None:
    """Make ``torch.compile`` generate its kernels without CUDA graphs, in the whole process.

    A graph overwrites its loss and its gradients in the next call, but a worker adds up those of
    several micro-batches. It would also record a graph for each size of its share, and keep their
    memory during a script's turn on the device.
    """
    after_import("torch._inductor.config", _disable_inductor_graphs)
    after_import("torch._dynamo.backends.cudagraphs", _disable_graph_backend)


def _disable_inductor_graphs(config: Any) -> None:  # noqa: ANN401
    # Only a forced value takes precedence over a mode such as "reduce-overhead".
    with suppress(patches.MissingAttributeError):  # PyTorch 2.6 has no such value
        patches.replace(config._config["triton.cudagraphs"], "env_value_force", value=False)  # noqa: SLF001


def _disable_graph_backend(backend: Any) -> None:  # noqa: ANN401
    def unchanged(model: object, _inputs: object) -> object:
        return model

    patches.replace(backend, "cudagraphs", unchanged)


def device_hint(error: BaseException, device: Device) -> str:
    """Return a hint if a program's error shows that it was written for a CPU; otherwise ``""``."""
    if device.type == "cpu":
        return ""
    for pattern, remedy in _DEVICE_MISTAKES:
        if pattern.search(str(error)):
            return f"this machine computes on {device}: {remedy}; or {_CPU_SETTING}"
    return ""
