"""Devices, 16-bit models and a program's own optimizer in ``export`` and ``predict``."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors import safe_open

from greedw_cli.models import trained_program
from greedw_cli.models.checkpoint_choice import load_checkpoint
from greedw_cli.models.export_program import export_program
from greedw_cli.models.predict_program import predict_with_program
from greedw_daemon.system import system_calls
from greedw_p2p.compute.snapshot import Snapshot, SnapshotContent, write_snapshot
from greedw_p2p.description.kinds import MNIST_2NN, PROGRAM
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import StateDigest
from tests.support.programs.trained import Train, json_output
from tests.support.programs.trained import state_dir as state_dir
from tests.support.programs.trained import train as train

from .conftest import RunCommand
from .sources import CNN, HEAD

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.usefixtures("fork_pytorch", "fork_scripts")

BFLOAT16 = """
class Net(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.register_buffer("scale", torch.full((6,), 0.5))
    def forward(self, x):
        return super().forward(x.bfloat16() * self.scale)
def model(): return Net().bfloat16()
"""


def test_bfloat16_model_with_a_constant_buffer_is_exported_and_predicts(
    train: Train, state_dir: Path, tmp_path: Path, run_greedw: RunCommand
) -> None:
    train(HEAD + BFLOAT16)
    for name in ("model.pt", "model.npz"):
        json_output(run_greedw("export", "--state-dir", state_dir, "-o", tmp_path / name, "--json"))
    tensors = torch.load(tmp_path / "model.pt")
    assert {name: tensor.dtype for name, tensor in tensors.items()} == dict.fromkeys(
        ("weight", "bias", "scale"), torch.bfloat16
    )
    with np.load(tmp_path / "model.npz") as arrays:
        assert all(arrays[name].tolist() == tensors[name].tolist() for name in tensors)
    rows = torch.randn(42, 6, generator=torch.Generator().manual_seed(1))[34:].bfloat16()
    expected = torch.nn.functional.linear(rows / 2, tensors["weight"], tensors["bias"])
    answer = json_output(run_greedw("predict", "--state-dir", state_dir, "--json"))
    np.testing.assert_allclose(answer["predictions"], expected.float(), atol=0.01)


@pytest.mark.slow
def test_predict_leaves_the_gpu_to_a_running_program_unless_a_device_is_given(
    train: Train, state_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """
import os
def predict(model, batch): return [os.environ["CUDA_VISIBLE_DEVICES"]] * len(batch[0])
"""
    train(CNN + source)
    loaded = load_checkpoint(state_dir, None)
    monkeypatch.setenv("GREEDW_DEVICE", "cuda:77")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    running = {"train-2": PROGRAM}
    monkeypatch.setattr(trained_program, "running_jobs", lambda _: running)
    assert set(predict_with_program(state_dir, loaded, ()).entries) == {""}
    with pytest.raises(DataSetError, match="cannot compute on 'cuda:78'"):
        predict_with_program(state_dir, loaded, (), device="cuda:78")
    running["train-2"] = MNIST_2NN
    with pytest.raises(DataSetError, match="cannot compute on 'cuda:77'"):
        predict_with_program(state_dir, loaded, ())


@pytest.mark.slow
def test_prediction_that_needs_a_gpu_gets_it_after_the_remedy(
    train: Train, state_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """
import os
def predict(model, batch):
    assert os.environ["CUDA_VISIBLE_DEVICES"], "no GPU"
    return [1] * len(batch[0])
"""
    train(CNN + source)
    loaded = load_checkpoint(state_dir, None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setattr(trained_program, "running_jobs", lambda _: {"train-2": PROGRAM})
    with pytest.raises(DataSetError, match="no GPU") as refused:
        predict_with_program(state_dir, loaded, ())
    assert "add --device auto" in refused.value.hint

    assert set(predict_with_program(state_dir, loaded, (), device="auto").entries) == {1}


def test_invalid_device_option_is_rejected(
    train: Train, state_dir: Path, tmp_path: Path, run_greedw: RunCommand
) -> None:
    train(CNN)
    for command in (["predict"], ["export", "-o", tmp_path / "model.pt"]):
        done = run_greedw(*command, "--state-dir", state_dir, "--device", "gpu")
        assert done.returncode != 0
        assert "--device 'gpu' is not a valid device" in done.stderr


def snapshot_with(tensors: dict[str, Any], tree: str) -> Snapshot:
    from greedw_p2p.compute.pytorch.tensor_io import array_of  # noqa: PLC0415 - imports PyTorch

    descriptor = system_calls.memfd_create("snapshot", system_calls.MFD_CLOEXEC)
    content = SnapshotContent([array_of(*pair) for pair in tensors.items()], {"optimizer": tree})
    write_snapshot(descriptor, content, StateDigest(bytes(16)))
    return Snapshot(descriptor)


def test_state_of_the_programs_optimizer_is_exported_and_its_absence_is_reported(
    train: Train, state_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train(CNN)
    tensors = {
        "optimizer.0.state.0.exp_avg": torch.rand(8, 6).bfloat16(),
        "optimizer.0.state.0.step": torch.tensor(2.0),
    }
    tree, output = json.dumps({"dict": [["steps", 2]]}), tmp_path / "model.safetensors"
    loaded = load_checkpoint(state_dir, None)
    loaded = dataclasses.replace(loaded, snapshot=snapshot_with(tensors, tree))
    capsys.readouterr()
    names = export_program(state_dir, loaded, output, with_optimizer_state=True)
    assert {"0.weight", *tensors} <= set(names)
    assert capsys.readouterr().err == ""
    with safe_open(output, "pt") as file:
        assert file.metadata()["optimizer"] == tree
        assert all(file.get_tensor(name).equal(tensor) for name, tensor in tensors.items())

    loaded = dataclasses.replace(loaded, snapshot=snapshot_with({}, tree))
    export_program(state_dir, loaded, tmp_path / "model.pt", with_optimizer_state=True)
    warnings = capsys.readouterr().err
    assert "has no arrays of optimizer()" in warnings
    assert "a .safetensors file also has its learning rates" in warnings
