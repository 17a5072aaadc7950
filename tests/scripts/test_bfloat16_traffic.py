"""A script with bfloat16 parameters on real daemons: its traffic, its losses and its replicas."""

import re
from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import (
    ENVIRONMENT,
    WAIT_S,
    Reference,
    assert_stays_on_cluster,
    closing,
    newest_job,
)
from tests.scripts.device_cluster import assert_bfloat16_rounds
from tests.support.forked_process import ForkedPopen
from tests.support.hand_over import OWN_STEPS, run_with_hand_over

pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts", "project")]

STEPS, BFLOAT16_PARAMETERS = 100, 9 * 384 + 385 * 384
SCRIPT = """
import os, greedw, torch
from fixed_measurements import fix_hand_over, fix_speeds, work
from torch import nn
fix_speeds()
fix_hand_over(step_s=1.5)
torch.manual_seed(0)
points = torch.randn(3200, 8).bfloat16()
labels = (points[:, 0] + torch.randn(3200) > 0).long()
body = nn.Sequential(nn.Linear(8, 384), nn.Tanh(), nn.Linear(384, 384), nn.Tanh()).bfloat16()
model = nn.Sequential(body, nn.Linear(384, 2))
loader = torch.utils.data.DataLoader(list(zip(points[:3000], labels)), 30)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
plain_step = torch.optim.SGD.step
def rounded_step(self):
    plain_step(self)
    self.param_groups[0]["params"][-1].data.mul_(1.0000002)
if os.environ.get("UNLIKE"):
    torch.optim.SGD.step = rounded_step
def loss(model, batch):
    work(0.005 * len(batch[1]))  # every machine helps, even on a busy host
    return nn.functional.cross_entropy(model[1](model[0](batch[0]).float()), batch[1])
initial = body[2].weight.detach().float()
for step in greedw.train(model, loader, optimizer, loss, epochs=1, keep_every=50):
    if step.number % 50 == 0:
        print(loss(model, (points[3000:], labels[3000:])).item())
print((body[2].weight - initial).norm().item())
"""


@pytest.fixture
def cluster():
    with closing(found := LocalCluster("abc", popen=ForkedPopen, environment=ENVIRONMENT)):
        yield found


@pytest.fixture
def reference(project):
    Path("halves.py").write_text(SCRIPT)
    return Reference.start("halves.py", "alone")


def assert_like_python(output, reference):
    found, expected = (
        list(map(float, re.findall(r"^\d\.\d+$", text, re.MULTILINE)))
        for text in (output, reference.output())
    )
    assert len(expected) == 3
    assert found == pytest.approx(expected, rel=0.005)


def test_three_machines_send_two_bytes_per_parameter_in_both_directions(cluster, reference, greedw):
    cluster.start()
    cluster.form()
    options = "--state-dir", cluster.first.state_dir, "--together"
    done = greedw("run", *options, "halves.py", limit_s=WAIT_S)

    assert_stays_on_cluster(done)
    assert "Machines: a, b and c. Mode: all-reduce every step." in done.err
    assert_like_python(done.out, reference)
    assert_bfloat16_rounds(cluster)
    sent = sum(member["sent_bytes"] for member in cluster.first.status()["members"])
    # A tree of three nodes has two edges, and each carries a sum and a result.
    assert 1.9 < sent / (4 * STEPS * BFLOAT16_PARAMETERS) < 2.2


def test_result_is_kept_when_one_machine_dies_and_one_needs_repairs(
    cluster, reference, start_greedw
):
    a, b, c = cluster.daemons.values()
    b.environment = b.environment | {"UNLIKE": "1"}
    cluster.start()
    cluster.form()
    running = start_greedw("run", "--state-dir", a.state_dir, "--together", "halves.py")

    def has_trained():
        return any(job["round"] >= 5 for job in a.call("jobs")["jobs"])

    def are_identical():  # a member has no digest while it applies the last round
        own = newest_job(a)["digests"].get("a")
        return own is not None and own == newest_job(b)["digests"].get("b")

    cluster.wait_for(has_trained, WAIT_S, "the first rounds")
    c.kill()
    out, err = running.communicate(timeout=WAIT_S)

    assert running.returncode == 0, err
    assert "continues on this machine" not in err
    assert_like_python(out, reference)
    assert newest_job(a)["compression"] > 1.8
    cluster.wait_for(lambda: newest_job(b)["state"] == "finished", WAIT_S, "the commit")
    cluster.wait_for(are_identical, WAIT_S, "identical final states")
    logs = cluster.log_tails(10_000)
    assert "replica diverged" not in logs
    # The killed machine may have been serving a repair.
    failed_fetches = [line for line in logs.splitlines() if "parameters not fetched" in line]
    assert all('reason="from c: ' in line for line in failed_fetches), failed_fetches


def test_job_that_takes_over_without_options_sends_bfloat16(cluster, reference, start_greedw):
    cluster.start()
    cluster.form()
    own_steps, output = run_with_hand_over(start_greedw, cluster, "halves.py", limit_s=WAIT_S)

    assert own_steps == OWN_STEPS
    assert "continues on this machine" not in output
    assert_like_python(output, reference)
    assert newest_job(cluster.first)["compression"] > 1.8


def test_resumed_job_sends_bfloat16(cluster, reference, start_greedw, greedw):
    cluster.start()
    cluster.form()
    options = "--state-dir", cluster.first.state_dir
    running = start_greedw("run", *options, "--together", "halves.py")

    def has_trained():
        return any(job["round"] >= 2 for job in cluster.first.call("jobs")["jobs"])

    cluster.wait_for(has_trained, WAIT_S, "the first rounds")
    assert greedw("stop", *options, limit_s=WAIT_S).code == 0
    before, _ = running.communicate(timeout=WAIT_S)
    done = greedw("resume", *options, limit_s=WAIT_S)

    assert_stays_on_cluster(done)
    assert newest_job(cluster.first)["first_round"] > 0
    assert_like_python(before + done.out, reference)
    assert_bfloat16_rounds(cluster)
