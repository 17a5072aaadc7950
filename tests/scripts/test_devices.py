"""``Trainer`` in each precision, on machines with and without a GPU, compared with python."""

import re
import shutil
from importlib.util import find_spec
from pathlib import Path

import pytest

from greedw_daemon.cluster.state_dir import secondary_directory
from greedw_daemon.harness.cluster import alive_members
from tests.scripts.conftest import WAIT_S, waiting_options
from tests.scripts.device_cluster import assert_same_log, device_cluster, log_of, with_device
from tests.support.device_runs import peak_bytes
from tests.support.shared_clusters import per_test

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.device,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not find_spec("peft"), reason="pip install transformers accelerate peft"),
    pytest.mark.usefixtures("fork_scripts"),
]

TOLERANCES = {"float32": 1e-3, "float16": 0.01, "bfloat16": 0.03}
ONLY_GPUS = "--without", "cpu", "--without", "other-cpu"


@pytest.fixture(scope="module", autouse=True)
def _fork(fork_transformers):
    """Use the framework's fork server."""


@per_test
def machines(greedw, shared_clusters):
    yield from shared_clusters.lend(device_cluster, greedw, "gpu", "cpu", "other-gpu", "other-cpu")


@pytest.fixture
def script(project):
    return with_device("fine_tune.py")


def compare_on_all(machines, submitter, script, directory, precision, *options):
    done = machines.run(submitter, "--together", script, directory, precision, *options)
    assert "Machines: cpu, gpu, other-cpu and other-gpu. Mode: all-reduce" in done.err
    assert "stay whole" not in done.err
    assert "continues on this machine" not in done.err
    assert_same_log(directory, "alone", TOLERANCES[precision])


def copy_checkpoint(source, target):
    """Prepare a directory for the option ``resume``, and return the path of its scaler."""
    return Path(shutil.copytree(f"{source}/checkpoint-2", f"{target}/checkpoint-2"), "scaler.pt")


@pytest.mark.parametrize("precision", TOLERANCES)
def test_cpu_and_gpu_resume_each_others_checkpoints_on_all_machines(machines, script, precision):
    machines.python(script, "alone", precision)
    compare_on_all(machines, "cpu", script, "first", precision)

    scaler = copy_checkpoint("first", "on-gpu")
    if precision == "float16":
        torch.save({}, scaler)  # as version 0.3.0 did on a GPU
    compare_on_all(machines, "gpu", script, "on-gpu", precision, "resume")

    assert copy_checkpoint("alone", "on-cpu").exists() == (precision == "float16")
    compare_on_all(machines, "cpu", script, "on-cpu", precision, "resume")


def test_resumed_float16_training_uses_and_saves_the_stored_scale(machines, script):
    def resume(submitter, scale):
        scaler = copy_checkpoint("first", submitter)
        torch.save(torch.load(scaler) | {"scale": scale}, scaler)
        machines.run(submitter, "--together", *ONLY_GPUS, script, submitter, "float16", "resume")
        assert torch.load(f"{submitter}/checkpoint-4/scaler.pt")["scale"] == scale

    machines.python(script, "alone", "float16")
    compare_on_all(machines, "gpu", script, "first", "float16")
    resume("gpu", 2.0**20)
    assert_same_log("gpu", "alone", TOLERANCES["float16"])
    resume("cpu", 2.0**-8)  # it shows on the members as an underflow
    assert log_of("cpu")["grad_norm 3"] < log_of("alone")["grad_norm 3"] / 2


def test_both_gpus_of_a_machine_train_like_one_under_python(greedw, script, tmp_path, monkeypatch):
    """Members ignore the script's choice of the first GPU."""
    choice = "import os\nif 'GREEDW_MEMBER' in os.environ: os.environ['CUDA_VISIBLE_DEVICES'] = '0'"
    Path(script).write_text(f"{choice}\n{Path(script).read_text()}")
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\nprintf 'GPU-%s\\n' a b")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    with device_cluster(greedw, "two-gpus") as host:
        alone_bytes, daemon = host.python(script, "alone", "float16"), host.cluster.first
        host.cluster.wait_for(lambda: len(alive_members(daemon.status())) == 2, WAIT_S, "GPU 1")
        done = host.run("two-gpus", "--together", script, "out", "float16", "count-gpus")

        assert "the script sees one of 2 GPUs" in done.err
        assert "Machines: two-gpus and two-gpus:gpu1. Mode: all-reduce" in done.err
        assert "continues on this machine" not in done.err
        assert all(member["sent_bytes"] for member in daemon.status()["members"])
        assert re.search(r'shares="\S+ [1-9]\d*, \S+ [1-9]\d*"', daemon.log_tail(1000))
        for directory in (daemon.state_dir, secondary_directory(daemon.state_dir, 1)):
            assert peak_bytes(directory / "test-device") > alone_bytes / 2
    assert_same_log("out", "alone", TOLERANCES["float16"])


@pytest.mark.parametrize("options", [["float16"], ["bfloat16-weights"], ["lora"]], ids=str)
@pytest.mark.usefixtures("gpu_turns")
def test_script_and_worker_together_need_little_more_memory_than_python(machines, script, options):
    alone_bytes = machines.python(script, "alone", "wide", *options)
    done = machines.run("gpu", "--together", *ONLY_GPUS, script, "out", "wide", *options)

    assert "continues on this machine" not in done.err
    assert_same_log("out", "alone", 0.03)
    machines.assert_memory_like_python("gpu", alone_bytes)


def test_members_use_the_compiled_model_and_the_scripts_device(machines, script):
    """The script asserts that its loss gets the compiled model."""
    options = "--together", "--without", "other-cpu", "--without", "other-gpu"
    done = machines.run("cpu", *options, script, "out", "compile", "dropout", "use-cpu")
    assert "continues on this machine" not in done.err
    assert "gpu has a GPU, but the script chooses the CPU" in done.err


@pytest.mark.boundary
def test_script_that_catches_up_in_float16_scales_its_loss(machines, script):
    machines.python(script, "alone", "float16", "late-change")
    options = *waiting_options(8), *ONLY_GPUS
    done = machines.run("gpu", *options, script, "out", "float16", "late-change")
    assert "after step 1 the script has used the gradients" in done.err
    assert_same_log("out", "alone", TOLERANCES["float16"])


def test_gpu_without_bfloat16_is_left_out(greedw, script):
    with device_cluster(greedw, "old-gpu", "gpu") as pair:
        done = pair.run("gpu", "--together", script, "out", "bfloat16")
    assert "old-gpu is left out: the device cannot run the script" in done.err
    assert "Machines: gpu." in done.err
