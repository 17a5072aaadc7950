"""A script that waits for its job is loaded by the user's process, then by all workers at once."""

import json
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, newest_job

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

SCRIPT = """
import json, os, sys, time
loads = {loads!r}
if is_member := "GREEDW_MEMBER" in os.environ:
    assert "torch.utils.flop_counter" in sys.modules, "the libraries were not imported early"
import greedw, torch, torch.utils.flop_counter
from fixed_measurements import fix_speeds, work

with open(loads, "a") as file:
    print(json.dumps(is_member), file=file)
deadline = time.monotonic() + 120
while is_member and len(open(loads).readlines()) < 3:
    assert time.monotonic() < deadline, "the workers load one after another"
    time.sleep(0.02)

fix_speeds()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 1), torch.nn.Linear(1, 32, bias=False))
model[1].requires_grad_(False)  # the first layer counts as an adapter
loader = torch.utils.data.DataLoader(torch.randn(500, 4), 5)

def loss(model, batch):
    work(0.01 * min(len(batch), 5))  # only local SGD can halve five samples
    return model(batch).square().mean()

for step in greedw.train(model, loader, torch.optim.Adam(model.parameters(), 0.05), loss, epochs=1):
    pass
print(loss(model, loader.dataset).item())
"""


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_pytorch):
    """Use the framework's fork server."""


@pytest.mark.parametrize("options", [(), ("--fastest",)])
def test_each_worker_loads_the_script_once_and_all_at_the_same_time(greedw, pair, options):
    cache = pair.first.state_dir.parent / f"cache-{len(options)}"
    loads = cache / "hub" / "loads"  # a member's writes are private outside a library's directory
    loads.parent.mkdir(parents=True)
    Path("counted.py").write_text(SCRIPT.format(loads=str(loads)))
    here = "--state-dir", pair.first.state_dir
    words = "--together", *options, "--env", f"TORCH_HOME={cache}", "counted.py"
    done = greedw("run", *here, *words, limit_s=WAIT_S)

    assert done.code == 0, done
    assert list(map(json.loads, loads.read_text().split())) == [False, True, True]
    assert float(done.out) < 0.02
    assert greedw("jobs", "audit", newest_job(pair.first)["id"], *here).code == 0
    assert ("each round's mean loss" in done.err) == bool(options), done.err
