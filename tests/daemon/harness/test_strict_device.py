"""The test device computes like the CPU and fails like a GPU."""

import copy
import os
from typing import Any

import pytest

from tests.support.device_runs import run_on_device

torch = pytest.importorskip("torch")


def train(device: str, optimizer_name: str, **options: Any) -> list[Any]:
    """Train for three steps, reloading the optimizer's state after each."""
    torch.manual_seed(1)
    nn = torch.nn
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2))
    model, inputs = model.to(device), torch.randn(6, 4).to(device)
    optimizer = getattr(torch.optim, optimizer_name)(model.parameters(), lr=0.1, **options)
    torch.manual_seed(2)
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), (inputs[:, 0] > 0).long()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5, foreach=options.get("foreach"))
        optimizer.step()
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    return [tensor.cpu() for tensor in model.state_dict().values()]


def compare_with_cpu() -> None:
    for name, options in [
        ("SGD", {"momentum": 0.9, "foreach": False}),
        ("SGD", {"momentum": 0.9, "foreach": True}),
        ("AdamW", {"foreach": False}),
        ("AdamW", {"foreach": True}),
        ("AdamW", {"fused": True}),
        ("Adafactor", {}),
    ]:
        results = train("strict", name, **options), train("cpu", name, **options)
        assert all(map(torch.equal, *results)), (name, options)

    def arithmetic(values: Any) -> list[Any]:
        bits = values.view(torch.int32).to(torch.int64)
        values[2:4].view(torch.uint8).bitwise_xor_(1)
        hashed = (bits * torch.arange(8, device=values.device) >> 3).sum()
        return [hashed, torch.stack([values.double().sqrt()] * 2), torch.cat([bits, bits ^ 5])]

    values = torch.rand(8)
    results = arithmetic(values.to("strict")), arithmetic(values)
    assert all(torch.equal(one.cpu(), other) for one, other in zip(*results, strict=True))


@pytest.mark.slow
def test_optimizers_and_arithmetic_give_the_bits_of_the_cpu() -> None:
    run_on_device(compare_with_cpu)


def provoke_faults() -> None:
    from tests.support.strict_device import COPIES, DEVICE, STATE, Copies  # noqa: PLC0415

    values = torch.ones(100).to(DEVICE)
    values[:10].cpu()
    values.sum().item()
    assert Copies(to_device=1, to_host=2, bytes_to_device=400, bytes_to_host=44) == COPIES
    assert STATE.used_bytes == 400

    with pytest.raises(RuntimeError, match="two devices"):
        values + torch.ones(100)
    with pytest.raises(TypeError, match="to numpy"):
        values.numpy()

    STATE.limit_bytes = 1000
    with pytest.raises(torch.OutOfMemoryError):
        torch.ones(200, device=DEVICE)

    weight = torch.ones(2, device=DEVICE, requires_grad=True)
    weight.register_post_accumulate_grad_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        weight.sum().backward()

    if (child := os.fork()) == 0:
        try:
            values.sum()
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0

    with pytest.raises(RuntimeError, match="device-side assert"):
        values[torch.tensor([100])]
    with pytest.raises(RuntimeError, match="device-side assert"):
        values.sum()


@pytest.mark.slow
def test_device_counts_copies_and_fails_like_a_gpu() -> None:
    run_on_device(provoke_faults)


def provoke_races() -> None:
    from tests.support.strict_device import DEVICE, StreamRaceError  # noqa: PLC0415

    gpu, values = torch.strict, torch.ones(4, device=DEVICE)
    side, pinned = gpu.Stream(), values.new_empty(4, device="cpu", pin_memory=True)
    with gpu.stream(side), pytest.raises(StreamRaceError, match="a copy does not wait"):
        pinned.copy_(values, non_blocking=True)

    def start_copy(target: object, source: object) -> None:
        side.wait_stream(gpu.current_stream())
        with gpu.stream(side):
            target.copy_(source, non_blocking=True)

    start_copy(pinned, values)
    gpu.current_stream().synchronize()
    assert pinned.isnan().all()
    side.record_event().synchronize()
    assert pinned.tolist() == [1] * 4

    start_copy(values, pinned)
    with pytest.raises(StreamRaceError, match="a kernel does not wait"):
        values.sum()
    pinned.zero_()
    with pytest.raises(StreamRaceError, match="changed during its copy"):
        side.synchronize()

    start_copy(pinned, values + 1)
    with pytest.raises(StreamRaceError, match="freed during its copy"):
        side.synchronize()


@pytest.mark.slow
def test_device_detects_missing_synchronization() -> None:
    run_on_device(provoke_races)
