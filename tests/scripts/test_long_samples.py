"""A script stays in one job although some samples exceed the memory of the smaller GPU."""

import json
import secrets
import socket
import threading
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.scripts.conftest import WAIT_S, assert_same_values, assert_stays_on_cluster
from tests.scripts.device_cluster import assert_same_log, device_cluster, with_device
from tests.support.shared_clusters import per_test

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.device,
    pytest.mark.timeout(5 * WAIT_S),
    pytest.mark.usefixtures("fork_scripts", "project"),
]
needs_qlora = pytest.mark.skipif(
    not (find_spec("bitsandbytes") and find_spec("peft")),
    reason="pip install -r tests/frameworks.txt",
)


@per_test
def machines(_fork, greedw, shared_clusters):
    """The smaller machine is the tie-breaker, so every quorum needs it."""
    yield from shared_clusters.lend(device_cluster, greedw, "gpu-small", "gpu")


@pytest.fixture
def passes():
    """Yield the name of a socket, and the list of the reports that it has received."""
    name, reports = f"greedw-test-{secrets.token_hex(8)}", []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.bind(f"\0{name}")

        def receive():
            while report := channel.recv(99):
                reports.append(report.decode())

        thread = threading.Thread(target=receive)
        thread.start()
        yield name, reports
        channel.sendto(b"", f"\0{name}")
        thread.join(WAIT_S)


@pytest.mark.parametrize(
    ("model", "submitter", "options"),
    [
        ("plain", "gpu", ()),
        ("plain", "gpu-small", ("--micro-batch", "2")),
        pytest.param("qlora", "gpu", (), marks=needs_qlora),
    ],
)
def test_larger_gpu_computes_the_long_samples_with_the_result_of_python(
    machines, passes, model, submitter, options
):
    script, (name, reports) = with_device("long_samples.py"), passes
    machines.python(script, "alone", model)

    words = "--together", "--env", f"EVENTS={name}", *options, script, "out", model
    done = machines.run(submitter, *words)

    assert_stays_on_cluster(done)
    assert done.err.count("warning: ") == 1, done
    assert "warning: gpu-small lacks the memory" in done.err, done
    assert_same_log("out", "alone", 1e-4)
    assert_same_values("out", "alone")
    assert "long" in reports
    assert reports[-1] == "final", "the smaller machine must compute again"


@needs_qlora
def test_qlora_script_without_options_stays_in_one_job(machines, passes, greedw):
    script, (name, reports) = with_device("long_samples.py"), passes
    machines.python(script, "alone", "qlora", "late")

    with machines.shell_of("gpu") as command:
        words = "--env", f"EVENTS={name}", script, "out", "qlora", "late"
        done = greedw(*command, *words, limit_s=2 * WAIT_S)

    assert done.code == 0, done
    assert done.err.count("The job continues the training") == 1, done
    assert done.err.count("warning: ") == 1, done
    assert "warning: gpu-small lacks the memory" in done.err, done
    assert_same_log("out", "alone", 1e-3)
    assert "long" in reports
    assert reports[-1] == "final", "the smaller machine must compute again"


def test_local_steps_continue_in_the_same_job(machines, passes):
    options = "--together", "--local-steps", "1", "--env", f"EVENTS={passes[0]}"
    done = machines.run("gpu", *options, with_device("long_samples.py"), "out")

    assert_stays_on_cluster(done)
    assert "warning: gpu-small lacks the memory" in done.err, done


def test_member_that_lacks_the_memory_for_every_step_is_left_out(machines, passes):
    script = with_device("long_samples.py")
    machines.python(script, "alone", "all-long")

    options = "--together", "--env", f"EVENTS={passes[0]}"
    done = machines.run("gpu", *options, script, "out", "all-long")

    assert_stays_on_cluster(done)
    assert "lacked the memory for 16 steps in a row" in done.err, done
    assert_same_values("out", "alone")


SOLO_PROGRAM = """
import torch

LONG_SAMPLE = 1000 if "/gpu-small/" in __file__ else 1500

def model():
    return torch.nn.Sequential(torch.nn.Linear(1, 1000), torch.nn.Linear(1000, 1000))

def data():
    return list(torch.arange(2000.0)), list(torch.arange(8.0))

def loss(model, batch):
    if LONG_SAMPLE in batch.tolist():
        raise torch.OutOfMemoryError("full")
    return model(batch[:, None] / 2000).square().mean()
"""


def test_program_skips_no_round_whichever_machine_is_the_solo_trainer(machines, greedw):
    Path("solo").mkdir()
    Path("solo/program.py").write_text(SOLO_PROGRAM)
    state = "--state-dir", machines.cluster.first.state_dir
    options = "--epochs", "1", "--batch", "8", "--lr", "0.001"

    done = greedw("train", *state, *options, "solo/program.py", limit_s=WAIT_S)

    assert done.code == 0, done
    assert "lacks the memory" in done.err, done
    assert json.loads(greedw("jobs", "audit", *state, "--json").out)["complete"]
    assert "skipped" not in done.err, done
