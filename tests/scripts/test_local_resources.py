"""A script that trains by itself spares its disk and gets its GPU, on real daemons."""

import json
from pathlib import Path

import psutil
import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.limits import SNAPSHOT_WRITE_BYTES_PER_US
from tests.scripts.conftest import ENVIRONMENT, WAIT_S, waiting_options
from tests.scripts.device_cluster import device_cluster, with_device

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_fork", "project", "fork_scripts")]

STATE_BYTES = 8_200_000
SHORT_EPOCHS = f"""
import json, math, time, psutil, torch, greedw
from greedw_p2p.scripts.restart import own_states

own_states._FREE_S = math.inf  # as on a very fast disk
model = torch.nn.Linear(1000, 1000)
optimizer = torch.optim.SGD(model.parameters(), 1e-3, momentum=0.9)
loader = torch.utils.data.DataLoader(torch.ones(2, 1000), 2)
counters = psutil.Process().io_counters
earlier_bytes = started_s = 0
for step in greedw.train(model, loader, optimizer, lambda m, x: m(x).mean(), epochs=10_000):
    time.sleep(0.1)
    if step.number <= 2:
        earlier_bytes = counters().write_chars
        started_s = time.monotonic()
    if (written := counters().write_chars - earlier_bytes) > 8 * {STATE_BYTES}:
        print(json.dumps([written, time.monotonic() - started_s]))
        break
"""

LEAVING = """
import os, time, torch, greedw
from pathlib import Path

def loss(model, batch):
    time.sleep(0.2 * ("GREEDW_MEMBER" in os.environ))
    return model(batch).mean()

model = torch.nn.Linear(1, 1).to("strict:0")
torch.nn.init.zeros_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), 0.5)
loader = torch.utils.data.DataLoader(torch.ones(4000, 1), 2)
for step in greedw.train(model, loader, optimizer, loss, epochs=1):
    if step.number == 5:
        Path("following").touch()
        while Path("following").exists():
            time.sleep(0.1)
        print(round(model.bias.item(), 3))
        break
"""


def test_script_with_short_epochs_keeps_to_the_limit_of_disk_writes(form, greedw):
    Path("train.py").write_text(SHORT_EPOCHS)
    daemon = form("a", a=ENVIRONMENT).first

    done = greedw("run", "--state-dir", daemon.state_dir, "train.py", limit_s=WAIT_S)

    assert done.code == 0, done
    written, elapsed_s = json.loads(done.out)
    # A busy host only lowers the rate. The first state and a short burst need no earlier pause.
    assert written <= 2 * STATE_BYTES + SNAPSHOT_WRITE_BYTES_PER_US * 1e6 * elapsed_s


@pytest.mark.usefixtures("gpu_turns")
@pytest.mark.device
def test_script_gets_the_gpu_of_a_worker_that_is_suspended_with_its_daemon(greedw, start_greedw):
    Path("train.py").write_text(LEAVING)
    with device_cluster(greedw, "gpu") as machines:
        with machines.shell_of("gpu") as command:
            run = start_greedw(*command, *waiting_options(2), with_device("train.py"))
        machines.cluster.wait_for(Path("following").exists, WAIT_S, "the job's steps")
        daemon = psutil.Process(machines.cluster.first.pid)
        for process in (daemon, *daemon.children()):
            process.suspend()
        Path("following").unlink()

        output, errors = run.communicate(timeout=2 * WAIT_S)

    assert (run.returncode, output) == (0, "-2.5\n"), errors
    assert errors.count("has resumed its suspended worker") == 1
