"""A script that follows a job outlasts the failures of two real daemons."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.runs.directory import RunDirectory
from tests.runs.conftest import small_disk
from tests.scripts.conftest import ENVIRONMENT, WAIT_S
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen
from tests.support.scripts.home_cluster import HANDED_OVER, Home

pytestmark = pytest.mark.slow

LEFT = "the script continues on this machine, because "

FAULTS = """
if GATES and not IS_MEMBER and is_set("impatient"):
    from greedw_cli.jobs import script_waits
    script_waits.OUTAGE_S_MAX = 8.0
    from greedw_cli.scripts import script_clock
    script_clock._CORRECTION_S = 10.0
if GATES and not IS_MEMBER and is_set("early-offer"):
    from greedw_p2p.scripts.script_process import own_loop
    own_loop._START_FACTOR = 0.2  # otherwise a minute of own steps precedes the second offer

def loss_of(model, batch, own_loss=loss_of):
    if IS_MEMBER and is_set("broken"):
        raise OSError("a sample is missing")
    if IS_MEMBER and is_set("crawl"):
        work(1)
    if is_set("device"):
        work(len(batch[0]) / 8 + 3 * (is_set("busy") and "second" in Path.cwd().parts))
    return own_loss(model, batch)

"""


@pytest.fixture
def home(_fork, fork_scripts, project, tmp_path, greedw, start_greedw):
    """Yield two daemons. The user is on ``desk``, and ``second`` breaks ties."""
    (gates := tmp_path / "gates").mkdir()
    source = Path("paced.py").read_text()
    Path("paced.py").write_text(source.replace("def train_in_loop", f"{FAULTS}def train_in_loop"))
    environment = ENVIRONMENT | {"GREEDW_FREE_DISK": "20MB"}
    cluster = LocalCluster(["second", "desk"], popen=ForkedPopen, environment=environment)
    with closing(cluster):
        cluster.make_directory()
        found = Home(cluster, gates, greedw, start_greedw)
        found.framework = "steady"
        found.set("pace", "impatient")
        try:
            yield found
        finally:
            for directory, _ in RunDirectory.all(found.desk.state_dir):
                print(*(p.read_text() for p in directory.outputs if p.exists()))  # noqa: T201
                directory.stop()


def follow_job(home, gates=("crawl",)):
    """Start a run, and return its viewer once the script follows a job. Then set the gates."""
    home.cluster.start()
    home.cluster.form()
    viewer = home.submit()
    home.wait_for_message("The job continues the training")
    home.set(*gates)
    home.clear("pace")
    return viewer


def wait_for_stopped_job(home):
    home.wait(lambda: [job["state"] for job in home.jobs()[:1]] == ["stopped"], "the job's end")


def test_script_continues_without_a_quorum_and_a_job_takes_over_when_it_returns(home):
    viewer = follow_job(home, ())  # a slow job would discourage the next one
    os.kill(home.member.pid, signal.SIGSTOP)
    try:
        home.wait(lambda: not home.desk.status()["hears_quorum"], "the loss of the quorum")
        home.set("pace")
        home.wait_for_message(f"{LEFT}the cluster has had no quorum")
    finally:
        os.kill(home.member.pid, signal.SIGCONT)

    wait_for_stopped_job(home)
    home.wait(lambda: len(HANDED_OVER.findall(home.messages())) == 2, "the second hand-over")

    assert home.finish(viewer).count("warning: ") == 1
    home.check_export()


def test_script_returns_to_a_cluster_that_was_slow_for_a_while(home):
    home.clear("pace")
    home.set("device", "early-offer", "may-return")
    viewer = follow_job(home, ("busy",))
    home.wait_for_message("because the cluster is not faster")
    home.clear("busy")

    home.wait(lambda: home.messages().count("Files sent") == 2, "the second offer")
    home.wait(lambda: home.desk.status()["runs"][0]["own_steps"], "the script's own steps")
    assert "greedw run --attach" in home.greedw("status").out
    home.wait(lambda: len(HANDED_OVER.findall(home.messages())) == 2, "the second hand-over")
    home.clear("device")
    home.finish(viewer)


def test_script_ends_without_its_daemon_which_later_stops_the_job(home):
    viewer = follow_job(home)
    home.desk.kill()

    errors = home.finish(viewer)

    assert errors.count("warning: ") == 1
    assert f"{LEFT}the daemon on this machine is not running" in errors
    home.restart(home.desk)
    wait_for_stopped_job(home)
    home.check_export()


def test_script_ends_while_its_daemon_hangs(home):
    viewer = follow_job(home)
    os.kill(home.desk.pid, signal.SIGSTOP)
    try:
        assert f"{LEFT}the daemon did not answer" in home.finish(viewer)
    finally:
        os.kill(home.desk.pid, signal.SIGCONT)


def test_script_keeps_its_job_through_a_restart_of_the_daemon(home):
    home.clear("impatient")
    viewer = follow_job(home)
    home.desk.kill()
    home.wait_for_message("Waiting for the daemon")
    home.clear("crawl")
    home.restart(home.desk)

    assert "warning" not in home.finish(viewer)
    assert [job["state"] for job in home.jobs()] == ["finished"]


def test_script_continues_after_its_job_has_failed(home):
    viewer = follow_job(home)
    home.set("broken")

    errors = home.finish(viewer)

    assert errors.count(f"{LEFT}its job has failed") == 1
    home.check_export()


def test_script_continues_while_another_program_keeps_the_disk_full(home):
    def fill():
        with suppress(OSError), (home.desk.state_dir / "other").open("ab", buffering=0) as file:
            file.write(bytes(shutil.disk_usage(home.desk.state_dir).free))

    with small_disk(home.desk.state_dir):
        viewer = follow_job(home)
        fill()
        home.clear("crawl")
        home.wait(lambda: fill() or viewer.poll() is not None, "the script's end")
        assert LEFT in home.finish(viewer)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_stop_ends_the_script_and_its_job(home, has_quorum):
    home.clear("impatient")
    viewer = follow_job(home)
    if not has_quorum:
        home.member.kill()
        home.wait(lambda: not home.desk.status()["hears_quorum"], "the loss of the quorum")

    stopped = home.greedw("stop")

    assert (stopped.code, "greedw resume" in stopped.out) == (0, True), stopped
    assert LEFT not in viewer.communicate(timeout=WAIT_S)[1]
    assert viewer.returncode == 1
    if not has_quorum:
        home.restart(home.member)
    wait_for_stopped_job(home)
    home.clear("crawl")
    assert home.greedw("resume").code == 0
    home.finish(home.attach())
