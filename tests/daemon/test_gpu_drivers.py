"""The drivers of WSL2, AMD and NVIDIA, with files and scripts in their place."""

import asyncio
import os

import pytest

from greedw_cli.diagnosis import device
from greedw_daemon.programs.environments.gpu_builds import NvidiaGpus, torch_build
from greedw_daemon.ranks.hosting.process import PreparedProgram, gpu_obstacle
from greedw_daemon.system import gpus, nvidia
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.shipping.distributions import Inventory
from tests.support.nvidia_driver import forget_gpus


@pytest.fixture(autouse=True)
def _no_driver(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("UV_", "HIP_", "ROCR_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(nvidia, "WSL_LIBRARIES", tmp_path)
    for name in ("_AMD_DEVICE", "_AMD_NODES"):
        monkeypatch.setattr(gpus, name, tmp_path)
    forget_gpus()
    yield
    forget_gpus()


@pytest.mark.parametrize(
    ("gpu", "build"), [("8.6, 572.1", "cu126"), ("12.0, 572.1", "cu128"), ("12.0, 581.1", "")]
)
def test_gpu_under_wsl_is_found_without_the_path(tmp_path, gpu, build):
    tool = tmp_path / "nvidia-smi"
    tool.write_text(f"#!/bin/sh\ncase $1 in *uuid) echo GPU-a;; *) echo {gpu};; esac")
    tool.chmod(0o755)

    assert gpus.visible_gpus({}) == ["0"]
    assert torch_build(Inventory([]), (), NvidiaGpus.query()).backend == build


def test_doctor_names_the_limits_of_wsl(tmp_path, monkeypatch):
    monkeypatch.setattr(device, "WSL_LIBRARIES", tmp_path)

    finding = device.evaluate_device(device.DeviceReport("cuda:0", gpu="cuda:0"), is_hidden=False)

    assert finding.verdict == "ok"
    assert ".wslconfig" in finding.advice


def test_process_sees_one_of_several_amd_gpus_unless_the_owner_has_chosen(tmp_path, monkeypatch):
    for number, units in enumerate((0, 192, 192)):
        assert gpus.isolate_gpu("auto", {}) == ("auto", {})
        (node := tmp_path / str(number)).mkdir()
        (node / "properties").write_text(f"cpu_cores_count 0\nsimd_count {units}\n")

    assert gpus.visible_gpus({}) == ["0", "1"]
    assert gpus.isolate_gpu("cuda:1", {}) == ("cuda", {gpus.GPUS_VARIABLE: "1"})
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "1")
    assert gpus.isolate_gpu("auto", {}) == ("auto", {})


def test_amd_gpu_is_found_alone_and_an_integrated_one_gets_no_node(tmp_path):
    assert not gpus.may_have_gpu({})
    for units, version in (192, 110000), (4, 100306):
        node = tmp_path / str(version)
        node.mkdir()
        (node / "properties").write_text(f"simd_count {units}\ngfx_target_version {version}\n")

        assert gpus.may_have_gpu({})
        assert gpus.visible_gpus({}) == []


@pytest.mark.slow
def test_pytorch_of_a_job_says_why_it_uses_no_gpu(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setenv(gpus.GPUS_VARIABLE, "")

    obstacle = asyncio.run(gpu_obstacle(PreparedProgram(tmp_path, WorkerResources(), {})))

    assert obstacle.startswith(("PyTorch has no CUDA support", "PyTorch finds no GPU"))
