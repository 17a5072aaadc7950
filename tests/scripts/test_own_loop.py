"""A script trains by itself from its first step, and a job takes over, on real daemons.

``GREEDW_SCRIPT_SEEDS=0:10`` tries more moments for each kill.
"""

import random
import re
import shutil
import time
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

import torch

from greedw_daemon.runs.directory import RunDirectory
from tests.scripts.compositions import seeds
from tests.scripts.conftest import ENVIRONMENT, WAIT_S
from tests.support.scripts.home_cluster import HANDED_OVER, Home
from tests.support.scripts.home_cluster import home as home
from tests.support.shell.releases import KERNELS, PACKAGES, install_next, run_from

pytestmark = pytest.mark.slow

BIAS_PROGRAM = """
import torch
from torch import nn
def model(): return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))
def data(): return [torch.zeros(8)] * 4, [torch.ones(8)]
def loss(model, batch): return model(batch).mean()
def predict(model, batch): return model[2].bias[None]
"""


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("framework", ["loop", "trainer", "lightning"])
def test_job_takes_over_without_a_slow_member_which_joins_later(home, framework):
    if framework != "loop":
        pytest.importorskip({"trainer": "accelerate"}.get(framework, framework))
    home.framework = framework
    home.set("third")
    viewer = home.submit()

    home.wait_for_message("The job continues the training")
    home.clear("third")
    errors = home.finish(viewer)

    assert "warning" not in errors
    (job,) = home.jobs()
    assert (job["state"], job["first_round"]) == ("finished", int(HANDED_OVER.search(errors)[1]))
    assert job["first_round"] > 3
    assert "Estimate for" in errors
    shares = dict(re.findall(r"(\w+) (\d+) %", errors.partition("Samples: ")[2]))
    assert sum(map(int, shares.values())) == pytest.approx(100, abs=2), errors
    assert int(shares["desk"]) >= 100 * job["first_round"] // 320, errors
    if framework == "loop":  # the frameworks print lines of their own
        # A late member, a change of mode and a long wait each add a line, so their number depends
        # on real times. The tests of ``tests/cli`` check them with a fixed clock.
        changes = re.findall(r"^Machines: ", errors, re.MULTILINE)[1:]
        waits = re.findall(r"^(?:Preparing|Waiting): ", errors, re.MULTILINE)
        assert len(errors.splitlines()) - len(changes) - len(waits) <= 6, errors
    home.wait(lambda: not list(home.cluster.make_directory().glob("*/scripts/*/own-*")), "space")


def test_script_that_ends_before_the_members_are_ready_needs_no_worker(home):
    home.set("second", "third")
    home.clear("pace")

    errors = home.finish(home.submit())

    assert "warning" not in errors
    assert "Estimate for desk alone" in errors
    (run,) = home.wait(lambda: [r for r in home.member.status()["runs"] if r["is_closed"]], "end")
    assert (run["state"], run["own_steps"]) == ("finished", {"done": 320, "total": 320})
    assert not home.jobs()
    home.wait(lambda: not home.member.children(), "the workers' end")

    (entry,) = home.greedw("jobs", "--json").json()["jobs"]
    assert (entry["id"], entry["state"], entry["round"]) == (run["id"], "finished", 320)
    assert "its script has trained alone, because " in home.greedw("jobs").out
    assert "320/320" in home.greedw("jobs", run["id"]).out
    assert home.greedw("jobs", "paced", "--follow", "--json").json()["job"] == entry
    assert home.greedw("clean", "caches").code == 0
    assert home.run.program_directory().exists()
    home.check_export()
    whole = home.greedw("export", "paced", "--optimizer-state", "--json", "-o", "all.safetensors")
    assert "optimizer.1.state.0.exp_avg" in whole.json()["arrays"]
    Path("bias.py").write_text(BIAS_PROGRAM)
    (bias,) = home.greedw("predict", "--program", "bias.py", "--json").json()["predictions"]
    assert bias == pytest.approx(torch.load("out/320.pt").tolist())
    elsewhere = home.greedw("export", "-o", "model.pt", "--state-dir", home.member.state_dir)
    assert "only desk can have them" in elsewhere.err
    assert "final weights" in home.greedw("clean", "paced").err
    assert home.greedw("clean", "paced", "--yes").code == 0
    assert not list(home.desk.state_dir.glob("weights/*"))
    assert "are not here" in home.greedw("export", "-o", "model.pt").err


@pytest.mark.parametrize(
    ("gate", "cause"),
    [
        ("other", "its initial weights differ"),
        ("other-loss", "desk cannot run it.*loss of a batch"),
    ],
)
def test_failed_check_is_a_warning_with_its_remedy(home, gate, cause):
    home.set(gate)
    viewer = home.submit()

    home.wait_for_message("warning: the script continues on this machine only")
    errors = home.finish(viewer)

    assert re.search(cause, errors)
    assert "Pass the environment variables that it reads with --env" in errors
    assert not home.jobs()


def test_queued_run_begins_its_own_steps_at_its_turn_and_a_job_takes_over(home):
    home.set("second", "third")
    first = home.submit()
    home.wait_for_message("trains by itself")
    directory = home.run
    second = home.submit(output="later")
    home.wait(lambda: any(job["state"] == "queued" for job in home.jobs(home.desk)), "the queue")
    assert home.jobs(home.desk)[0]["position"] == 1
    assert directory.is_running()
    assert not Path("later/20.pt").exists()

    directory.stop()
    first.communicate(timeout=WAIT_S)
    home.wait(Path("later/20.pt").exists, "steps without the members")
    home.clear("second", "third")
    home.wait_for_message("The job continues the training")
    errors = home.finish(second, "later")

    assert [(job["state"], job["round"]) for job in home.jobs()] == [
        ("stopped", 0),
        ("finished", 320),
    ]
    assert f"waits for {directory.read().id}, which uses its device" in errors
    assert "in the queue. Estimate for" in errors
    assert "warning" not in errors
    home.check_export(output="later")
    stopped = home.greedw("export", directory.read().id, "-o", "stopped.pt")
    assert (stopped.code, "has left its training after step" in stopped.err) == (0, True)


def test_queued_job_outlasts_its_script_which_then_takes_its_steps_back(home):
    home.framework = "steady"
    home.set("second", "third", "slow", "may-return")
    first = home.submit()
    home.wait_for_message("trains by itself")
    directory = home.run
    second = home.submit(output="later")
    (later,) = home.wait(
        lambda: [
            one for one, _ in RunDirectory.all(home.desk.state_dir) if one.path != directory.path
        ],
        "the second run",
    )
    home.wait(lambda: later.read().job, "a queued job")
    home.kill_script(later)
    second.communicate(timeout=WAIT_S)
    second = home.attach(later)

    home.finish(first)
    home.clear("second", "third")
    errors = home.finish(second, "later")

    (job,) = home.jobs()
    assert job["state"] == "stopped"
    assert f"note: after step {job['round']} the script computes its own steps" in errors
    assert "warning" not in errors
    home.check_export(output="later")
    shutil.rmtree(home.desk.state_dir / "weights")
    refused = home.greedw("export", "-o", "older.pt")
    assert (refused.code, "the script has reached step 320" in refused.err) == (1, True)


@pytest.mark.parametrize("is_installed_first", [False, True])
def test_job_takes_over_after_an_upgrade_while_it_was_pending(
    fork_scripts, project, prepare, tmp_path, greedw, start_greedw, is_installed_first
):
    installed, gates = tmp_path / "installed", tmp_path / "gates"
    gates.mkdir()
    for package in PACKAGES:
        shutil.copytree(package, installed / package.name, ignore=shutil.ignore_patterns("*.nb?"))
    cluster = prepare("second", "desk")
    run_from(cluster, installed, KERNELS)
    for daemon in cluster.daemons.values():
        daemon.environment.update(ENVIRONMENT)
    cluster.start()
    cluster.form()
    home = Home(cluster, gates, greedw, start_greedw)
    home.set("pace", "second")
    if is_installed_first:
        install_next(installed)
    viewer = home.submit()
    try:
        home.wait_for_message("greedw was replaced" if is_installed_first else "Files sent with")
        home.set("hold")
        build = home.desk.status()["build"]
        if not is_installed_first:
            install_next(installed)
        target = home.greedw("upgrade", "--json").json()["target"]
        assert home.desk.status()["build"] == home.member.status()["build"] == target != build
        home.clear("second", "hold")
        home.wait_for_message("The job continues the training")
        # Either order lets a worker start between the installation and its daemon's restart.
        warnings = [line for line in home.finish(viewer).splitlines() if "warning" in line]
        assert all("greedw was replaced" in line for line in warnings), warnings
    finally:
        home.run.stop()


def test_stopped_script_resumes_from_its_own_state(home):
    home.set("second", "third")
    viewer = home.submit()
    home.wait(lambda: home.run.read().resume_step, "a resume point")
    assert "its script computes the steps itself" in home.greedw("jobs").out

    assert "greedw resume" in home.greedw("stop").out
    viewer.communicate(timeout=WAIT_S)
    Path("out/20.pt").rename("first.pt")
    home.clear("pace")
    resumed = home.greedw("resume")

    assert (resumed.code, Path("out/20.pt").exists()) == (0, False), resumed
    Path("first.pt").rename("out/20.pt")
    home.finish(home.attach())


@pytest.mark.parametrize("seed", seeds("0:1"))
@pytest.mark.parametrize("victim", ["script", "submitter", "member"])
@pytest.mark.parametrize("phase", ["before", "during", "after"])
def test_run_ends_with_pythons_weights_after_a_kill(home, phase, victim, seed):
    rng = random.Random(f"{phase} {victim} {seed}")  # noqa: S311
    home.set(*["desk"] * (phase == "before"))  # the hand-over needs this machine's worker
    viewer = home.submit()
    if phase == "before":
        home.wait_for_published_state()
    elif phase == "during":
        home.wait(lambda: home.jobs(home.desk), "the job's submission")
    else:
        home.wait_for_message("The job continues the training")
    time.sleep(rng.uniform(0, 0.2 if phase == "during" else 3))

    if victim == "member":
        home.member.kill()
        home.clear("desk")
        home.wait_for_message("The job continues the training")
        home.finish(viewer)
        return
    if victim == "submitter":
        home.desk.kill()
    home.kill_script()
    home.clear("desk")
    if phase != "during":  # then the job may be lost, and the script continues by itself
        home.wait(lambda: any(job["state"] == "finished" for job in home.jobs()), "the members")
        assert home.jobs()[-1]["first_round"] > 3
    if victim == "submitter":
        home.restart(home.desk)
    viewer.communicate(timeout=WAIT_S)
    home.finish(home.attach())
    if phase != "during":
        assert home.run.read().own_steps is None
