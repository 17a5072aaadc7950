"""Programs with their own optimizer on real daemons: crashes, unlike devices, and a lost device."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from greedw_daemon.harness.cluster import LocalCluster
from tests.compute.programs.conftest import _own_process  # noqa: F401 - undoes a program's side effects
from tests.compute.programs.optimizers import OPTIMIZERS, assert_same_bits, plain_loop, source_of
from tests.compute.programs.rounds import examine_program
from tests.support.device_runs import ON_DEVICE
from tests.support.training import Training

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts")]

WAIT_S = 120.0
ENVIRONMENT = {"GREEDW_PROGRAMS": "members", "GREEDW_THREADS": "1", "GREEDW_LOADERS": "0"}
SLOW_WHILE_FLAG_EXISTS = """
import os, time
fast_loss = loss
def loss(model, batch):
    time.sleep(0.1 * (model.training and os.path.exists({flag!r})))
    return fast_loss(model, batch)
"""

Run = Callable[..., Any]
Form = Callable[..., LocalCluster]


THREE_OPTIMIZERS = """
    sgd = optim.SGD(parameters[:2], 0.1, momentum=0.9)
    adamw = optim.AdamW(parameters[3:], 0.01, fused=True)
    one_cycle = schedules.OneCycleLR(sgd, 0.1, total_steps=steps)
    warm_up = schedules.LambdaLR(adamw, lambda step: min(step / 4, 1))
    return sgd, optim.Muon(parameters[2:3]), adamw, one_cycle, warm_up, Average(model)"""


def test_three_optimizers_have_the_plain_loops_bits_after_a_kill_and_a_resume(
    form: Form, greedw: Run, tmp_path: Path
) -> None:
    path, flag, output = tmp_path / "own.py", tmp_path / "slow", tmp_path / "model.safetensors"
    source = source_of(THREE_OPTIMIZERS, has_batch_norm=False)
    path.write_text(source + SLOW_WHILE_FLAG_EXISTS.format(flag=str(flag)))
    flag.touch()
    cluster = form("a", "b", "c", **dict.fromkeys("abc", ENVIRONMENT))
    daemons = list(cluster.daemons.values())
    options = "--batch", 8, "--micro-batch", 8, "--steps", 400, "--detach"
    started = greedw("train", path, *options, "--state-dir", daemons[0].state_dir, limit_s=WAIT_S)
    assert started.code == 0, started
    job = Training(cluster, started.out.strip())
    job.wait_for_rounds(daemons, 3, WAIT_S)

    trainer = cluster.wait_for(
        lambda: cluster.daemons.get((job.at(daemons[0])["ways"] or {}).get("alone")),
        WAIT_S,
        "single-node mode",
    )
    trainer.kill()
    survivors = [daemon for daemon in daemons if daemon is not trainer]
    job.wait_for_rounds(survivors, 3, WAIT_S)
    state = "--state-dir", survivors[0].state_dir
    assert greedw("stop", *state).code == 0
    assert job.wait_for_end(survivors, WAIT_S)[survivors[0].name]["round"] < 400

    flag.unlink()
    resumed = greedw("resume", "--json", *state, limit_s=WAIT_S)
    assert resumed.json()["job"]["round"] == 400, resumed
    exported = greedw("export", "-o", output, "--optimizer-state", *state)
    assert exported.code == 0, exported
    found = load_file(output)
    moments = {key: found.pop(key) for key in list(found) if key.startswith("optimizer.")}
    assert moments
    spec, _ = examine_program(path, batch=8, micro_batch=8, steps=400)
    assert_same_bits(found, plain_loop(path, spec)[0])

    extended = greedw("resume", "--steps", 420, "--json", *state, limit_s=WAIT_S)
    assert (extended.code, extended.json()["job"]["round"]) == (0, 420), extended


def test_fastest_keeps_normalized_batches_whole_if_splitting_them_gains_nothing(
    form: Form, greedw: Run, tmp_path: Path
) -> None:
    path, output = tmp_path / "normalized.py", tmp_path / "model.safetensors"
    source = source_of("return optim.SGD(parameters, 0.1)")
    path.write_text(source + SLOW_WHILE_FLAG_EXISTS.format(flag=str(path)))
    state = "--state-dir", form("a", a=ENVIRONMENT).first.state_dir
    options = "--batch", 40, "--steps", 5, "--fastest"
    trained = greedw("train", path, *options, *state, limit_s=WAIT_S)
    assert trained.code == 0, trained
    assert "batch normalization sees" not in trained.out + trained.err
    assert greedw("export", "-o", output, *state).code == 0
    spec, _ = examine_program(path, batch=40, micro_batch=40, steps=5)
    found, expected = load_file(output), plain_loop(path, spec)[0]
    assert found.keys() == expected.keys()
    for name, array in expected.items():
        assert found[name] == pytest.approx(array, abs=1e-6), name


ROUNDS_UNLIKE_THE_CPU = """
class Sgd(optim.SGD):
    after = None

    def step(self):
        parameters = self.param_groups[0]["params"]
        if self.after not in (None, parameters[0].tolist()):
            with open({repairs!r}, "a") as file:
                file.write(".")
        super().step()
        for parameter in parameters:
            parameter.data.mul_(1.0 if parameter.is_cpu else 1.0000002)
        self.after = parameters[0].tolist()
"""


@pytest.mark.parametrize("fastest", [(), ("--fastest", "--evaluate-every", 100)])
def test_unlike_devices_are_repaired_after_every_round_or_with_fastest_at_the_end(
    form: Form, greedw: Run, tmp_path: Path, fastest: tuple[object, ...]
) -> None:
    path, repairs = tmp_path / "unlike.py", tmp_path / "repairs"
    repairs.touch()
    source = source_of("return Sgd(parameters, 0.1, momentum=0.9)")
    path.write_text(ON_DEVICE + source + ROUNDS_UNLIKE_THE_CPU.format(repairs=str(repairs)))
    cluster = form("a", "b", a=ENVIRONMENT | {"GREEDW_DEVICE": "cpu"}, b=ENVIRONMENT)
    options = "--batch", 32, "--steps", 12, "--max-share", 0.5, "--json"
    options += fastest or ("--micro-batch", 16)  # the model has batch normalization
    trained = greedw(
        "train", path, *options, "--state-dir", cluster.first.state_dir, limit_s=WAIT_S
    )
    assert trained.code == 0, trained
    ended = Training(cluster, trained.json()["job"]["id"]).wait_for_end(
        cluster.daemons.values(), WAIT_S
    )
    assert len({status["digests"][name] for name, status in ended.items()}) == 1
    assert ended["a"]["held_out_loss"] < 0.7
    assert len(repairs.read_text()) in (range(4) if fastest else range(11, 14))
    # Every vote compares the state digests, and a difference would make a member fetch the state.
    for event in ("replica diverged", "replicas differ", "state installed"):
        assert event not in cluster.log_tails(10_000)


BAD_LABEL = """
good_data = data
def data():
    train, held_out = good_data()
    train *= 20  # so that the trials, which try the start of the first epoch, miss the bad one
    train[77] = train[77][0], torch.tensor(7)
    return train, held_out
"""


@pytest.mark.parametrize(
    ("members", "options"),
    [("a", ()), ("a", ("--together",)), ("ab", ("--max-share", 0.5, "--micro-batch", 16))],
)
def test_bad_label_on_a_device_pauses_the_job(
    form: Form, greedw: Run, tmp_path: Path, members: str, options: tuple[object, ...]
) -> None:
    path = tmp_path / "bad_label.py"
    path.write_text(ON_DEVICE + source_of(OPTIMIZERS["adadelta"]) + BAD_LABEL)
    cluster = form(*members, **dict.fromkeys(members, ENVIRONMENT))
    options = *options, "--batch", 480, "--epochs", 1
    trained = greedw("train", path, *options, "--state-dir", cluster.first.state_dir, limit_s=240)
    assert trained.code == 1, trained
    assert "is paused after round" in trained.err
    assert "loss() in bad_label.py failed" in trained.err
    export = "export", "-o", tmp_path / "model.safetensors", "--state-dir", cluster.first.state_dir
    assert "rounds are saved" not in trained.err
    exported = greedw(*export, limit_s=60)
    job = cluster.first.newest_job()
    # The only replica has committed rounds after its checkpoint. If its worker has also stalled
    # before the failure, it has computed them again.
    if "--together" in options and "lineage begun" not in cluster.first.log():
        assert "its copy of the newest weights is lost" in exported.err, exported
        exported = greedw(*export, job["id"], limit_s=60)
    else:
        assert f"after round {job['round']} of" in exported.out, exported
    assert exported.code == 0, exported
