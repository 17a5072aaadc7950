"""A member that computes another loss than the script is left out, however it loads the job."""

import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, assert_same_output
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen

pytestmark = pytest.mark.slow

SCRIPT = """\
import os
import time

import torch

import greedw

HOME = os.path.expanduser("~")
SMOOTHING = 0.3 if os.path.exists(f"{HOME}/.smoothing") else 0.0


def loss(model, batch):
    if os.path.exists(f"{HOME}/.slow"):
        time.sleep(0.5)
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1], label_smoothing=SMOOTHING)


torch.manual_seed(0)
points = torch.randn(2400, 4)
data = torch.utils.data.TensorDataset(points, (points[:, 0] > 0).long())
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in greedw.train(model, torch.utils.data.DataLoader(data, 12), optimizer, loss, epochs=1):
    print(f"{step.number} {step.loss:.6f}")
print(f"weights {model.weight.abs().mean():.6f}")
"""


@pytest.fixture(scope="module")
def script(tmp_path_factory):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    path = tmp_path_factory.mktemp("project") / "smoothed.py"
    path.write_text(SCRIPT)
    return path


@pytest.fixture(scope="module")
def expected(script):
    return subprocess.check_output([sys.executable, script], text=True, timeout=WAIT_S)


@pytest.fixture
def cluster(script, fork_pytorch, tmp_path, monkeypatch):
    """Yield three daemons with their own home directories. The third has not joined yet."""
    monkeypatch.chdir(script.parent)
    found = LocalCluster(["a", "b", "c"], popen=ForkedPopen, environment=ENVIRONMENT)
    for name, daemon in found.daemons.items():
        (tmp_path / name).mkdir()
        daemon.environment |= {"HOME": str(tmp_path / name)}
    with closing(found):
        found.start()
        found.form(names="ab")
        yield found


@pytest.fixture
def start_run(cluster, script, start_greedw):
    command = "--state-dir", cluster.first.state_dir, "run", "--together"
    return lambda *options: start_greedw(*command, *options, script.name)


def home_file(cluster, machine, name):
    return Path(cluster.daemons[machine].environment["HOME"], name)


def join_third(cluster):
    cluster.request_join("c", by="a")
    cluster.wait_for_members("abc", WAIT_S)


def wait_for_job(cluster, condition):
    def find():
        return next(filter(condition, cluster.first.call("jobs")["jobs"]), None)

    return cluster.wait_for(find, WAIT_S, "a state of the job")


def start_slow_run(cluster, start_run):
    """Start a run that lasts for minutes, or until ``speed_up`` is called."""
    for machine in "ab":
        home_file(cluster, machine, ".slow").touch()
    run = start_run()
    wait_for_job(cluster, lambda job: job["round"] > 2)
    return run


def speed_up(cluster):
    for machine in "ab":
        home_file(cluster, machine, ".slow").unlink()


def assert_third_is_left_out(run, expected):
    out, err = run.communicate(timeout=WAIT_S)
    assert run.returncode == 0, err
    assert_same_output(out, expected)
    warnings = [line for line in err.splitlines() if line.startswith("warning: ")]
    assert len(warnings) == 1, err
    assert warnings[0].startswith("warning: c is left out: "), err
    assert "differ" in warnings[0] or "instead of" in warnings[0], err
    assert "Machines: a and b. Mode: all-reduce" in err
    assert "continues on this machine" not in err


def test_member_with_another_loss_is_left_out_at_the_submission(cluster, start_run, expected):
    home_file(cluster, "c", ".smoothing").touch()
    join_third(cluster)
    assert_third_is_left_out(start_run(), expected)
    assert cluster.daemons["c"].log().count("job refused here") == 1


def test_member_with_another_loss_is_left_out_when_it_joins_late(cluster, start_run, expected):
    home_file(cluster, "c", ".smoothing").touch()
    run = start_slow_run(cluster, start_run)
    cluster.request_join("c", by="a")
    wait_for_job(cluster, lambda job: job["warnings"])
    speed_up(cluster)
    assert_third_is_left_out(run, expected)


def test_replaced_worker_with_another_loss_is_left_out(cluster, start_run, expected):
    join_third(cluster)
    run = start_slow_run(cluster, start_run)
    home_file(cluster, "c", ".smoothing").touch()
    cluster.daemons["c"].kill_workers()
    wait_for_job(cluster, lambda job: job["warnings"])
    speed_up(cluster)
    assert_third_is_left_out(run, expected)


def test_member_with_another_loss_is_left_out_at_a_resume(
    cluster, start_run, start_greedw, expected
):
    run = start_slow_run(cluster, start_run)
    name = cluster.first.newest_job()["run"]
    options = "--state-dir", cluster.first.state_dir
    assert start_greedw(*options, "stop", name).wait(WAIT_S) == 0
    run.communicate(timeout=WAIT_S)
    speed_up(cluster)
    home_file(cluster, "c", ".smoothing").touch()
    join_third(cluster)
    assert_third_is_left_out(start_greedw(*options, "resume", name), expected)
