"""The memory of the device on which a process trains."""

# ruff: noqa: ANN401

from typing import Any, Final

from greedw_daemon.system import proc_files
from greedw_daemon.system.measurements import available_bytes
from greedw_p2p.compute.programs.gpu_memory import free_and_total_bytes
from greedw_p2p.limits import MIB

_CONTEXT_BYTES: Final = 512 * MIB
"""The driver's memory for each process on a GPU, which PyTorch does not count."""


def peak_and_free_bytes(gpu_module: Any, earlier_peak_bytes: int = 0) -> tuple[int, int]:
    """Return this process's peak, and the free memory at that peak; zeros if they are unknown.

    ``gpu_module`` is a module like ``torch.cuda``, or None for the host's memory. A script may
    reset PyTorch's peak, so the caller keeps the earlier one.
    """
    if gpu_module is None:
        return proc_files.peak_rss_bytes(), available_bytes(if_unknown=0)
    try:
        held_bytes = _CONTEXT_BYTES + gpu_module.memory_reserved()
        allocated_bytes = _CONTEXT_BYTES + gpu_module.max_memory_allocated()
        free_bytes = free_and_total_bytes(gpu_module)[0]
    except (AttributeError, RuntimeError):  # not every kind of GPU has these statistics
        return 0, 0
    peak_bytes = max(held_bytes, allocated_bytes, earlier_peak_bytes)
    return peak_bytes, max(free_bytes - (peak_bytes - held_bytes), 0)
