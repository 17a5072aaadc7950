"""Selecting, probing and seeding a device, on the CPU and on the strict test device."""

import os
import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from greedw_p2p.compute.program_errors import ProgramError, is_out_of_memory  # noqa: E402
from greedw_p2p.compute.programs.host import ProgramHost  # noqa: E402
from greedw_p2p.compute.programs.seeding import seed_global_generators  # noqa: E402
from greedw_p2p.compute.pytorch import devices  # noqa: E402
from greedw_p2p.errors import DataSetError  # noqa: E402
from greedw_p2p.loading.main_file import open_program  # noqa: E402
from tests.support.device_runs import ON_DEVICE, run_on_device  # noqa: E402

from .conftest import MakeProgram, RunCommand  # noqa: E402
from .sources import CNN  # noqa: E402

without_gpu = pytest.mark.skipif(torch.accelerator.is_available(), reason="this machine has a GPU")


@pytest.fixture
def warned(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[str]:
    """Return the warnings of a machine that has NVIDIA's driver if ``tmp_path`` has ``nvidia``."""
    monkeypatch.setattr(devices, "NVIDIA_DRIVER", tmp_path / "nvidia")
    monkeypatch.setattr(devices, "_WSL_DRIVER", tmp_path / "wsl")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return []


@pytest.fixture
def host(warned: list[str]) -> ProgramHost:
    return ProgramHost(warn=warned.append)


@without_gpu
@pytest.mark.parametrize("driver", ["nvidia", "wsl"])
def test_auto_warns_about_the_cpu_only_if_the_machine_has_a_gpu(
    host: ProgramHost,
    warned: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    driver: str,
) -> None:
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: False)
    assert (devices.select_device(host), warned) == (torch.device("cpu"), [])
    assert host.device_description == "cpu (PyTorch has no CUDA support)"
    (tmp_path / driver).mkdir()
    devices.select_device(host)
    (warning,) = warned
    assert "has a GPU: PyTorch has no CUDA support" in warning
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    devices.select_device(host)
    assert warned == [warning]


@without_gpu
def test_auto_falls_back_to_the_cpu_if_the_gpu_runs_no_kernel(
    host: ProgramHost, warned: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert devices.select_device(host) == torch.device("cpu")
    assert host.device_description.startswith("cpu (cuda failed: ")
    assert "cuda failed: " in warned[0]


@without_gpu
def test_auto_names_a_driver_that_is_too_old(
    host: ProgramHost, warned: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_available() -> bool:
        warnings.warn("CUDA initialization: The NVIDIA driver is too old", stacklevel=1)
        return False

    monkeypatch.setattr(torch.cuda, "is_available", is_available)
    devices.select_device(host)
    assert "driver is too old" in host.device_description
    assert "driver is too old" in warned[0]


@pytest.mark.parametrize("name", ["cuda:77", "cuda:256", "xpu:77", "meta"])
def test_configured_device_that_does_not_work_is_an_error(name: str) -> None:
    host = ProgramHost(name)
    with pytest.raises(DataSetError, match=f"cannot compute on '{name}'") as error:
        devices.select_device(host)
    assert error.value.hint == "set the device to auto, or to cpu"


@pytest.mark.parametrize(
    ("error", "is_expected"),
    [
        (RuntimeError("CUDA error: out of memory"), True),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling cublasCreate"), True),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), True),
        (torch.OutOfMemoryError("no details"), True),
        (RuntimeError("CUDA error: an illegal memory access was encountered"), False),
        (ValueError("unknown label 'out of memory'"), False),
    ],
)
def test_lack_of_memory_is_recognized_for_each_allocator(
    error: Exception, is_expected: bool
) -> None:
    wrapped = ProgramError("the step failed")
    wrapped.__cause__ = error
    assert (is_out_of_memory(error), is_out_of_memory(wrapped)) == (is_expected, is_expected)


def test_configured_gpu_becomes_current_before_its_first_kernel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    current: list[int] = []

    def ones(size: int, device: Any) -> Any:
        assert current == [device.index]
        return SimpleNamespace(sum=lambda: SimpleNamespace(item=lambda: size, device=device))

    properties = SimpleNamespace(name="NVIDIA L4", total_memory=24 * 10**9)
    monkeypatch.setattr(torch, "ones", ones)
    monkeypatch.setattr(torch.cuda, "set_device", current.append)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    host = ProgramHost("cuda:1")
    assert devices.select_device(host) == torch.device("cuda:1")
    assert host.device_description == "cuda:1 (NVIDIA L4, 24 GB)"


def test_model_with_a_device_map_stays_and_other_failures_to_move_are_program_errors(
    make_program: MakeProgram,
) -> None:
    program, cpu = open_program(make_program(CNN)), torch.device("cpu")
    model = torch.nn.Sequential(torch.nn.Linear(2, 2, device="meta"))
    with pytest.raises(ProgramError, match=r"moving the model to cpu.* failed: .*meta") as error:
        devices.place_model(program, model, cpu)
    assert "model()" in error.value.hint
    model[0].hf_device_map = {"": "disk"}
    assert devices.place_model(program, model, cpu) is model


def use_the_device(path: Path) -> None:
    from tests.support.strict_device import DEVICE, STATE  # noqa: PLC0415

    device = devices.select_device(host := ProgramHost())
    assert device == DEVICE
    assert host.device_description == "strict:0 (test device, 17.2 GB)"

    for seed in (5, 6):
        seed_global_generators(seed)
        assert torch.rand(3, device=device).cpu().equal(torch.rand(3))

    values, on_host = torch.ones(2, 2, device=device), torch.ones(2, 2)
    pack = torch.nn.utils.rnn.pack_padded_sequence
    for mistake, remedy in [
        (lambda: values + on_host, "the batch's device"),
        (values.numpy, ".cpu() before .numpy()"),
        (lambda: pack(values, values[0].long()), "lengths.cpu()"),
    ]:
        with pytest.raises((RuntimeError, TypeError)) as caught:
            mistake()
        hint = devices.device_hint(caught.value, device)
        assert remedy in hint
        assert 'device = "cpu"' in hint
        assert not devices.device_hint(caught.value, torch.device("cpu"))
    assert not devices.device_hint(ValueError("bad label"), device)

    devices.request_determinism(torch.device("cpu"))
    assert not torch.are_deterministic_algorithms_enabled()
    torch.set_float32_matmul_precision("high")
    devices.request_determinism(device)
    assert torch.is_deterministic_algorithms_warn_only_enabled()
    assert not torch.backends.cudnn.allow_tf32
    assert not torch.backends.cuda.matmul.allow_tf32
    assert os.environ["CUBLAS_WORKSPACE_CONFIG"]

    program = open_program(path)
    assert devices.place_model(program, torch.nn.Linear(2, 2), device).weight.device == device
    limit, STATE.limit_bytes = STATE.limit_bytes, 0
    with pytest.raises(ProgramError, match=r"model's 4 MB do not fit .* strict:0") as error:
        devices.place_model(program, torch.nn.Linear(1000, 1000), device)
    assert is_out_of_memory(error.value)
    assert not devices.is_lost(device)

    STATE.limit_bytes = limit
    with pytest.raises(RuntimeError):
        torch.nn.functional.cross_entropy(values, torch.tensor([0, 7]).to(device))
    assert devices.is_lost(device)
    assert not devices.is_lost(torch.device("cpu"))


@pytest.mark.slow
def test_accelerator_is_selected_seeded_probed_and_its_errors_are_explained(
    make_program: MakeProgram,
) -> None:
    run_on_device(use_the_device, make_program(CNN))


@pytest.mark.slow
def test_check_names_the_device(make_program: MakeProgram, run_greedw: RunCommand) -> None:
    done = run_greedw("check", make_program(ON_DEVICE + CNN), "--batch", 8)
    assert done.returncode == 0, done.stderr
    assert "\ndevice: strict:0 (test device, 17.2 GB)\n" in done.stdout
    assert "every machine needs torch" in done.stdout
