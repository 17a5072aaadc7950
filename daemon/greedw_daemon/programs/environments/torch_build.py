"""Chooses the build of PyTorch for this machine, as a value of uv's ``--torch-backend``."""

import os
import re
import shutil
from typing import Final

from greedw_daemon.system.gpus import query_nvidia
from greedw_p2p.shipping.distributions import Inventory

_INDEX_VARIABLES: Final = (
    "UV_TORCH_BACKEND", "UV_DEFAULT_INDEX", "UV_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL",
    "UV_FIND_LINKS", "UV_OFFLINE",
)  # fmt: skip
"""Variables with which the machine's owner chooses the source of PyTorch."""

_BACKEND: Final = re.compile(r"cpu|xpu|cu\d+|rocm[\d.]+")

_MAXWELL: Final = 50
_TURING: Final = 75
_BLACKWELL: Final = 100
"""Compute capabilities. Builds for CUDA 12.6 have kernels from Maxwell until before Blackwell, and
later builds only from Turing on."""

_CUDA_12_DRIVER: Final = 525
_CUDA_13_DRIVER: Final = 580


def torch_backend(base: Inventory) -> str:
    """Return the name of the base's PyTorch build, or else of a build for the machine's GPUs.

    The result is empty if PyTorch's packages come from the same index as all others.
    """
    if any(map(os.environ.get, _INDEX_VARIABLES)):
        return ""
    if "torch" in base.versions:
        tag = base.versions["torch"].local or ""
        return tag if _BACKEND.fullmatch(tag) else ""
    # uv's "auto" takes the newest build that the driver can load, whatever the GPU's age.
    gpus = _nvidia_gpus()
    usable = [(capability, driver) for capability, driver in gpus if capability >= _MAXWELL]
    if not usable:
        return "cpu" if gpus else "auto"
    (oldest, driver), (newest, _) = min(usable), max(usable)
    if not shutil.which("nvidia-smi"):  # under WSL2, uv would then find no GPU
        return _cuda_build(newest, driver)
    is_old = oldest < _TURING and newest < _BLACKWELL
    return "cu126" if is_old and driver >= _CUDA_12_DRIVER else "auto"


def _cuda_build(capability: int, driver: int) -> str:
    if capability >= _BLACKWELL:
        return "cu130" if driver >= _CUDA_13_DRIVER else "cu128"
    return "cu126" if driver >= _CUDA_12_DRIVER else "cu118"


def _nvidia_gpus() -> list[tuple[int, int]]:
    """Return each GPU's compute capability, such as 61, with the driver's major version."""
    output = "\n".join(query_nvidia("compute_cap,driver_version"))
    rows = re.findall(r"(?m)^(\d+)\.(\d), *(\d+)", output)
    return [(int(major + minor), int(driver)) for major, minor, driver in rows]
