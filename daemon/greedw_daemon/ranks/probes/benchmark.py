"""Times a matrix product on a node's device, to place ranks that have never run.

The daemon starts ``python -m greedw_daemon.ranks.probes.benchmark DEVICE`` with the job's
interpreter. The last line of its output has the microseconds for 10**12 multiplications, and the
device's memory.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import Final

import numpy as np

from greedw_daemon.ranks.probes.device_memory import peak_and_free_bytes

_DURATION_S: Final = 0.5
"""Long enough for an idle GPU to raise its clock."""

_CPU_SIZE: Final = 512
_GPU_SIZE: Final = 4096


def measure(device: str) -> tuple[int, int]:
    """Return the time and the memory of a device. ``auto`` selects a GPU if PyTorch finds one."""
    if device == "cpu" or not find_spec("torch"):
        return _measure_cpu()
    import torch  # noqa: PLC0415 - optional

    if device == "auto" and not torch.accelerator.is_available():
        return _measure_cpu()
    gpu = torch.accelerator.current_accelerator() if device == "auto" else torch.device(device)
    values = torch.randn(_GPU_SIZE, _GPU_SIZE, device=gpu)
    product_us = _time_us(lambda: float((values @ values)[0, 0]), _GPU_SIZE)
    return product_us, sum(peak_and_free_bytes(torch.get_device_module(gpu)))


def _measure_cpu() -> tuple[int, int]:
    matrix = np.ones((_CPU_SIZE, _CPU_SIZE), np.float32)
    product_us = _time_us(partial(np.matmul, matrix, matrix), _CPU_SIZE)
    return product_us, sum(peak_and_free_bytes(None))


def _time_us(multiply: Callable[[], object], size: int) -> int:
    """Scale the shortest of many products, which other processes have delayed the least."""
    multiply()
    times_s, end_s = list[float](), time.perf_counter() + _DURATION_S
    while (began_s := time.perf_counter()) < end_s or not times_s:
        multiply()
        times_s.append(time.perf_counter() - began_s)
    return max(round(min(times_s) * 1e6 * 10**12 / size**3), 1)


if __name__ == "__main__":
    sys.stdout.write("\n{} {}\n".format(*measure(sys.argv[1])))
