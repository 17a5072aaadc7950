"""``Trainer`` in each precision, on machines with and without a GPU, compared with python."""

import shutil

import pytest

from tests.conftest import forking
from tests.scripts.device_cluster import assert_same_log, device_cluster, with_device

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytest.importorskip("peft", reason="pip install transformers accelerate peft")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

TOLERANCES = {"float32": 1e-3, "float16": 0.01, "bfloat16": 0.03}


@pytest.fixture(scope="module", autouse=True)
def _fork():
    with forking("transformers.trainer", "transformers.models.llama.modeling_llama", "peft"):
        yield


@pytest.fixture(scope="module")
def machines(greedw):
    with device_cluster(greedw, "gpu", "cpu", "other-gpu", "other-cpu") as found:
        yield found


@pytest.fixture
def script(project):
    return with_device("fine_tune.py")


@pytest.mark.parametrize("precision", TOLERANCES)
def test_any_machine_submits_to_all_others_and_a_gpu_resumes(machines, script, precision):
    machines.python(script, "alone", precision)

    def compare(submitter, directory, *options):
        done = machines.run(submitter, "--together", script, directory, precision, *options)
        assert "Machines: cpu, gpu, other-cpu and other-gpu. Mode: all-reduce" in done.err
        assert "stay whole" not in done.err
        assert "do not repeat" not in done.err
        assert_same_log(directory, "alone", TOLERANCES[precision])

    compare("cpu", last := "from-cpu")
    if precision == "float16":  # only a GPU's checkpoint has the state of a scaler
        compare("gpu", last := "from-gpu")
    shutil.copytree(f"{last}/checkpoint-2", "resumed/checkpoint-2")
    compare("gpu", "resumed", "resume")


@pytest.mark.parametrize("options", [["float16"], ["bfloat16-weights"], ["lora"]], ids=str)
def test_script_and_worker_together_need_little_more_memory_than_python(machines, script, options):
    alone_bytes = machines.python(script, "alone", "wide", *options)
    others = "--without", "cpu", "--without", "other-cpu"
    done = machines.run("gpu", "--together", *others, script, "out", "wide", *options)

    print(f"peak memory relative to python: {machines.peak_bytes('gpu') / alone_bytes:.3f}")  # noqa: T201
    assert "do not repeat" not in done.err
    assert_same_log("out", "alone", 0.03)
    assert 0.5 < machines.peak_bytes("gpu") / alone_bytes <= 1.15


def test_members_use_the_compiled_model_and_the_scripts_device(machines, script):
    """The script asserts that its loss gets the compiled model."""
    others = "--without", "other-cpu", "--without", "other-gpu"
    done = machines.run("cpu", *others, script, "out", "compile", "dropout", "use-cpu")
    assert "do not repeat" not in done.err
    assert "gpu has a GPU, but the script chooses the CPU" in done.err


def test_script_that_catches_up_in_float16_scales_its_loss(machines, script):
    machines.python(script, "alone", "float16", "late-change")
    others = "--without", "cpu", "--without", "other-cpu"
    done = machines.run("gpu", *others, script, "out", "float16", "late-change")
    assert "after step 1 the script has used the gradients" in done.err
    assert_same_log("out", "alone", TOLERANCES["float16"])


def test_gpu_without_bfloat16_is_left_out(greedw, script):
    with device_cluster(greedw, "old-gpu", "gpu") as pair:
        done = pair.run("gpu", script, "out", "bfloat16")
    assert "old-gpu is left out: the device cannot run the script" in done.err
    assert "Machines: gpu." in done.err
