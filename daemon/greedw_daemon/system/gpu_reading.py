"""Reads a GPU's memory and load. Scripts import ``gpus.py``, which must not load the records."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

from greedw_daemon.system.gpus import own_gpu
from greedw_daemon.system.nvidia import (
    QUERY_TIMEOUT_S,
    NvidiaGpu,
    gpu_order,
    number_in,
    query_nvidia,
)
from greedw_p2p.cluster.whole_runs.gpu_watch import GpuReading
from greedw_p2p.limits import MIB

_PCI_DEVICES: Final = Path("/sys/bus/pci/devices")

_INTEGRATED: Final = re.compile(r"\b(GB10|Jetson|nvgpu|Orin|Tegra|Thor|Xavier)\b")
"""The GPUs that use main memory. The driver reports no memory for them, nor for a failed card."""


def read_gpu(
    device: str, environment: Mapping[str, str], timeout_s: float = QUERY_TIMEOUT_S
) -> GpuReading | None:
    """Query a node's GPU; None unless NVIDIA's driver answers in time. This blocks.

    A query would wake a laptop's suspended GPU, which is idle by definition.
    """
    gpu = gpu_order(environment).find(own_gpu(device, environment))
    if gpu is None:
        return None
    total_bytes = (gpu.memory_mib or 0) * MIB
    if total_bytes and _is_suspended(gpu):
        return GpuReading(gpu.name, total_bytes, 0, 0)
    for line in query_nvidia("uuid,memory.used,utilization.gpu", timeout_s):
        uuid, _, values = line.strip().partition(", ")
        used, _, load = values.partition(", ")
        if uuid == gpu.uuid:
            used_bytes = (number_in(used, "MiB") or 0) * MIB
            if not total_bytes and _INTEGRATED.search(gpu.name):
                memory = psutil.virtual_memory()
                total_bytes, used_bytes = memory.total, memory.total - memory.available
            return GpuReading(gpu.name, total_bytes, used_bytes, number_in(load, "%"))
    return None


def _is_suspended(gpu: NvidiaGpu) -> bool:
    address = gpu.bus_id.lower().removeprefix("0000")  # the kernel's domain has four digits
    try:
        return (_PCI_DEVICES / address / "power/runtime_status").read_bytes() == b"suspended\n"
    except OSError:  # as under WSL2
        return False
