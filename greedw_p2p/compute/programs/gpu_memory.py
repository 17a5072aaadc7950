"""The free memory of a PyTorch device."""

from typing import Any

import psutil


def free_and_total_bytes(module: Any, device: object = None) -> tuple[int, int]:  # noqa: ANN401
    """Return ``mem_get_info`` of a module like ``torch.cuda``, and raise its errors.

    NVIDIA's integrated GPUs use main memory. Their driver counts the page cache as used, although
    the kernel frees it on demand. Those of AMD have a separate part of main memory.
    """
    free_bytes, total_bytes = module.mem_get_info(device)
    describe = getattr(module, "get_device_properties", None)
    properties = describe and describe(device)
    is_amd = str(getattr(properties, "gcnArchName", "")).startswith("gfx")
    if getattr(properties, "is_integrated", False) and not is_amd:
        free_bytes = max(free_bytes, min(psutil.virtual_memory().available, total_bytes))
    return free_bytes, total_bytes
