"""The distributions whose right build depends on a machine's GPU."""

import re
from typing import Final

FRAMEWORKS: Final = {
    "torch": "torch",
    "jax": "jax",
    "tensorflow": "tensorflow",
    "tensorflow-cpu": "tensorflow",
}
"""The module of each framework's distribution."""

FRAMEWORK_CHOOSERS: Final = frozenset({"keras", "transformers"})
"""The libraries that use an installed framework without requiring one."""

_GPU_LIBRARY: Final = re.compile(
    r"nvidia-(cublas|cuda|cudnn|cufft|cufile|curand|cusolver|cusparse|nccl|nvjitlink|nvshmem|nvtx"
    r"|nvvm).*|(pytorch-)?triton(-(rocm|xpu))?|cuda-(bindings|pathfinder|toolkit)"
    r"|jax-(cuda|rocm)\d+-.*"
)


def is_gpu_library(distribution: str) -> bool:
    """Return whether a framework's build brings a distribution, in a version of its own choice."""
    return bool(_GPU_LIBRARY.fullmatch(distribution))
