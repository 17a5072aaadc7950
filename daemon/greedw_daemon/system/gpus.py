"""The machine's GPUs, found without loading CUDA. Only those of NVIDIA are counted."""

import subprocess
from collections.abc import Mapping
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Final

GPUS_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"

ALL_GPUS: Final = frozenset({"auto", "cuda"})
"""The values of the setting ``device`` that use every visible GPU."""

_DEVICE_FILES: Final = ("nvidia*", "nvhost*", "kfd", "dxg", "dri/renderD*", "accel*", "davinci*")
"""The files in /dev of NVIDIA, Jetson, AMD, WSL, Intel and other accelerators."""

_QUERY: Final = ("nvidia-smi", "--query-gpu=uuid", "--format=csv,noheader")
_QUERY_TIMEOUT_S: Final = 60.0
"""Without persistence mode, the driver takes seconds to initialize each GPU."""


@cache
def installed_gpus() -> int:
    """Return the number of GPUs that the driver reports. Only the first call blocks."""
    try:
        result = subprocess.run(  # noqa: S603 - a fixed command
            _QUERY,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_QUERY_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return 0
    return sum(line.startswith(b"GPU-") for line in result.stdout.splitlines())


def is_cpu_only(device: str, device_files: Path = Path("/dev")) -> bool:
    """Return whether a process with this setting ``device`` certainly finds no GPU of any make."""
    if device != "auto":
        return device == "cpu"
    return not (installed_gpus() or any(any(device_files.glob(one)) for one in _DEVICE_FILES))


def visible_gpus(environment: Mapping[str, str]) -> list[str]:
    """Return the value of ``GPUS_VARIABLE`` for each GPU that a process sees, in CUDA's order."""
    if not (count := installed_gpus()) or GPUS_VARIABLE not in environment:
        return list(map(str, range(count)))

    def is_valid(gpu: str) -> bool:
        return int(gpu) < count if gpu.isdecimal() else gpu.startswith(("GPU-", "MIG-"))

    # CUDA ignores the first invalid item and all later ones.
    listed = map(str.strip, environment[GPUS_VARIABLE].split(","))
    return list(dict.fromkeys(takewhile(is_valid, listed)))


def isolate_gpu(device: str, environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return a device's name after all other GPUs are hidden, and the variables that hide them.

    An index without a GPU stays unchanged, so that PyTorch reports it.
    """
    gpus = visible_gpus(environment)
    kind, _, index = device.partition(":")
    if gpus and kind not in ALL_GPUS:
        return device, {GPUS_VARIABLE: ""}
    if len(gpus) <= max(int(index or 0), 1):
        return device, {}
    return kind, {GPUS_VARIABLE: gpus[int(index or 0)]}
