"""Adapts a script to this machine's device, or explains why the device cannot run it."""

import re
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Final

from greedw_p2p.compute.program_errors import ProgramError, UnsuitableDeviceError
from greedw_p2p.compute.pytorch.devices import available_types

_DEVICE_ERRORS: Final = re.compile(
    r"doesn't support bf16|does not support bfloat16|bf16 mixed precision requires"
    r"|fp16 mixed precision (requires|is not supported)|tf32 requires Ampere"
    r"|FlashAttention only supports|Flash ?Attention ?\d? is not available on CPU"
    r"|not compiled with CUDA enabled|No CUDA GPUs are available|Found no NVIDIA driver"
    r"|No supported gpu backend found|Accelerator` can not run on your system"
    r"|no kernel image is available|not implemented for '(Half|BFloat16)'"
)
"""The messages of PyTorch and the frameworks for a missing GPU, and for one that is too old."""

_COMPILER_ERRORS: Final = re.compile(
    r"Failed to find C(\+\+)? compiler|No working C\+\+ compiler"
    r"|Python\.h(: No such file|' file not found)"
    r"|/(cuda|hip)_utils\.[^\n]* returned non-zero exit status"
)
"""The messages of Triton and Inductor. Without ``Python.h``, Triton reports only its command."""


def allow_cpu(arguments: Any) -> None:  # noqa: ANN401
    """Let a machine without a GPU accept ``TrainingArguments`` that are written for one."""
    if (arguments.bf16 or arguments.bf16_full_eval or arguments.tf32) and not available_types():
        arguments.use_cpu, arguments.tf32 = True, None


@contextmanager
def naming_unsuitable_device() -> Generator[None]:
    """Convert a ProgramError that only this machine's device causes to UnsuitableDeviceError."""
    try:
        yield
    except UnsuitableDeviceError:
        raise
    except ProgramError as error:
        line = str(error).partition("\n")[0]
        # torch.compile wraps these errors, and a ProgramError has only the start of a long text.
        if _COMPILER_ERRORS.search("".join(traceback.format_exception(error, limit=0))):
            raise UnsuitableDeviceError(
                "its kernels cannot be compiled, probably because gcc, g++ or python3-dev is "
                f"missing: {line}",
                hint="install them on that machine, as in: sudo apt install gcc g++ python3-dev",
            ) from error
        if not _DEVICE_ERRORS.search(line):
            raise
        raise UnsuitableDeviceError(
            line, hint="let the script choose its device and precision by what the machine has"
        ) from error
