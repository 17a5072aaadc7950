"""Plain loops and Lightning on a GPU that scripts and workers share."""

from pathlib import Path

import pytest

from tests.conftest import forking
from tests.scripts.conftest import WAIT_S, newest_job
from tests.scripts.device_cluster import assert_same_log, device_cluster, with_device

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def machines(greedw):
    with forking("torch._dynamo.config"), device_cluster(greedw, "gpu") as found:
        yield found


@pytest.fixture
def script(project):
    return with_device("graph_network.py")


def test_unseeded_script_with_a_default_device_and_unordered_sums_is_followed(machines, script):
    done = machines.run("gpu", script, "out", "unseeded", "default-device", "unordered")
    assert "warning" not in done.err
    assert newest_job(machines.cluster.first)["steps_done"] == 12


def test_lightning_changes_a_float16_training_and_saves_its_scaler(machines, script):
    pytest.importorskip("lightning", reason="pip install lightning")
    machines.python(script, "alone", "lightning", "change")
    done = machines.run("gpu", "--together", script, "out", "lightning", "change")

    assert done.err.count("do not repeat") == done.err.count("The job continues the training") == 1
    assert_same_log("out", "alone", 0.01)
    assert torch.load("out/last.ckpt")["MixedPrecision"]["scale"] > 1


def test_waiting_run_and_further_job_need_little_more_memory_than_python(
    machines, script, greedw, start_greedw
):
    alone_bytes, daemon = machines.python(script, "alone", "wide", "change"), machines.cluster.first
    machines.device_of("gpu").unlink(missing_ok=True)
    with machines.shell_of("gpu") as command:
        first = start_greedw(*command, script, "first", "wide", "endless")
        machines.cluster.wait_for(Path("first/has-evaluated").exists, WAIT_S, "an evaluation")
        running = newest_job(daemon)["id"]
        second = start_greedw(*command, "--together", script, "out", "wide", "change")
    machines.cluster.wait_for(
        lambda: any(job["position"] for job in daemon.call("jobs")["jobs"]), WAIT_S, "a queued job"
    )
    assert first.poll() is None
    assert greedw("stop", running, "--state-dir", daemon.state_dir, limit_s=WAIT_S).code == 0
    errors = second.communicate(timeout=WAIT_S)[1]

    print(f"peak memory relative to python: {machines.peak_bytes('gpu') / alone_bytes:.3f}")  # noqa: T201
    assert second.returncode == 0, errors
    assert "The job continues the training" in errors, errors
    assert_same_log("out", "alone", 1e-3)
    assert 0.5 < machines.peak_bytes("gpu") / alone_bytes <= 1.15
