"""The choice of the frameworks' builds, with a script in place of nvidia-smi."""

import os

import pytest
from packaging.requirements import Requirement

from greedw_daemon.programs.environments.gpu_builds import (
    NvidiaGpus,
    TorchBuild,
    for_this_machine,
    gpu_extras,
    torch_build,
)
from greedw_p2p.compute.shipping.distributions import Inventory
from tests.daemon.programs.environments.conftest import install


@pytest.fixture
def set_gpus(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("UV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("platform.machine", lambda: "x86_64")

    def set_gpus(text):
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho '{text}'")
        (tmp_path / "nvidia-smi").chmod(0o755)

    return set_gpus


def build_for(*requirements):
    return torch_build(Inventory([]), list(map(Requirement, requirements)), NvidiaGpus.query())


@pytest.mark.parametrize(
    ("gpus", "backend"),
    [
        ("6.1, 580.65.06", "cu126"),
        ("8.6, 580.65.06\n7.0, 580.65.06", "cu126"),
        ("7.5, 580.65.06", ""),
        ("8.9, 575.57.08", "cu126"),
        ("12.0, 575.57.08", "cu128"),
        ("12.0, 580.65.06", ""),
        ("12.0, 580.65.06\n6.1, 580.65.06", "cu130"),
        ("6.1, 515.43.04", "cu118"),
        ("3.5, 470.256.02", "cpu"),
        ("No devices were found", "auto"),
    ],
)
def test_build_has_kernels_for_the_gpu_unless_the_owner_has_chosen_one(
    tmp_path, monkeypatch, set_gpus, gpus, backend
):
    assert build_for().backend == "auto"
    set_gpus(gpus)
    assert build_for().backend == backend
    install(tmp_path, "torch", "2.9+cu130")
    assert torch_build(Inventory([str(tmp_path)]), (), NvidiaGpus.query()).backend == "cu130"
    monkeypatch.setenv("UV_TORCH_BACKEND", "cu118")
    assert build_for().backend == ""


@pytest.mark.parametrize(
    ("gpu", "required", "backend", "has_substitute"),
    [
        ("8.9, 580.1", "torch==2.14.1", "", True),
        ("8.9, 580.1", "torch==2.15.*", "", True),
        ("8.9, 580.1", "torch<3", "", True),
        ("8.9, 580.1", "transformers==5.0", "", True),
        ("8.9, 575.1", "torch==2.15.0", "cu126", False),
        ("6.1, 580.1", "torch==2.15.0", "cu126", False),
        ("6.1, 580.1", "torch==2.9.1", "cu126", False),
        ("6.1, 580.1", "torch==2.7.1", "", True),
        ("8.6, 580.1", "torch>=2,<2.6", "", True),
        ("8.6, 515.1", "torch~=2.1.0", "cu118", False),
        ("8.6, 580.1", "torch==2.0.1", "", True),
        ("8.6, 580.1", "torch<2", "", True),
        ("8.6, 580.1", "torch==1.12.1", "cu113", False),
        ("12.0, 580.1", "torch==2.7.1", "cu128", False),
        ("12.0, 580.1", "torch==2.8.0", "", True),
    ],
)
def test_backend_has_the_required_release(set_gpus, gpu, required, backend, has_substitute):
    set_gpus(gpu)
    assert build_for(required) == TorchBuild(backend, has_substitute)


@pytest.mark.parametrize(
    ("gpu", "required", "backend", "has_substitute"),
    [
        ("12.1, 580.1", "torch==2.9.1", "cu130", False),
        ("9.0, 580.1", "torch==2.13.0", "cu130", True),
        ("9.0, 580.1", "torch==2.7.1", "cu126", False),
        ("9.0, 580.1", "torch", "cu126", True),
    ],
)
def test_arm_machine_never_prefers_the_default_build_which_may_lack_cuda(
    set_gpus, monkeypatch, gpu, required, backend, has_substitute
):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    set_gpus(gpu)
    assert build_for(required) == TorchBuild(backend, has_substitute)


@pytest.mark.parametrize(
    ("gpu", "required", "backend"),
    [
        ("8.6, 515.1", "torch>=2,<2.6", "cu118"),
        ("8.6, 515.1", "torch<2", "cu117"),
        ("7.5, 580.1", "torch==1.12.1", ""),
    ],
)
def test_old_release_gets_a_backend_only_if_its_default_does_not_suit(
    set_gpus, gpu, required, backend
):
    set_gpus(gpu)
    assert build_for(required).backend == backend


def test_jax_uses_the_cuda_of_pytorch(tmp_path, set_gpus):
    install(tmp_path, "jax", "0.10.2", extras={"cuda12": [], "cuda13": []})
    install(tmp_path, "nvidia_cudnn_cu13", "9")
    set_gpus("8.6, 580.1")
    (extra,) = gpu_extras(Inventory([str(tmp_path)]), ["jax"], NvidiaGpus.query())
    assert extra.extras == {"cuda13"}


def test_mirror_serves_pytorch_only_if_its_build_suits_the_gpu(set_gpus, monkeypatch):
    monkeypatch.setenv("UV_DEFAULT_INDEX", "https://mirror.example/simple")
    assert build_for() == TorchBuild()
    set_gpus("8.9, 580.1")
    assert build_for() == TorchBuild()
    set_gpus("6.1, 580.1")
    assert build_for() == TorchBuild("cu126", has_substitute=False)
    monkeypatch.setenv("UV_DEFAULT_INDEX", "https://mirror.example/whl/cu126")
    assert build_for() == TorchBuild()


def test_jax_and_tensorflow_get_the_hosts_extras_instead_of_the_submitters(tmp_path, set_gpus):
    install(tmp_path, "jax", "0.10.2", extras={"cuda12": [], "cuda13": []})
    install(tmp_path, "tensorflow", "2.20")

    def extras(*used):
        return list(map(str, gpu_extras(Inventory([str(tmp_path)]), used, NvidiaGpus.query())))

    def own(text):
        return str(for_this_machine(Requirement(text), NvidiaGpus.query()))

    assert extras("jax", "tensorflow") == []
    assert [own("jax[cuda13,k8s]>0.4"), own("tensorflow-cpu")] == ["jax[k8s]>0.4", "tensorflow-cpu"]
    set_gpus("8.6, 580.1")
    assert extras("jax", "tensorflow") == ["tensorflow[and-cuda]==2.20", "jax[cuda12]==0.10.2"]
    assert own("tensorflow-cpu==2.20") == "tensorflow==2.20"
    install(tmp_path, "jax_cuda13_plugin", "0.10.1")
    assert extras("jax") == ["jax[cuda13]==0.10.2"]
    set_gpus("6.1, 580.1")
    assert extras("jax") == ["jax[cuda12]==0.10.2"]
