"""The paged optimizers of bitsandbytes on the test device, compared with python.

Run ``make paged``.
"""

import shutil

import pytest

from tests.conftest import forking
from tests.scripts.device_cluster import assert_same_log, device_cluster, with_device

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def machines(greedw):
    libraries = "transformers.trainer", "bitsandbytes.functional"
    with forking(*libraries), device_cluster(greedw, "gpu") as found:
        yield found


@pytest.mark.usefixtures("project", "fork_scripts", "gpu_turns")
@pytest.mark.parametrize("optimizer", ["paged_adamw_8bit", "paged_ademamix_32bit"])
def test_moments_stay_paged_and_none_leak_when_catching_up_or_resuming(machines, optimizer):
    """The script checks the buffers after each of the optimizer's steps."""
    script, options = with_device("fine_tune.py"), ("wide", "late-decay", optimizer)
    alone_bytes = machines.python(script, "alone", *options)
    done = machines.run("gpu", "--together", script, "out", *options)
    assert "do not repeat" in done.err
    assert_same_log("out", "alone", 0.01)
    machines.assert_memory_like_python("gpu", alone_bytes)

    shutil.copytree("out/checkpoint-2", "resumed/checkpoint-2")
    machines.run("gpu", "--together", script, "resumed", *options, "resume")
    assert_same_log("resumed", "alone", 0.01)
