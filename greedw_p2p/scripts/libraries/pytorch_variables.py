"""The environment variables of PyTorch that the other machines get without ``--env``.

A worker imports PyTorch before the script's first line, so the script's own assignments come too
late there. The job therefore has the values with which the user's process has imported PyTorch.
"""

import os
from collections.abc import Mapping
from typing import Final

PYTORCH_SWITCHES: Final = frozenset({
    "PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF",
    "PYTORCH_JIT", "TORCH_COMPILE_DISABLE", "TORCH_DISABLE_NATIVE_JIT", "TORCHDYNAMO_DISABLE",
    "CUBLAS_WORKSPACE_CONFIG", "NVIDIA_TF32_OVERRIDE", "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE",
})  # fmt: skip
"""The settings of the allocator, the compilers and the kernels. A shell's other variables, such as
``TORCH_CUDA_ARCH_LIST``, may describe its own machine."""


def is_pytorch_variable(name: str) -> bool:
    """Return whether PyTorch may read a variable, in Python or in native code."""
    return name in PYTORCH_SWITCHES or name.startswith(("PYTORCH_", "TORCH"))


def assigned_pytorch_variables(at_start: Mapping[str, str]) -> dict[str, str]:
    """Return PyTorch's variables that this process has changed, except for paths."""
    return {
        name: value
        for name, value in os.environ.items()
        if is_pytorch_variable(name)
        and value != at_start.get(name)
        and os.sep not in value
        and not name.endswith("DIR")
    }
