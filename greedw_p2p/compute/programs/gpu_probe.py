"""Finds out why PyTorch, JAX or TensorFlow cannot use the GPU that the driver reports.

A host runs this file as a script with a project's interpreter, and the frameworks as arguments. It
must therefore work in Python 3.8 without greedw. It prints ``REPORT_KEY`` and a JSON object.

No check creates a CUDA context, because a training may be using the GPU: a context takes several
hundred MB, and a GPU in exclusive mode allows only one. So no kernel runs, and JAX is not
initialized.
"""

from __future__ import annotations

import base64
import ctypes
import json
import os
import pkgutil
import re
import signal
import sys
import warnings
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple

REPORT_KEY: Final = "gpu-report="
PROBE_S_MAX: Final = 120
"""The first import of a framework in a new environment can take a minute."""

NVIDIA_DRIVER: Final = Path("/sys/module/nvidia")
"""Exists if NVIDIA's driver is loaded, even where systemd hides the device files."""

_GPU_TYPES: Final = ("cuda", "xpu", "mps")
"""The device types that ``auto`` tries, in order. AMD's GPUs also have the type ``cuda``."""

_DRIVER_LIBRARY: Final = "libcuda.so.1"
_UNKNOWN_ERROR: Final = 999
_VERSION_MISMATCHES: Final = (803, 804)
_OLD_DRIVER_REMEDY: Final = "Update the NVIDIA driver there, or use a build for an older CUDA"
_DRIVER_REMEDY: Final = "Check the driver there with nvidia-smi, and run greedw doctor"


class Obstacle(NamedTuple):
    """``is_lasting`` means that only other packages or variables remove the cause."""

    cause: str
    remedy: str
    is_lasting: bool = True


def torch_gpu_types(torch: Any) -> tuple[list[str], list[str]]:  # noqa: ANN401
    """Return the types of the GPUs that PyTorch finds, and its warnings during the search."""
    # PyTorch reports a driver that is too old as a warning, and then finds no GPU.
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        modules = {name: getattr(torch, name, None) for name in _GPU_TYPES}
        names = [name for name, one in modules.items() if getattr(one, "is_available", bool)()]
        accelerator = getattr(torch, "accelerator", None)  # since PyTorch 2.6
        if accelerator and accelerator.is_available():
            gpu = accelerator.current_accelerator()
            names += [] if gpu is None else [gpu.type]
    return list(dict.fromkeys(names)), [first_line(warning.message) for warning in caught]


def reason_for_no_gpu(torch: Any) -> str:  # noqa: ANN401
    """Return why PyTorch finds no GPU, if it has given no warning."""
    if _is_cpu_build(torch):
        return "PyTorch has no CUDA support"
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return f"PyTorch finds no GPU with CUDA_VISIBLE_DEVICES={visible!r}"
    if NVIDIA_DRIVER.exists() and not os.access("/dev/nvidiactl", os.R_OK | os.W_OK):
        return "this process has no access to /dev/nvidiactl"
    return "PyTorch finds no GPU"


def first_line(error: object) -> str:
    """Return the first line of an error or a warning, without its period."""
    return str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__


def _is_cpu_build(torch: Any) -> bool:  # noqa: ANN401
    return not torch.backends.cuda.is_built() and not getattr(torch.version, "xpu", None)


def _torch_obstacle() -> Obstacle | None:
    torch: Any = import_module("torch")
    types, failures = torch_gpu_types(torch)
    if types:
        return _kernel_obstacle(torch) if types[0] == "cuda" and torch.version.cuda else None
    cause = failures[0] if failures else reason_for_no_gpu(torch)
    if _is_cpu_build(torch):
        return Obstacle(cause, f"Replace its CPU build {torch.__version__} there with a GPU build")
    if "too old" in cause:
        cause = f"its driver is too old for PyTorch {torch.__version__}"
        return Obstacle(cause, _OLD_DRIVER_REMEDY)
    driver = _driver_obstacle("PyTorch", torch.version.cuda) if torch.version.cuda else None
    return driver or Obstacle(cause, _DRIVER_REMEDY, is_lasting=False)


def _kernel_obstacle(torch: Any) -> Obstacle | None:  # noqa: ANN401
    """Machine code (sm) runs on later GPUs of its major version, and PTX on all later ones."""
    major, minor = torch.cuda.get_device_capability()
    builds = re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(torch.cuda.get_arch_list()))
    if not builds or any(
        (int(first), int(second)) <= (major, minor) and (kind == "compute" or int(first) == major)
        for kind, first, second in builds
    ):
        return None
    age = "a newer" if major > max(int(first) for _, first, _ in builds) else "an older"
    return Obstacle(
        f"PyTorch {torch.__version__} has no kernels for compute capability {major}.{minor}",
        f"Use a build for {age} CUDA than {torch.version.cuda}",
    )


def _jax_obstacle() -> Obstacle | None:
    for name in ("JAX_PLATFORMS", "JAX_PLATFORM_NAME"):
        if os.environ.get(name, "").split(",")[0] == "cpu":
            return _variable_obstacle(name)
    package = find_spec("jax_plugins")
    paths = package.submodule_search_locations if package else None
    plugins = [module.name for module in pkgutil.iter_modules(paths or [])]
    # Old releases have no plug-in, and a jaxlib such as 0.4.13+cuda12.cudnn89.
    labels = [one.version.partition("+")[2] for one in metadata.distributions(name="jaxlib")]
    builds = " ".join(plugins + labels)
    if versions := re.findall(r"cuda(\d+)", builds):
        return _driver_obstacle("JAX", min(versions, key=int))
    if plugins or "rocm" in builds:
        return None
    return Obstacle("JAX has no GPU plug-in", "Install jax[cuda12] or jax[cuda13] there")


def _tensorflow_obstacle() -> Obstacle | None:
    tensorflow: Any = import_module("tensorflow")
    if tensorflow.config.list_physical_devices("GPU"):
        return None
    remedy = "Install tensorflow[and-cuda] there"
    if not tensorflow.test.is_built_with_gpu_support():
        return Obstacle("TensorFlow is a CPU build", remedy)
    if not tensorflow.test.is_built_with_cuda():
        return Obstacle("TensorFlow finds no GPU", "Check the driver there", is_lasting=False)
    version = tensorflow.sysconfig.get_build_info().get("cuda_version", "0")
    libraries = Obstacle("TensorFlow cannot load its CUDA libraries", remedy)
    return _driver_obstacle("TensorFlow", version) or libraries


def _driver_obstacle(framework: str, cuda_version: str) -> Obstacle | None:
    """Initialize NVIDIA's driver, and compare it with the CUDA that a framework is built for."""
    try:
        driver = ctypes.CDLL(_DRIVER_LIBRARY)
    except OSError:
        return Obstacle(f"{framework} cannot load {_DRIVER_LIBRARY}", _DRIVER_REMEDY)
    if error := driver.cuInit(0):
        remedy = _DRIVER_REMEDY
        if error == _UNKNOWN_ERROR:
            remedy = (
                "This happens after a suspend. Reboot it, or run there: "
                "sudo rmmod nvidia_uvm && sudo modprobe nvidia_uvm"
            )
        elif error in _VERSION_MISMATCHES:
            remedy = "This happens after an update of the driver. Reboot it"
        return Obstacle(f"CUDA fails to start, with error {error}", remedy, is_lasting=False)
    version = ctypes.c_int()
    driver.cuDriverGetVersion(ctypes.pointer(version))
    # A driver also runs the later minor versions of its major version.
    if 0 < version.value // 1000 < int(cuda_version.partition(".")[0]):
        cause = f"its driver is too old for {framework} with CUDA {cuda_version}"
        return Obstacle(cause, _OLD_DRIVER_REMEDY)
    return None


def _variable_obstacle(name: str) -> Obstacle:
    return Obstacle(
        f"the run has {name}={os.environ[name]!r}",
        "Remove that variable from your shell, from --env or from the daemon there",
    )


def _first_obstacle(frameworks: list[str]) -> Obstacle | None:
    if os.environ.get("CUDA_VISIBLE_DEVICES") in {"", "-1"}:
        return _variable_obstacle("CUDA_VISIBLE_DEVICES")
    checks = {"torch": _torch_obstacle, "jax": _jax_obstacle, "tensorflow": _tensorflow_obstacle}
    # The command itself reports a missing framework.
    found = (checks[name]() for name in frameworks if find_spec(name))
    return next(filter(None, found), None)


def _main() -> None:
    signal.alarm(PROBE_S_MAX)  # the process that has started this one may die
    search_path = [base64.b64encode(os.fsencode(path)).decode() for path in sys.path]
    obstacle = _first_obstacle(sys.argv[1:])
    report = {
        "obstacle": f"{obstacle.cause}. {obstacle.remedy}" if obstacle else "",
        "is_lasting": obstacle is None or obstacle.is_lasting,
        "search_path": search_path,
    }
    sys.stdout.write(f"\n{REPORT_KEY}{json.dumps(report)}\n")
    sys.stdout.flush()
    os._exit(0)  # a framework can take seconds to shut down


if __name__ == "__main__":
    _main()
