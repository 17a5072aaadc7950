"""A script on the solo trainer's machine does not wait for the replication of its kept states."""

from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, closing, newest_job, waiting_options
from tests.support.forked_process import ForkedPopen
from tests.support.relay_network import RelayNetwork

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = pytest.mark.slow

STEPS, MBIT = 60, 4.0
SCRIPT = f"""
import greedw, torch
model = torch.nn.Linear(1000, 1000, bias=False)  # the transfer of a state takes 8 s
torch.nn.init.zeros_(model.weight)
loader = torch.utils.data.DataLoader(torch.ones(4 * {STEPS}), 4)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
loss = lambda model, batch: -(model.weight[0, 0] * batch).mean()
for step in greedw.train(model, loader, optimizer, loss, epochs=1, keep_every=2):
    if step.number % 2 == 0:
        print(step.number, round(step.loss), round(model.weight[0, 0].item()))
"""


@pytest.mark.usefixtures("fork_pytorch", "fork_scripts", "project")
def test_script_reads_all_kept_states_before_the_followers_have_them(greedw):
    Path("wide.py").write_text(SCRIPT)
    network = RelayNetwork("abc")
    with closing(
        LocalCluster("abc", network=network, popen=ForkedPopen, environment=ENVIRONMENT)
    ) as cluster:
        for name in "abc":
            network.limit(name, MBIT)
        cluster.start()
        cluster.form()
        a, b, _ = cluster.daemons.values()

        def are_measured():
            topology = a.call("topology")
            return topology["links_known"] >= topology["links_wanted"]

        cluster.wait_for(are_measured, WAIT_S, "the links to be measured")
        words = *waiting_options(4), "wide.py"
        done = greedw("run", "--state-dir", a.state_dir, *words, limit_s=WAIT_S)
        assert done.code == 0, done
        assert done.out.splitlines() == [f"{n} {1 - n} {n}" for n in range(2, STEPS + 1, 2)]
        assert "Machines: a. Mode: single-node." in done.err
        for name in "abc":
            network.limit(name, 100 * MBIT)
        cluster.wait_for(lambda: newest_job(b)["state"] == "finished", WAIT_S, "the commit")
        assert len(set(newest_job(b)["digests"].values())) == 1
