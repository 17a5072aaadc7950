"""The free memory of integrated GPUs, with an object in place of ``torch.cuda``."""

from types import SimpleNamespace

import pytest

from greedw_daemon.ranks.probes.device_memory import peak_and_free_bytes

GIB = 2**30


def gpu_beside_a_full_page_cache(monkeypatch, **properties):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=100 * GIB))
    return SimpleNamespace(
        get_device_properties=lambda _: SimpleNamespace(**properties),
        mem_get_info=lambda _: (GIB // 2, 120 * GIB),
        **dict.fromkeys(("memory_reserved", "max_memory_reserved", "max_memory_allocated"), no_use),
    )


def no_use(*_):
    return 0


@pytest.mark.parametrize(
    ("properties", "free_bytes"),
    [
        ({"is_integrated": 1, "gcnArchName": "NVIDIA GB10"}, 100 * GIB),
        ({"is_integrated": 1, "gcnArchName": "gfx1151"}, GIB // 2),
        ({"is_integrated": 0}, GIB // 2),
        ({}, GIB // 2),
    ],
)
def test_page_cache_is_free_only_for_a_gpu_that_uses_main_memory(
    monkeypatch, properties, free_bytes
):
    module = gpu_beside_a_full_page_cache(monkeypatch, **properties)
    assert peak_and_free_bytes(module)[1] == free_bytes


@pytest.mark.slow
@pytest.mark.parametrize("is_integrated", [True, False])
def test_page_cache_does_not_prevent_the_hand_over(monkeypatch, is_integrated):
    torch = pytest.importorskip("torch")
    from greedw_p2p.compute.pytorch.offloading import _MemoryMeter  # noqa: PLC0415

    module = gpu_beside_a_full_page_cache(monkeypatch, is_integrated=is_integrated)
    monkeypatch.setattr(torch, "get_device_module", lambda _: module)
    assert _MemoryMeter(torch.device("cuda")).measure().has_room_for_context == is_integrated
