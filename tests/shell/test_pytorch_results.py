"""PyTorch programs on real daemons match a plain loop, and any ``state_dict`` is exported."""

import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.compute.programs.conftest import _own_process  # noqa: F401 - undoes a program's side effects
from tests.compute.programs.features import plain_loop, source_of
from tests.compute.programs.rounds import examine_program
from tests.compute.programs.sources import HEAD

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts")]

Run = Callable[..., Any]

ODD = """
from pathlib import Path
ROWS = Path(TABLE).read_text()

class Odd(nn.Module):
    def __init__(self):
        super().__init__()
        self.drawn = nn.Linear(6, 6).requires_grad_(False)
        self.half_one, self.last = nn.Linear(6, 6).bfloat16(), nn.LazyLinear(2)
        self.register_buffer("seed", torch.tensor(2**40 + 1))
        self.register_buffer("turn", torch.tensor([1 + 2j]))
        self.register_buffer("mask", torch.tensor([True, False]).expand(3, 2))
        self.register_buffer("first", None)

    def forward(self, x):
        if self.first is None:
            self.first = x.mean(0)
        return self.last(self.half_one(self.drawn(x - self.first).bfloat16()).float())

    def get_extra_state(self):
        return {"classes": ["no", "yes"]}

    def set_extra_state(self, state):
        self.classes = state["classes"]

def model():
    return Odd()
"""


@pytest.fixture(scope="module")
def cluster(fork_pytorch: None, networked: Callable[..., LocalCluster], greedw: Run) -> Any:
    cluster = networked("a", "b")
    for daemon in cluster.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    return cluster


@pytest.mark.parametrize(
    ("loss", "mode"),
    [("sum and weight", "--together"), ("class weights", "--together"), ("sum", "--no-together")],
)
def test_two_daemons_match_the_parameters_and_losses_of_a_plain_loop(
    cluster: LocalCluster, greedw: Run, tmp_path: Path, loss: str, mode: str
) -> None:
    path, output = tmp_path / "train_it.py", tmp_path / "model.npz"
    features = [
        "frozen part in evaluation mode",
        "initialised from the first batch",
        "target network that follows every third step",
        "teacher outside the model",
        "parameter that is first used late",
        "parameters of the loss",
    ]
    path.write_text(source_of(features, loss))
    here = "--state-dir", cluster.first.state_dir
    options = "--epochs", 3, "--batch", 24, "--seed", 2, "--lr", 0.02, "--epsilon", 0.02
    trained = greedw("train", path, *options, mode, "--json", *here, limit_s=120)
    assert "note: model() leaves the submodule backbone in evaluation mode" in trained.err
    exported = greedw("export", "-o", output, *here)
    assert "OFFSET.weight, OFFSET.bias: trained, but not part of the model" in exported.err
    spec, _ = examine_program(path, batch=24, seed=2, learning_rate=0.02, epsilon=0.02)
    plain, found, job = plain_loop(path, spec, loss), np.load(output), trained.json()["job"]
    assert set(found) == set(plain.arrays)
    for name, array in plain.arrays.items():
        np.testing.assert_allclose(found[name], array, 1e-5, 1e-5, err_msg=name)
    reported = job["loss"], job["held_out_loss"]
    assert reported == pytest.approx((plain.losses[-1], plain.held_out_loss), 1e-5)


def test_any_state_dict_is_exported_also_when_the_program_cannot_be_imported(
    cluster: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    from safetensors.torch import load_file  # noqa: PLC0415

    path, table = tmp_path / "odd.py", tmp_path / "table.txt"
    table.write_text("")
    path.write_text(HEAD + ODD.replace("TABLE", repr(str(table))))
    here = "--state-dir", cluster.first.state_dir
    job = greedw("train", path, "--epochs", 2, "--seed", 5, "--json", *here, limit_s=120).json()

    def exported(name: str) -> str:
        done = greedw("export", "-o", tmp_path / name, *here)
        assert done.code == 0, done
        return done.err

    assert exported("model.pt") == ""
    state, program = torch.load(tmp_path / "model.pt"), runpy.run_path(str(path))
    model, batch = program["model"](), torch.utils.data.default_collate(program["data"]()[1])
    model.first, model.mask = torch.zeros(6), model.mask.clone()
    model.load_state_dict(state)
    assert model.classes == ["no", "yes"]
    assert program["loss"](model, batch).item() == pytest.approx(job["job"]["held_out_loss"], 1e-5)
    answers = greedw("predict", "--json", *here).json()["predictions"]
    np.testing.assert_allclose(answers, model(batch[0]).detach(), atol=1e-5)

    assert "cannot hold _extra_state; a .pt file can" in exported("model.npz")
    table.unlink()
    assert "lacks extra state" in exported("model.safetensors")
    found = load_file(tmp_path / "model.safetensors")
    assert set(found) == set(state) - {"_extra_state"}
    assert all(t.dtype == state[n].dtype and torch.equal(t, state[n]) for n, t in found.items())
