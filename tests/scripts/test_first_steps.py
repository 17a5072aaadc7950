"""The first run on new machines: the kernels that it compiles, and the arrival of its losses."""

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_p2p.kernels.cache_dirs import SUFFIX

from .conftest import ENVIRONMENT, SAMPLES, WAIT_S, closing, waiting_options

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed"),
]

SCRIPT = """
import os, time, torch, greedw
from fixed_measurements import fix_speeds, work

fix_speeds()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)

def loss(model, batch):
    steps_done = model.weight.item()
    work(0.05 if "IS_SLOW" in os.environ else 0.001)
    if steps_done == 2:
        work(0.6)  # a report is due, but the segment is not over
    deadline = time.monotonic() + 30
    while steps_done == 3 and not os.path.isdir(SEEN):
        assert time.monotonic() < deadline, "the script has not seen step 3"
        time.sleep(0.05)
    return 100 - model(batch).mean()

loader = torch.utils.data.DataLoader(torch.ones(64, 1), 4)
for step in greedw.train(model, loader, torch.optim.SGD(model.parameters(), 1), loss, steps=8):
    print(round(step.loss))
    if step.number == 3:
        os.mkdir(SEEN)
"""


@pytest.fixture(scope="module")
def first_run(tmp_path_factory):
    """Run the script on the slower of two machines. Return the result and the kernel cache."""
    project, cache, shared = map(tmp_path_factory.mktemp, ("project", "kernels", "shared"))
    shutil.copy(SAMPLES / "fixed_measurements.py", project)
    (project / "count.py").write_text(f"SEEN = {str(shared / 'seen')!r}{SCRIPT}")
    environment = ENVIRONMENT | {"NUMBA_CACHE_DIR": str(cache)}
    cluster = LocalCluster(["a", "b"], environment=environment)
    cluster.first.environment["IS_SLOW"] = "1"
    with closing(cluster):
        cluster.start()
        cluster.form()
        greedw = [sys.executable, "-P", "-m", "greedw_cli", "--state-dir", cluster.first.state_dir]
        done = subprocess.run(
            [*greedw, "run", *waiting_options(4), "count.py"],
            cwd=project, env=os.environ | environment,
            capture_output=True, text=True, check=False, timeout=WAIT_S,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        metrics = cluster.first.state_dir / "metrics"
        lines = cluster.wait_for(
            lambda: "".join(path.read_text() for path in metrics.glob("*")), WAIT_S, "the metrics"
        )
    assert '"nodes":1' in lines, "the job did not run in single-node mode"
    return done, cache


def test_script_sees_the_losses_of_another_machines_unfinished_segment(first_run):
    done, _ = first_run
    assert "Machines: b. Mode: single-node." in done.stderr
    assert done.stdout.split() == [str(100 - step) for step in range(8)]


def test_pytorch_job_compiles_only_the_kernels_that_it_uses(first_run):
    _, cache = first_run
    names = sorted(path.name.partition("-")[0] for path in cache.glob(f"*{SUFFIX}"))
    assert names == ["finite._is_finite", "summation._sum_slots"]
