"""A training on named machines stays there, although another machine joins the cluster."""

from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.shell.conftest import closing
from tests.support.daemon_timers import QUICK_PROBES
from tests.support.forked_process import ForkedPopen
from tests.whole_runs.conftest import ENVIRONMENT, office_of  # noqa: F401

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch")]

TRAINING = """\
import torch, greedw
gate('set-up')
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.ones(64, 1), 4)
def loss(model, batch):
    time.sleep(0.05 * len(batch))
    return model(batch).mean()
for _ in greedw.train(model, loader, torch.optim.SGD(model.parameters(), 0.1), loss, epochs=8):
    pass
"""
RANKS = """\
import torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
assert dist.get_world_size() == 2
"""


@pytest.fixture
def office(office_of):  # noqa: F811
    """The attic is running, but has not joined yet."""
    names, environment = ["desk", "laptop", "attic"], ENVIRONMENT | QUICK_PROBES
    with closing(LocalCluster(names, popen=ForkedPopen, environment=environment)) as cluster:
        cluster.start()
        cluster.form(names=names[:2])
        yield office_of(cluster)


def add_attic(office):
    office.cluster.join("attic", by="desk")
    office.cluster.wait_for_members(office.cluster.daemons)


def assert_stays_off_the_attic(office, run):
    done = office.greedw("run", "--attach", run)
    assert done.code == 0, done
    state_dir = office.cluster.daemons["attic"].state_dir
    # The losses are part of the log, which every member has.
    patterns = "programs/*", "data/*", "checkpoints/*", "**/*.safetensors"
    assert [path for pattern in patterns for path in state_dir.glob(pattern)] == []


@pytest.mark.parametrize("options", [(), ("--together",)], ids=["pending", "together"])
def test_machine_that_joins_during_the_set_up_gets_nothing(office, options):
    source = Path("train.py").read_text().replace("exec(sys.argv[1])\n", TRAINING)
    Path("train.py").write_text(source)
    run = office.detach("", *options, on="desk,laptop")
    office.reach("set-up")
    add_attic(office)
    office.open("set-up")

    assert_stays_off_the_attic(office, run)
    assert list(office.laptop.state_dir.glob("programs/*/files/train.py"))


def test_machine_that_joins_while_ranks_are_queued_gets_no_rank(office):
    ahead = office.detach("gate('ahead')", on="laptop")
    office.reach("ahead")
    run = office.detach(RANKS, "--ranks", "all", on="desk,laptop")
    office.wait_for(run, ahead)
    add_attic(office)
    office.open("ahead")

    assert_stays_off_the_attic(office, run)
