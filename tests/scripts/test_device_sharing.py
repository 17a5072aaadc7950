"""Plain loops and Lightning on a GPU that scripts and workers share."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from greedw_p2p.compute.programs.weight_file import USERS_FILE
from tests.scripts.conftest import WAIT_S, newest_job, waiting_options
from tests.scripts.device_cluster import assert_same_log, device_cluster, log_of, with_device
from tests.support.shared_clusters import per_test

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.device]


@per_test
def machines(fork_lightning, greedw, shared_clusters):
    yield from shared_clusters.lend(device_cluster, greedw, "gpu")


@pytest.fixture
def script(project):
    return with_device("graph_network.py")


def test_unseeded_script_with_a_default_device_and_unordered_sums_is_followed(machines, script):
    options = "unseeded", "default-device", "unordered"
    done = machines.run("gpu", "--together", script, "out", *options)
    assert "warning" not in done.err
    assert newest_job(machines.cluster.first)["steps_done"] == 12


@pytest.mark.usefixtures("fork_scripts")
@pytest.mark.skipif(not find_spec("lightning"), reason="pip install lightning")
def test_lightning_changes_saves_and_resumes_an_lstm_in_float16(machines, script):
    options = "lightning", "recurrent", "change"
    machines.python(script, "alone", *options)
    done = machines.run("gpu", "--together", script, "out", *options)

    assert done.err.count("do not repeat") == done.err.count("The job continues the training") == 1
    assert "stay whole" not in done.err
    assert_same_log("out", "alone", 0.01)
    checkpoint = torch.load("out/epoch=1.ckpt")
    assert checkpoint.pop("MixedPrecision")["scale"] > 1

    torch.save(checkpoint, "start.ckpt")  # version 0.3.0 saved no scaler
    machines.run("gpu", *waiting_options(4), script, "resumed", *options, "resume")
    assert log_of("resumed")["held-out 3"] == pytest.approx(log_of("alone")["held-out 3"], rel=0.01)


@pytest.mark.usefixtures("fork_scripts")
def test_parts_of_a_batch_add_up_although_the_script_asks_for_cuda_graphs(machines, script):
    machines.python(script, "alone", "cuda-graphs")
    done = machines.run("gpu", "--micro-batch=2", script, "out", "cuda-graphs")
    assert "continues on this machine" not in done.err
    assert_same_log("out", "alone", 1e-3)


@pytest.mark.usefixtures("project")
def test_script_and_worker_that_fit_share_the_device_and_one_file_of_weights(
    machines, start_greedw
):
    script, daemon, frozen_bytes = with_device("shared_gpu.py"), machines.cluster.first, 257 * 1024
    machines.python(script, "alone")
    with machines.shell_of("gpu") as command:
        run = start_greedw(*command, "--together", script, "out", "hold")
    machines.cluster.wait_for(Path("out/is-holding").exists, WAIT_S, "an evaluation")
    later = newest_job(daemon)["steps_done"] + 5
    machines.cluster.wait_for(lambda: newest_job(daemon)["steps_done"] > later, WAIT_S, "steps")

    assert_same_log("out", "alone", 1e-5)
    uploads = json.loads(Path("out/uploads.json").read_text())
    assert uploads[-1] - uploads[0] < frozen_bytes
    first, second = map(Path, (daemon.state_dir / USERS_FILE).read_text().split()[-2:])
    assert first.samefile(second)
    assert frozen_bytes < first.stat().st_size < frozen_bytes + 100

    Path("out/released").touch()
    errors = run.communicate(timeout=WAIT_S)[1]
    assert "resume or repeat the run with GREEDW_GPU_TURNS=1" in errors
    assert "warning" not in errors


@pytest.mark.usefixtures("fork_scripts", "gpu_turns")
def test_waiting_run_and_further_job_need_little_more_memory_than_python(
    machines, script, greedw, start_greedw
):
    alone_bytes, daemon = machines.python(script, "alone", "wide", "change"), machines.cluster.first
    machines.device_of("gpu").unlink(missing_ok=True)
    with machines.shell_of("gpu") as command:
        first = start_greedw(*command, *waiting_options(4), script, "first", "wide", "endless")
        machines.cluster.wait_for(Path("first/has-evaluated").exists, WAIT_S, "an evaluation")
        running = newest_job(daemon)["id"]
        second = start_greedw(*command, "--together", script, "out", "wide", "change", "hold")
    assert any(f"waits for {running}, which uses its device" in line for line in second.stderr)
    machines.cluster.wait_for(
        lambda: any(run["state"] == "queued" for run in daemon.status()["runs"]), WAIT_S, "a wait"
    )
    # The second script holds after its model, so the job would stand still if it had the GPU.
    later = newest_job(daemon)["steps_done"] + 5
    machines.cluster.wait_for(lambda: newest_job(daemon)["steps_done"] > later, WAIT_S, "steps")
    assert newest_job(daemon)["id"] == running
    Path("released").touch()
    assert first.poll() is None
    assert greedw("stop", running, "--state-dir", daemon.state_dir, limit_s=WAIT_S).code == 0
    errors = second.communicate(timeout=WAIT_S)[1]

    assert second.returncode == 0, errors
    assert "The job continues the training" in errors, errors
    assert_same_log("out", "alone", 1e-3)
    machines.assert_memory_like_python("gpu", alone_bytes)


@pytest.mark.usefixtures("fork_scripts", "gpu_turns")
def test_plain_loop_leaves_the_device_to_a_running_job_and_then_finishes(
    machines, script, greedw, start_greedw
):
    daemon = machines.cluster.first
    with machines.shell_of("gpu") as command:
        words = *command, with_device("unsupported.py"), "loop", "gpu"
        undisturbed = greedw(*words, limit_s=WAIT_S)
        start_greedw(*command, *waiting_options(4), script, "first", "endless")
        machines.cluster.wait_for(Path("first/has-evaluated").exists, WAIT_S, "an evaluation")
        running = newest_job(daemon)["id"]
        second = start_greedw(*words)
    assert any(f"waits for {running}" in line for line in second.stderr)
    later = newest_job(daemon)["steps_done"] + 5
    machines.cluster.wait_for(lambda: newest_job(daemon)["steps_done"] > later, WAIT_S, "steps")
    assert greedw("stop", running, "--state-dir", daemon.state_dir, limit_s=WAIT_S).code == 0

    assert second.communicate(timeout=WAIT_S)[0] == undisturbed.out
    assert second.returncode == undisturbed.code == 0
