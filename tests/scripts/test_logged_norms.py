"""Trainer's callbacks get every gradient norm, although a job reports it after the step's loss."""

from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.support.scripts.home_cluster import home as home

pytestmark = pytest.mark.slow

FAULTS = """
if GATES and not IS_MEMBER and is_set("impatient"):
    from greedw_cli.jobs import script_waits
    script_waits.OUTAGE_S_MAX = 8.0

def after_step(number):
    if is_set("pace"):
        work(2)
    if number % EPOCH_STEPS == 0:
        torch.save(model[2].bias.detach().clone(), OUTPUT / f"{number}.pt")

def loss_of(_, batch):
    if IS_MEMBER and is_set("broken"):
        raise OSError("a sample is missing")
    if IS_MEMBER and is_set("split"):  # in single-node mode, a norm arrives with its loss
        work(len(batch[0]) / 8)
    return (model(batch[0]) - batch[1]).square().mean()

"""
RECORD_NORM = """
        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs:
                with open(OUTPUT / "norms", "a") as file:
                    print(logs["grad_norm"], file=file)

"""


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_transformers):
    """Use the framework's fork server."""


def norms(output):
    return list(map(float, Path(output, "norms").read_text().split()))


def follow_job(home):
    """Start a run, and return its viewer once the script logs a data-parallel job's steps."""
    source = Path("paced.py").read_text().replace("use_cpu=True", "use_cpu=True, logging_steps=1")
    for addition, place in (FAULTS, "def train_in_loop"), (RECORD_NORM, "    class OwnTrainer"):
        source = source.replace(place, addition + place)
    Path("paced.py").write_text(source)
    home.framework = "trainer"
    home.set("split")
    viewer = home.submit()
    home.wait_for_message("all-reduce every step")
    home.clear("pace")
    logged = len(norms("out"))
    home.wait(lambda: len(norms("out")) > logged + 8, "some steps of the job")
    return viewer


def check_norms(home, viewer):
    home.clear("split")
    errors = home.finish(viewer)
    assert norms("out") == pytest.approx(norms("alone"), rel=1e-3)
    return errors


def test_norm_is_awaited_while_the_daemon_restarts(home):
    viewer = follow_job(home)
    home.desk.kill()
    home.wait_for_message("Waiting for the daemon")
    home.restart(home.desk)

    check_norms(home, viewer)


@pytest.mark.parametrize("fault", ["daemon", "quorum", "job"])
def test_script_that_leaves_its_job_computes_the_missing_norm(home, fault):
    home.set("impatient")
    viewer = follow_job(home)
    if fault == "job":
        home.set("broken")
    else:
        for name in ["desk"] if fault == "daemon" else ["second", "third"]:
            home.cluster.daemons[name].kill()

    assert "the script continues on this machine" in check_norms(home, viewer)
