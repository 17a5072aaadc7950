"""A script with low-rank compression on real daemons: one dies, and one rounds differently."""

from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, Reference, closing, newest_job
from tests.support.forked_process import ForkedPopen
from tests.support.relay_network import RelayNetwork

pytest.importorskip("torch")
pytestmark = pytest.mark.slow

SCRIPT = """
import os, greedw, torch
from torch import nn
torch.manual_seed(0)
points = torch.randn(7000, 8)
labels = (points[:, 0] + torch.randn(7000) > 0).long()
hidden = nn.Linear(8, 256), nn.Tanh(), nn.Linear(256, 256), nn.Tanh()
model = nn.Sequential(*hidden, nn.Linear(256, 2))
loader = torch.utils.data.DataLoader(list(zip(points[:6000], labels)), 30)
optimizer = torch.optim.SGD(model.parameters(), 0.02)
plain_step = torch.optim.SGD.step
def rounded_step(self):
    plain_step(self)
    self.param_groups[0]["params"][0].data.mul_(1.0000002)
if os.environ.get("UNLIKE"):
    torch.optim.SGD.step = rounded_step
loss = lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1])
for step in greedw.train(model, loader, optimizer, loss, epochs=1, keep_every=100):
    if step.number % 100 == 0:
        print(loss(model, (points[6000:], labels[6000:])).item())
"""


@pytest.mark.usefixtures("fork_pytorch", "fork_scripts", "project")
def test_compressed_run_keeps_the_loss_when_a_machine_dies(start_greedw, greedw):
    Path("wide.py").write_text(SCRIPT)
    reference, network = Reference.start("wide.py", "alone"), RelayNetwork("abc")
    with closing(
        LocalCluster("abc", network=network, popen=ForkedPopen, environment=ENVIRONMENT)
    ) as cluster:
        a, b, c = cluster.daemons.values()
        b.environment = b.environment | {"UNLIKE": "1"}
        for name in "abc":
            network.limit(name, 8.0)
        cluster.start()
        cluster.form()
        options = "--state-dir", a.state_dir
        running = start_greedw("run", *options, "--fastest", "--together", "wide.py")

        def has_trained():
            return any(job["round"] >= 20 for job in a.call("jobs")["jobs"])

        cluster.wait_for(has_trained, WAIT_S, "the first rounds")
        c.kill()
        out, err = running.communicate(timeout=WAIT_S)
        assert running.returncode == 0, err
        assert "rank" in err
        expected = [float(line) for line in reference.output().split()]
        assert [float(line) for line in out.split()] == pytest.approx(expected, rel=0.02)
        cluster.wait_for(lambda: newest_job(b)["state"] == "finished", WAIT_S, "the commit")

        def are_equal():  # a member has no digest while it applies the last round
            own = newest_job(a)["digests"].get("a")
            return own is not None and own == newest_job(b)["digests"].get("b")

        cluster.wait_for(are_equal, WAIT_S, "equal final states")
        for event in ("replica diverged", "parameters not fetched"):
            assert event not in cluster.log_tails(10_000)
        assert greedw("export", *options, "-o", "wide.safetensors").code == 0
